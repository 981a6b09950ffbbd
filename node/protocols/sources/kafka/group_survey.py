"""Reads the configs of a Kafka source's groups, and decides what a mirror can copy of each."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kafka.protocol.admin import ListConfigResourcesRequest

from node.api.mirrors.group_sink import GroupSink
from node.api.mirrors.sources import MirrorRun
from node.api.names import escape, unescape
from node.api.topics.group_configs import DEAD_LETTER_CONFIG
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import PacedItems
from node.base.work.steps import slices
from node.protocols.kafka.admin.config_types import ConfigSource
from node.protocols.kafka.admin.group_configs import GROUP_CONFIGS, checked_config, edit_configs
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.kafka.messages.groups import ConsumerGroupHeartbeatRequest
from node.protocols.sources.kafka.connection import Brokers, code_name
from node.protocols.sources.kafka.groups import SourceGroup, read_groups
from node.v1.group_configs_pb2 import GroupConfigs

_GROUPS_PER_TURN = 50
_RESET_CONFIG = "share.auto.offset.reset"
CONFIGS_S = 30.0
_GROUP_RESOURCE = 32
_GROUPS_PER_REQUEST = 20
# These are also copied if the source has changed the default for all of its share groups.
_INHERITED = (
    "share.record.lock.duration.ms",
    "share.delivery.count.limit",
    "share.partition.max.record.locks",
)


class ReadConfigs(NamedTuple):
    """Has the configs as the Kafka listener would accept them, and what it would refuse. With an
    `error`, they are not known."""

    configs: GroupConfigs
    omissions: list[str]
    error: str = ""


class SourceConfigs:
    """Holds the latest view of the groups' configs, by name. `prefix` precedes the names of topics
    here. With `takes_all`, it includes the groups that have no offsets or do not exist."""

    def __init__(self, brokers: Brokers, prefix: str, *, takes_all: bool) -> None:
        self.by_name: dict[str, ReadConfigs] = {}
        self._brokers = brokers
        self._prefix = prefix
        self._takes_all = takes_all
        self._groups: Mapping[str, bool] = {}
        self._read_at = -math.inf

    async def read(self, groups: Mapping[str, bool], max_age_s: float) -> None:
        """Reads the configs that are missing or older than this. `groups` says which of the copied
        groups are share groups. Raises SourceError."""
        now = asyncio.get_running_loop().time()
        is_old = self._read_at + max_age_s <= now
        # Group configs came with this version, in Kafka 4.0.
        has_configs = self._brokers.serves(ConsumerGroupHeartbeatRequest, 1)
        if not has_configs or (not is_old and groups.items() <= self._groups.items()):
            return
        listed = await self._listed()
        names = {n for n, is_shared in groups.items() if is_shared or listed is None or n in listed}
        if listed and self._takes_all:
            names |= listed
        found = {} if is_old else dict(self.by_name)
        for some in slices(sorted(names.difference(found)), _GROUPS_PER_REQUEST):
            for one in await self._brokers.describe_configs(_GROUP_RESOURCE, some):
                name = one.resource_name
                found[name] = (
                    ReadConfigs(GroupConfigs(), [], code_name(one.error_code))
                    if one.error_code
                    else self._translated(name, one.configs, groups.get(name, False))
                )
        self.by_name = found
        self._groups = groups
        self._read_at = now if is_old else self._read_at

    async def _listed(self) -> set[str] | None:
        """Returns the groups that have configs, unless the source cannot or will not say."""
        if not self._brokers.serves(ListConfigResourcesRequest, 1):
            return None
        request = ListConfigResourcesRequest(resource_types=[_GROUP_RESOURCE])
        response = await self._brokers.ask_any(request)
        return None if response.error_code else {r.resource_name for r in response.config_resources}

    def _translated(self, group: str, described: Iterable[Any], is_shared: bool) -> ReadConfigs:
        given = {}
        omissions = []
        for config in described:
            name = config.name
            value = config.value
            is_inherited = is_shared and name in _INHERITED and value != GROUP_CONFIGS[name].default
            if value is None or not (is_inherited or config.config_source == ConfigSource.GROUP):
                continue
            if name == DEAD_LETTER_CONFIG and value:
                value = self._prefix + value
            try:
                given[name] = checked_config(name, value)
            except KafkaRefused as refused:
                omissions.append(f"the config {name}={value[:100]} is not copied: {refused}")
        try:
            edit_configs(group, given, configs := GroupConfigs())
        except KafkaRefused as refused:  # Only these configs can contradict others.
            timing = (".session.timeout.ms", ".heartbeat.interval.ms")
            given = {name: value for name, value in given.items() if not name.endswith(timing)}
            omissions.append(f"the configs of sessions and heartbeats are not copied: {refused}")
            edit_configs(group, given, configs := GroupConfigs())
        return ReadConfigs(configs, omissions)


@dataclass
class SurveyedGroups:
    """`problem` says why groups may be missing. `configs` can be copied, and those of the `unread`
    groups are not known; both have escaped names. `omissions` are by the name of the group."""

    groups: list[SourceGroup]
    problem: str
    configs: dict[str, GroupConfigs] = field(default_factory=dict)
    unread: set[str] = field(default_factory=set)
    omissions: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))


class GroupSurvey:
    """Reads the groups for both the dry run and the copy, so that the two agree."""

    def __init__(self, run: MirrorRun, brokers: Brokers, sink: GroupSink, prefix: str) -> None:
        self._brokers = brokers
        self._sink = sink
        self._configs = SourceConfigs(brokers, prefix, takes_all=not run.config.pattern)

    async def read(self, topics: Collection[str], configs_s: float = CONFIGS_S) -> SurveyedGroups:
        """Reads the configs again once they are `configs_s` old. Raises SourceError."""
        copied = {key: is_shared for (_, key), is_shared in sorted(self._sink.groups().items())}
        known = {name: is_shared for key, is_shared in copied.items() if (name := unescape(key))}
        found = SurveyedGroups(*await read_groups(self._brokers, topics, known))
        used = [group for group in found.groups if group.offsets and group.key]
        # A group that cannot be read at the moment keeps its configs.
        wanted = known | {group.name: group.is_share_group for group in used}
        await self._configs.read(wanted, configs_s)
        read = self._configs.by_name
        async for name in PacedItems(sorted(read), _GROUPS_PER_TURN):
            self._add_configs(found, name, read[name])
        if unread := sorted(name for name in read if read[name].error):
            others = f", like those of {len(unread) - 1} other groups" if unread[1:] else ""
            text = f"its configs cannot be read{others}: {read[unread[0]].error}"
            found.omissions[unread[0]].append(text)
        async for group in PacedItems(used, _GROUPS_PER_TURN):
            is_shared = group.is_share_group
            own = read.get(group.name)
            group.problem = group.problem or self._sink.blocker(group.key, is_shared=is_shared)
            if is_shared and own is not None and _begins_at_end(own):
                group.begin_at_end()
        for group in found.groups:
            if group.omission:
                found.omissions[group.name].append(group.omission)
        return found

    def _add_configs(self, found: SurveyedGroups, name: str, read: ReadConfigs) -> None:
        omissions = list(read.omissions)
        try:
            key = escape(name)
            blocker = self._sink.config_blocker(key, read.configs) if read.configs.values else ""
        except RequestRefused as refused:
            key = ""
            blocker = refused.error.message
        if blocker:
            omissions.append(f"its configs are not copied: {blocker}")
        elif read.error:
            found.unread.add(key)
        elif read.configs.values:
            found.configs[key] = read.configs
        if omissions:
            found.omissions[name] += omissions


def _begins_at_end(read: ReadConfigs) -> bool:
    return not read.error and read.configs.values.get(_RESET_CONFIG, "latest") == "latest"

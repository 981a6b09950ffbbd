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
    """One group's configs, as read from the source."""

    configs: GroupConfigs  # those that this cluster's Kafka listener would accept
    omissions: list[str]  # why each of the others is not copied
    error: str = ""  # why the configs could not be read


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
        """Reads the configs that are missing or older than `max_age_s`. `groups` maps each copied
        group to whether it is a share group. Raises SourceError."""
        now = asyncio.get_running_loop().time()
        is_old = self._read_at + max_age_s <= now
        # Group configs came with this version, in Kafka 4.0.
        has_configs = self._brokers.serves(ConsumerGroupHeartbeatRequest, 1)
        if not has_configs or (not is_old and groups.items() <= self._groups.items()):
            return
        listed = await self._groups_with_configs()
        names = {n for n, is_shared in groups.items() if is_shared or listed is None or n in listed}
        if listed and self._takes_all:
            names |= listed
        by_name = {} if is_old else dict(self.by_name)
        for batch in slices(sorted(names.difference(by_name)), _GROUPS_PER_REQUEST):
            for result in await self._brokers.describe_configs(_GROUP_RESOURCE, batch):
                name = result.resource_name
                by_name[name] = (
                    ReadConfigs(GroupConfigs(), [], code_name(result.error_code))
                    if result.error_code
                    else self._translated(name, result.configs, groups.get(name, False))
                )
        self.by_name = by_name
        self._groups = groups
        self._read_at = now if is_old else self._read_at

    async def _groups_with_configs(self) -> set[str] | None:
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
        configs = GroupConfigs()
        try:
            edit_configs(group, given, configs)
        except KafkaRefused as refused:  # Only these configs can contradict others.
            timing = (".session.timeout.ms", ".heartbeat.interval.ms")
            given = {name: value for name, value in given.items() if not name.endswith(timing)}
            omissions.append(f"the configs of sessions and heartbeats are not copied: {refused}")
            configs = GroupConfigs()
            edit_configs(group, given, configs)
        return ReadConfigs(configs, omissions)


@dataclass
class SurveyedGroups:
    """The groups of the source, and what can be copied of them."""

    groups: list[SourceGroup]
    problem: str  # why groups may be missing
    configs: dict[str, GroupConfigs] = field(default_factory=dict)  # to copy, by escaped name
    unread: set[str] = field(default_factory=set)  # escaped names whose configs are unknown
    # What is not copied and why, by the name of the group.
    omissions: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))


class GroupSurvey:
    """Reads the groups for both the dry run and the copy, so that the two agree."""

    def __init__(self, run: MirrorRun, brokers: Brokers, sink: GroupSink, prefix: str) -> None:
        self._brokers = brokers
        self._sink = sink
        self._configs = SourceConfigs(brokers, prefix, takes_all=not run.config.pattern)

    async def read(self, topics: Collection[str], configs_s: float = CONFIGS_S) -> SurveyedGroups:
        """Reads the groups, and their configs if older than `configs_s`. Raises SourceError."""
        copied = {key: is_shared for (_, key), is_shared in sorted(self._sink.groups().items())}
        known = {name: is_shared for key, is_shared in copied.items() if (name := unescape(key))}
        survey = SurveyedGroups(*await read_groups(self._brokers, topics, known))
        used = [group for group in survey.groups if group.offsets and group.key]
        # A group that cannot be read at the moment keeps its configs.
        wanted = known | {group.name: group.is_share_group for group in used}
        await self._configs.read(wanted, configs_s)
        configs = self._configs.by_name
        async for name in PacedItems(sorted(configs), _GROUPS_PER_TURN):
            self._add_configs(survey, name, configs[name])
        if unread := sorted(name for name in configs if configs[name].error):
            others = f", like those of {len(unread) - 1} other groups" if unread[1:] else ""
            text = f"its configs cannot be read{others}: {configs[unread[0]].error}"
            survey.omissions[unread[0]].append(text)
        async for group in PacedItems(used, _GROUPS_PER_TURN):
            is_shared = group.is_share_group
            group_configs = configs.get(group.name)
            group.problem = group.problem or self._sink.blocker(group.key, is_shared=is_shared)
            if is_shared and group_configs is not None and _begins_at_end(group_configs):
                group.begin_at_end()
        for group in survey.groups:
            if group.omission:
                survey.omissions[group.name].append(group.omission)
        return survey

    def _add_configs(self, survey: SurveyedGroups, name: str, read: ReadConfigs) -> None:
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
            survey.unread.add(key)
        elif read.configs.values:
            survey.configs[key] = read.configs
        if omissions:
            survey.omissions[name] += omissions


def _begins_at_end(read: ReadConfigs) -> bool:
    return not read.error and read.configs.values.get(_RESET_CONFIG, "latest") == "latest"

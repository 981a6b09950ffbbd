"""Reads the configs of a Kafka source's groups, and decides what a mirror can copy of each.

`GroupSurvey` combines the offsets from groups.py with the configs that `SourceConfigs` caches. A
group has a *name* at the source and a *key*, its escaped name, in this cluster.

Three kinds of text tell the operator what is not copied; an empty one means that all is well:
- a *problem* says why groups or their offsets are missing from the copy;
- a *blocker* is this cluster's reason to refuse a group or its configs;
- an *omission* names a detail, such as one config, without which the rest is still copied.
"""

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
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.protocols.kafka.admin.config_types import ConfigSource
from node.protocols.kafka.admin.group_configs import GROUP_CONFIGS, checked_config, edit_configs
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.kafka.messages.groups import ConsumerGroupHeartbeatRequest
from node.protocols.sources.kafka.connection import Brokers, code_name
from node.protocols.sources.kafka.groups import SourceGroup, read_groups
from node.v1.group_configs_pb2 import GroupConfigs

_RESET_CONFIG = "share.auto.offset.reset"
CONFIGS_S = 30.0  # how long configs are cached
_GROUP_RESOURCE = 32  # Kafka's resource type in DescribeConfigs
_GROUPS_PER_REQUEST = 20
# These are also copied if the source has changed the default for all of its share groups.
_INHERITED = (
    "share.record.lock.duration.ms",
    "share.delivery.count.limit",
    "share.partition.max.record.locks",
)

_IsSharedByName = Mapping[str, bool]  # True for a share group, False for a consumer group


class ReadConfigs(NamedTuple):
    """One group's configs, as read from the source."""

    configs: GroupConfigs  # those that this cluster's Kafka listener would accept
    omissions: list[str]  # why each of the others is not copied
    error: str = ""  # why the configs could not be read


class SourceConfigs:
    """Caches the groups' configs, by name.

    `prefix` turns the name of a dead-letter topic into that of its copy. With `takes_all`, the
    cache includes the groups that have configs but no offsets, or do not exist yet.
    """

    def __init__(self, brokers: Brokers, prefix: str, *, takes_all: bool) -> None:
        self.by_name: dict[str, ReadConfigs] = {}
        self._brokers = brokers
        self._prefix = prefix
        self._takes_all = takes_all
        self._cached_groups: _IsSharedByName = {}  # those that `by_name` was last filled for
        self._refreshed_at = -math.inf  # when all of `by_name` was last replaced

    async def read(self, groups: _IsSharedByName, max_age_s: float) -> None:
        """Reads the configs that are missing or older than `max_age_s`. Raises SourceError."""
        now = asyncio.get_running_loop().time()
        is_expired = self._refreshed_at + max_age_s <= now
        # Group configs came with this version, in Kafka 4.0.
        if not self._brokers.serves(ConsumerGroupHeartbeatRequest, 1):
            return
        are_all_cached = groups.items() <= self._cached_groups.items()
        if are_all_cached and not is_expired:
            return
        names = await self._names_to_describe(groups)
        by_name = {} if is_expired else dict(self.by_name)
        for batch in slices(sorted(names.difference(by_name)), _GROUPS_PER_REQUEST):
            for result in await self._brokers.describe_configs(_GROUP_RESOURCE, batch):
                name = result.resource_name
                if result.error_code:
                    by_name[name] = ReadConfigs(GroupConfigs(), [], code_name(result.error_code))
                else:
                    is_shared = groups.get(name, False)
                    by_name[name] = self._translated(name, result.configs, is_shared)
        self.by_name = by_name
        self._cached_groups = groups
        if is_expired:
            self._refreshed_at = now

    async def _names_to_describe(self, groups: _IsSharedByName) -> set[str]:
        """Leaves out the consumer groups that are known to have no configs. A share group is always
        described, because it may inherit changed defaults."""
        configured = await self._groups_with_configs()
        if configured is None:
            return set(groups)
        names = {name for name, is_shared in groups.items() if is_shared or name in configured}
        return names | configured if self._takes_all else names

    async def _groups_with_configs(self) -> set[str] | None:
        """Returns the groups that have configs, unless the source cannot or will not say."""
        if not self._brokers.serves(ListConfigResourcesRequest, 1):
            return None
        request = ListConfigResourcesRequest(resource_types=[_GROUP_RESOURCE])
        response = await self._brokers.ask_any(request)
        return None if response.error_code else {r.resource_name for r in response.config_resources}

    def _translated(self, group: str, described: Iterable[Any], is_shared: bool) -> ReadConfigs:
        accepted = {}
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
                accepted[name] = checked_config(name, value)
            except KafkaRefused as refused:
                omissions.append(f"the config {name}={value[:100]} is not copied: {refused}")
        configs = GroupConfigs()
        try:
            edit_configs(group, accepted, configs)
        except KafkaRefused as refused:
            # Each config was valid alone, and only these two can contradict each other.
            timing = (".session.timeout.ms", ".heartbeat.interval.ms")
            accepted = {
                name: value for name, value in accepted.items() if not name.endswith(timing)
            }
            omissions.append(f"the configs of sessions and heartbeats are not copied: {refused}")
            configs = GroupConfigs()
            edit_configs(group, accepted, configs)
        return ReadConfigs(configs, omissions)


@dataclass
class SurveyedGroups:
    """The groups of the source, and what can be copied of them."""

    groups: list[SourceGroup]
    problem: str  # why groups may be missing
    configs: dict[str, GroupConfigs] = field(default_factory=dict)  # to copy, by key
    unread: set[str] = field(default_factory=set)  # the keys of groups whose configs are unknown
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
        copied_earlier = self._copied_earlier()
        groups, problem = await read_groups(self._brokers, topics, copied_earlier)
        survey = SurveyedGroups(groups, problem)
        to_copy = [group for group in groups if group.offsets and group.key]
        copied_now = {group.name: group.is_share_group for group in to_copy}
        # A group that cannot be read at the moment keeps its configs.
        await self._configs.read(copied_earlier | copied_now, configs_s)
        configs = self._configs.by_name
        async for name in paced(sorted(configs)):
            self._add_configs(survey, name, configs[name])
        _report_unreadable_configs(survey, configs)
        async for group in paced(to_copy):
            self._prepare_offsets(group, configs.get(group.name))
        for group in groups:
            if group.omission:
                survey.omissions[group.name].append(group.omission)
        return survey

    def _copied_earlier(self) -> dict[str, bool]:
        """Maps the name of each group that already has a copy to whether it is a share group."""
        subscriptions = sorted(self._sink.groups().items())
        by_key = {key: is_shared for (_topic, key), is_shared in subscriptions}
        return {name: is_shared for key, is_shared in by_key.items() if (name := unescape(key))}

    def _prepare_offsets(self, group: SourceGroup, configs: ReadConfigs | None) -> None:
        """Checks that this cluster accepts the group, and applies a share group's reset policy."""
        is_shared = group.is_share_group
        group.problem = group.problem or self._sink.blocker(group.key, is_shared=is_shared)
        if is_shared and configs is not None and _begins_at_end(configs):
            group.begin_at_end()

    def _add_configs(self, survey: SurveyedGroups, name: str, read: ReadConfigs) -> None:
        """Records one group's configs in the survey as refused, unknown or to be copied."""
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


def _report_unreadable_configs(survey: SurveyedGroups, configs: Mapping[str, ReadConfigs]) -> None:
    """Adds a single omission, under the first such group, so that thousands do not repeat it."""
    names = sorted(name for name in configs if configs[name].error)
    if names:
        first, *others = names
        likewise = f", like those of {len(others)} other groups" if others else ""
        text = f"its configs cannot be read{likewise}: {configs[first].error}"
        survey.omissions[first].append(text)


def _begins_at_end(read: ReadConfigs) -> bool:
    return not read.error and read.configs.values.get(_RESET_CONFIG, "latest") == "latest"

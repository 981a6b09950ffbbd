"""Decides what a mirror can copy of the groups of a Kafka source."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field

from node.api.mirrors.group_sink import GroupSink
from node.api.mirrors.sources import MirrorRun
from node.api.names import escape, unescape
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import PacedItems
from node.protocols.sources.kafka.connection import Brokers
from node.protocols.sources.kafka.group_configs import CONFIGS_S, ReadConfigs, SourceConfigs
from node.protocols.sources.kafka.groups import SourceGroup, read_groups
from node.v1.group_configs_pb2 import GroupConfigs

_GROUPS_PER_TURN = 50
_RESET_CONFIG = "share.auto.offset.reset"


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
    """Serves both the dry run and the copy, so that they agree."""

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
            is_shared, own = group.is_share_group, read.get(group.name)
            group.problem = group.problem or self._sink.obstacle(group.key, is_shared=is_shared)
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
            obstacle = self._sink.config_obstacle(key, read.configs) if read.configs.values else ""
        except RequestRefused as refused:
            key, obstacle = "", refused.error.message
        if obstacle:
            omissions.append(f"its configs are not copied: {obstacle}")
        elif read.error:
            found.unread.add(key)
        elif read.configs.values:
            found.configs[key] = read.configs
        if omissions:
            found.omissions[name] += omissions


def _begins_at_end(read: ReadConfigs) -> bool:
    return not read.error and read.configs.values.get(_RESET_CONFIG, "latest") == "latest"

"""Reads the groups of a Kafka source, and their offsets in the selected topics.

A consumer group has committed offsets. A share group has start offsets, below which all records
are settled; a negative one means that the partition has none yet.

Each broker lists the groups that it coordinates, and the `_read_*` functions fill in a
`SourceGroup` for each. An error that concerns one group is recorded in it instead of being raised.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from kafka.protocol.admin import ListGroupsRequest
from kafka.protocol.consumer import OffsetFetchRequest
from kafka.protocol.metadata import FindCoordinatorRequest

from node.api.mirrors.log_sink import CopiedOffset
from node.api.mirrors.sources import SourceError
from node.api.names import escape
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.messages.shares import DescribeShareGroupOffsetsRequest
from node.protocols.sources.kafka.connection import BrokerConnection, Brokers, code_name

_METADATA_BYTES_MAX = 4_096
_IDLE_STATES = ("Empty", "Dead")
_NO_ERRORS = KafkaCode.NONE, KafkaCode.GROUP_ID_NOT_FOUND
_UNSETTLED = "delivery counts, and acknowledgements above its start offsets, are not copied"


@dataclass(eq=False)
class SourceGroup:
    """A consumer group or share group of the source."""

    name: str
    key: str = ""  # the name of its subscriptions in this cluster; empty if `name` is invalid here
    has_members: bool = False
    is_share_group: bool = False
    # By topic and partition. An offset is None while a transaction is changing it.
    offsets: dict[str, dict[int, CopiedOffset | None]] = field(default_factory=dict)
    # The partitions in which a share group has nothing left to consume.
    finished: set[tuple[str, int]] = field(default_factory=set)
    # Both are texts for the operator, and are normally empty.
    problem: str = ""  # why its offsets cannot be copied
    omission: str = ""  # what a copy of the group lacks

    def offset_in(self, topic: str, index: int, end: int) -> CopiedOffset | None:
        """Returns the offset to copy for a partition.

        Kafka stores a share group's start offset only with a later acknowledgement. A finished
        partition is therefore advanced to `end`, which it had reached before the group was read.
        """
        stored = self.offsets[topic].get(index, CopiedOffset(is_shared=self.is_share_group))
        if stored is not None and (topic, index) in self.finished:
            return stored._replace(offset=max(stored.offset, end))
        return stored

    def begin_at_end(self) -> None:
        """Applies `share.auto.offset.reset=latest` to the partitions without a start offset."""
        for topic, offsets in self.offsets.items():
            for index, start in offsets.items():
                if start and start.offset < 0:
                    self.finished.add((topic, index))


async def read_groups(
    brokers: Brokers, topics: Collection[str], copied_earlier: Mapping[str, bool]
) -> tuple[list[SourceGroup], str]:
    """Returns the groups, and why some may be missing.

    `copied_earlier` maps names to whether they are share groups. No broker lists a group whose
    coordinator is moving, so these groups are looked up by name if they are missing.
    """
    groups: dict[str, SourceGroup] = {}
    problem = ""
    for connection in map(brokers.at, list(brokers.addresses.values())):
        try:
            response = await connection.ask(ListGroupsRequest(states_filter=[], types_filter=[]))
            if response.error_code:
                raise SourceError(code_name(response.error_code))
            for listed in response.groups:
                group = SourceGroup(listed.group_id)
                group.has_members = listed.group_state not in _IDLE_STATES
                group.is_share_group = listed.protocol_type == "share"
                await _read_offsets(connection, group, topics)
                groups[group.name] = group
        except SourceError as error:
            problem = f"the consumer groups cannot be read: {error}"
    for name, is_shared in copied_earlier.items():
        if name not in groups and not problem:
            group = SourceGroup(name, is_share_group=is_shared)
            groups[name] = await _look_up(brokers, group, topics)
    return list(groups.values()), problem


async def _look_up(brokers: Brokers, group: SourceGroup, topics: Collection[str]) -> SourceGroup:
    """Reads a group that no broker has listed, through its coordinator."""
    coordinator = await brokers.ask_any(FindCoordinatorRequest(key=group.name, key_type=0))
    if coordinator.error_code:
        group.key = escape(group.name)
        group.problem = f"its coordinator cannot be found: {code_name(coordinator.error_code)}"
    else:
        await _read_offsets(brokers.at((coordinator.host, coordinator.port)), group, topics)
        # Only a listing shows that a group is idle, so one with offsets counts as active.
        group.has_members = bool(group.offsets)
    return group


async def _read_offsets(
    connection: BrokerConnection, group: SourceGroup, topics: Collection[str]
) -> None:
    read = _read_starts if group.is_share_group else _read_commits
    await read(connection, group, topics)
    try:
        group.key = escape(group.name)
    except RequestRefused as refused:
        if group.offsets:
            group.problem = refused.error.message


async def _read_commits(
    connection: BrokerConnection, group: SourceGroup, topics: Collection[str]
) -> None:
    request = OffsetFetchRequest(group_id=group.name, topics=None, require_stable=True)
    response = await connection.ask(request)
    if response.error_code not in _NO_ERRORS:
        group.problem = _unreadable(response.error_code)
    for topic in response.topics:
        if topic.name in topics and (offsets := _offsets_of(group, topic.partitions)):
            group.offsets[topic.name] = offsets


async def _read_starts(
    connection: BrokerConnection, group: SourceGroup, topics: Collection[str]
) -> None:
    kind = DescribeShareGroupOffsetsRequest
    if not connection.serves(kind, 0):
        group.omission = "the source does not report the offsets of share groups"
        return
    request = kind(groups=[kind.Group(group_id=group.name, topics=None)])
    for described in (await connection.ask(request)).groups:
        if described.error_code not in _NO_ERRORS:
            group.problem = _unreadable(described.error_code)
        for topic in described.topics:
            name = topic.topic_name
            if name not in topics:
                continue
            for partition in topic.partitions:
                start = CopiedOffset(partition.start_offset, is_shared=True)
                group.offsets.setdefault(name, {})[partition.partition_index] = start
                if partition.error_code:
                    group.problem = _unreadable(partition.error_code)
                elif partition.start_offset >= 0 and partition.lag == 0:
                    group.finished.add((name, partition.partition_index))
                elif partition.start_offset >= 0:
                    group.omission = _UNSETTLED


def _unreadable(code: int) -> str:
    return f"its offsets cannot be read: {code_name(code)}"


def _offsets_of(group: SourceGroup, partitions: Iterable[Any]) -> dict[int, CopiedOffset | None]:
    offsets: dict[int, CopiedOffset | None] = {}
    for partition in partitions:
        metadata = partition.metadata or ""
        if partition.error_code == KafkaCode.UNSTABLE_OFFSET_COMMIT:
            offsets[partition.partition_index] = None
        elif partition.error_code:
            group.problem = _unreadable(partition.error_code)
        elif len(metadata.encode()) > _METADATA_BYTES_MAX:
            group.problem = f"an offset has more than {_METADATA_BYTES_MAX} bytes of metadata"
        elif partition.committed_offset >= 0:
            epoch = partition.committed_leader_epoch
            offsets[partition.partition_index] = CopiedOffset(
                partition.committed_offset, metadata, epoch
            )
    return offsets

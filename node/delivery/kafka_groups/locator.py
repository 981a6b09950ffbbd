"""Finds the coordinator of a Kafka group, and reads its saved members, from any node.

A group's `key` is its escaped name. The catalog has a record of each group, and the group's shard
has its members. The saved members are for display, and reading them needs no coordinator.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError, peer_method
from node.base.background.timing import QUICK_RETRY_S, poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import paced
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.store.metadata.coordinator_placement import group_among
from node.store.metadata.objects.endpoints import endpoints_of
from node.store.metadata.objects.group_records import active_group, members_in, stored_group
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.metadata.topics.model import GROUPS_TOPIC, Subscription, Topic
from node.store.replica.local import LocalReplica
from node.v1.group_deletion_pb2 import DeleteGroupAsCaller, GroupDeletionOutcome
from node.v1.group_rows_pb2 import GroupKeys, GroupRecords
from node.v1.groups_pb2 import (
    STORED_GROUP_TYPE_SHARE,
    GroupMemberRecord,
    GroupRecord,
    RemoveGroupMember,
)
from quorumq.channel import Kind, method

REMOVE_MEMBER = peer_method("group.remove_member", RemoveGroupMember, Empty)
_DELETE_GROUP = peer_method("group.delete", DeleteGroupAsCaller, GroupDeletionOutcome)

FIND_S = 1.0
_REMOVE_TIMEOUT_S = 5.0
_PROTOCOL = "kafka"

# A view is more useful without members than late.
_MEMBERS_TIMEOUT_S = 1.0


class CoordinatorLocator:
    """Hashes a group's key to its shard, which is the Raft group that stores its members.

    The shards are the partitions of the internal topic. There are none until the first use of a
    group has created it.
    """

    def __init__(self, cluster: Cluster, router: PartitionRouter) -> None:
        self._calls = cluster.calls
        self._router = router

    @property
    def shards(self) -> tuple[int, ...]:
        topic = self._router.catalog.internal_topic(GROUPS_TOPIC)
        return () if topic is None else topic.group_ids

    def shard_of(self, key: str) -> int:
        """Raises GroupRefused while there are no shards."""
        if not (shards := self.shards):
            text = f"{GROUPS_TOPIC} does not exist yet"
            raise GroupRefused(GroupError.COORDINATOR_NOT_AVAILABLE, text)
        return group_among(shards, key)

    def has_port(self, node_id: int) -> bool:
        """Returns whether the node advertises a Kafka port."""
        return _PROTOCOL in endpoints_of(self._router.catalog, node_id)

    def node_at(self, shard: int) -> int:
        """Returns the coordinator's node id, or 0 during an election. It is the shard's leader,
        unless clients can only reach other nodes."""
        router = self._router
        if (leadership := router.leadership(shard)) is None:
            return 0
        leader_id, _ = leadership
        if self.has_port(leader_id):
            return leader_id
        nodes = sorted(member.node_id for member in router.catalog.members())
        candidates = [
            node_id for node_id in nodes if self.has_port(node_id) and router.reaches(node_id)
        ]
        if not candidates:
            return leader_id
        return candidates[shard % len(candidates)]  # This spreads the shards over the nodes.

    async def find(self, key: str, deadline: Deadline) -> int:
        """Returns the coordinator's node id. It waits for an election, which is usually shorter
        than a client's pause before it asks again."""
        shard = self.shard_of(key)
        await self._await_leaders([shard], deadline)
        return self.node_at(shard)

    async def await_all(self) -> None:
        """Raises GroupRefused unless every group has a coordinator."""
        await self._await_leaders(self.shards, Deadline(FIND_S))

    async def records(self, keys: Iterable[str], deadline: Deadline) -> dict[str, GroupRecord]:
        """Returns the saved records of the groups that exist; see `saved_records`."""
        return await saved_records(self._router, keys, deadline)

    async def remove_member(self, key: str, member_id: str) -> None:
        """Removes a member, which may join again. Raises RequestRefused OUTCOME_UNKNOWN."""
        request = RemoveGroupMember(key=key, member_id=member_id)
        try:
            node_id = await self.find(key, Deadline(FIND_S))
            if node_id == self._router.node_id:
                await self._calls.answer(REMOVE_MEMBER.name, request.SerializeToString())
            else:
                await self._calls.ask(node_id, REMOVE_MEMBER, request, timeout_s=_REMOVE_TIMEOUT_S)
        except (GroupRefused, PeerError) as error:
            text = f"the group's coordinator did not answer: {error}"
            raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True) from error

    async def ask_to_delete(
        self, key: str, request: DeleteGroupAsCaller, deadline: Deadline
    ) -> GroupDeletionOutcome:
        """Passes the request to the group's coordinator. Raises GroupRefused or PeerError."""
        # If there are no shards, the request makes this node create them.
        node_id = await self.find(key, deadline) if self.shards else self._router.node_id
        if not node_id:
            raise GroupRefused(GroupError.COORDINATOR_NOT_AVAILABLE)
        return await self._calls.ask_member(node_id, _DELETE_GROUP, request, deadline.left_s())

    def serve_deletions(
        self, delete: Callable[[DeleteGroupAsCaller], Awaitable[GroupDeletionOutcome]]
    ) -> None:
        """Answers `ask_to_delete` on this node."""
        self._calls.serve(_DELETE_GROUP, delete)

    async def _await_leaders(self, shards: Sequence[int], deadline: Deadline) -> None:
        """Waits until each shard has a reachable leader, or raises GroupRefused."""

        def is_reachable() -> bool:
            return all(map(self._router.reaches_leader, shards))

        if not await poll_until(is_reachable, QUICK_RETRY_S, deadline):
            text = "a coordinator is being elected"
            raise GroupRefused(GroupError.COORDINATOR_NOT_AVAILABLE, text)


def record_of_rows(rows: Mapping[int, bytes]) -> GroupRecord:
    """Assembles a stored group. Row 0 is its record, and each further row is a member."""
    record = GroupRecord.FromString(rows[0])
    for number in sorted(rows)[1:]:
        record.members.add().ParseFromString(rows[number])
    return record


async def records_here(local: LocalReplica, request: GroupKeys) -> GroupRecords:
    """Returns groups from a local shard, without the members' opaque protocol data."""
    response = GroupRecords()
    async for key in paced(request.keys):
        if rows := local.store.machine.group_rows.groups.get(key):
            record = record_of_rows(rows)
            for member in record.members:
                member.ClearField("protocols")
                member.assignment.ClearField("data")
            response.records[key].CopyFrom(record)
    return response


READ_RECORDS = PartitionOperation(
    method("group.read_records", Kind.UNARY, GroupKeys, GroupRecords), records_here, relays=True
)


async def saved_records(
    router: PartitionRouter, keys: Iterable[str], deadline: Deadline
) -> dict[str, GroupRecord]:
    """Returns the records of the groups that exist, which the caller must not modify.

    If a shard does not answer in time, its groups have the catalog's record, which sets
    `has_members` instead of listing the members.
    """
    catalog = router.catalog
    records = {
        key: record
        async for key in paced(list(keys))
        if (record := stored_group(catalog, key)) is not None
    }
    keys_by_shard = _keys_with_members(router, records)
    shard_deadline = Deadline(min(_MEMBERS_TIMEOUT_S, deadline.left_s()))

    async def ask(shard: int) -> GroupRecords:
        return await router.ask(shard, READ_RECORDS, keys_by_shard[shard], shard_deadline)

    for answer in await ask_all(list(keys_by_shard), ask):
        if not isinstance(answer, RequestRefused):
            records.update(answer.records)
    return records


def _keys_with_members(
    router: PartitionRouter, records: Mapping[str, GroupRecord]
) -> dict[int, GroupKeys]:
    """Returns the keys of the groups that have members, by the partition to ask for them."""
    topic = router.catalog.internal_topic(GROUPS_TOPIC)
    if topic is None:
        return {}
    keys_by_shard: dict[int, GroupKeys] = {}
    for key, record in records.items():
        if record.has_members or record.members:
            shard = group_among(topic.group_ids, key)
            keys_by_shard.setdefault(shard, GroupKeys()).keys.append(key)
    return keys_by_shard


async def subscription_members(
    router: PartitionRouter, topic: Topic, subscription: Subscription
) -> list[tuple[GroupMemberRecord, list[int]]]:
    """Returns the members that consume through a subscription, each with its partitions."""
    if active_group(router.catalog, topic, subscription) is None:
        return []
    records = await saved_records(router, [subscription.name], Deadline(_MEMBERS_TIMEOUT_S))
    return members_in(records.get(subscription.name), topic)


def local_readers(local: LocalReplica) -> Iterator[tuple[str, dict[str, list[str]]]]:
    """Yields the key of each consumer group in an internal partition, and the ids of its members
    by topic. The caller may wait between two groups."""
    groups = local.store.machine.group_rows.groups
    for key in list(groups):
        record = record_of_rows(groups[key]) if key in groups else None
        if record is not None and record.type != STORED_GROUP_TYPE_SHARE:
            readers: dict[str, list[str]] = {}
            for member in record.members:
                for topic in member.topics:
                    readers.setdefault(topic, []).append(member.member_id)
            yield key, readers

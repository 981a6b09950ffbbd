"""Keeps a group's offsets as the positions of one stream subscription per topic.

A commit carries a mark: the coordinator's epoch and a sequence number. The partition ignores a
commit with an older mark, so a late or repeated one has no effect. A position has an owner while a
native consumer reads it, and is staged while an open transaction may replace it.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

from cluster import features
from cluster.controller.commands import Done
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring, of_reply
from node.delivery.kafka_groups.model import NO_OFFSET, GroupError, GroupRefused, GroupType
from node.log.queue_opening import accounts_version
from node.partition.accounts.account import Cause
from node.partition.commands import (
    DAY_MS,
    CommandRefused,
    CommitPositions,
    GroupMark,
    PositionCommit,
    PositionsCommitted,
    Reason,
    StageInputs,
)
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.read_only import stored_id
from node.store.metadata.topics import commands as t
from node.store.metadata.topics import subscription_settings
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.tables import TopicTables
from node.store.replica.codec import decode_transaction
from node.store.replica.local import LocalReplica
from node.v1.groups_pb2 import GroupOffset, GroupOffsetRequest
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.messaging_pb2 import StartPosition

logger = logging.getLogger(__name__)

OFFSET_RETENTION_MS = 7 * DAY_MS
GROUP_SETTINGS = subscription_settings.stored(
    admin.SubscriptionConfig(
        kind=admin.SUBSCRIPTION_KIND_STREAM, idle_expiry_ms=OFFSET_RETENTION_MS
    )
)

Offsets = Sequence[GroupOffset | RequestRefused]


class GroupOffsets:
    """Reads and writes offsets at the partitions' leaders, which run the `_here` methods.

    `key` is the escaped name of a Kafka group, `name` is the full name of a topic, and `group_id`
    identifies the Raft group of a partition.
    """

    def __init__(self, router: PartitionRouter, access: CatalogAccess) -> None:
        self._router = router
        self._access = access
        self._catalog = access.catalog
        self._read = router.offer("group.read_offset", self._read_here, relays=True)
        self._write = router.offer(
            "group.write_offset", self._write_here, changes=True, relays=True
        )
        self.find = partial(find_subscription, self._catalog)

    def is_kept(self, key: str, group_type: GroupType, name: str) -> bool:
        """Returns whether the group has a subscription, or may get one from a running restore."""
        return bool(self.find(key, name, kind_of(group_type)) or self._catalog.hidden_topic(name))

    async def ensure(self, key: str, name: str, deadline: Deadline) -> tuple[Topic, Subscription]:
        """Creates the subscription if it is missing. Raises GroupRefused if it is a queue."""
        topic = self._access.topic_here(name, None)
        if self._catalog.subscription_by_name(topic.number, key) is None:
            await self._create(key, topic, deadline)
        if (found := self.find(key, name)) is None:
            raise used_by_others(key, name)
        return found

    async def begin(self, topic: Topic, row: Subscription, deadline: Deadline) -> Offsets:
        """Creates the missing positions with NO_OFFSET, and returns each partition's answer."""
        request = GroupOffsetRequest(subscription_id=row.subscription_id, offset=NO_OFFSET)
        return await self._router.ask_all(topic.group_ids, self._write, request, deadline)

    async def read_all(self, topic: Topic, row: Subscription, deadline: Deadline) -> Offsets:
        request = GroupOffsetRequest(subscription_id=row.subscription_id)
        return await self._router.ask_all(topic.group_ids, self._read, request, deadline)

    async def read(self, group_id: int, row: Subscription, deadline: Deadline) -> GroupOffset:
        request = GroupOffsetRequest(subscription_id=row.subscription_id)
        return await self._router.ask(group_id, self._read, request, deadline)

    async def write(
        self, group_id: int, request: GroupOffsetRequest, deadline: Deadline
    ) -> GroupOffset:
        return await self._router.ask(group_id, self._write, request, deadline)

    async def delete(self, row: Subscription, deadline: Deadline) -> None:
        """The partitions drop their positions by themselves."""
        command = t.DeleteSubscription(subscription_id=row.subscription_id)
        with ignoring("SUBSCRIPTION_NOT_FOUND"):
            await self._access.command(lambda: command, Done, deadline)

    async def _create(self, key: str, topic: Topic, deadline: Deadline) -> None:
        command = t.CreateSubscription(
            topic_id=topic.topic_id,
            name=key,
            kind=SubscriptionKind.STREAM,
            settings=GROUP_SETTINGS,
            start=StartPosition(earliest={}).SerializeToString(),
        )
        with ignoring("ALREADY_EXISTS"):
            reply = await self._access.command(lambda: command, t.SubscriptionCreated, deadline)
            if not reply.already_existed:
                logger.info("created subscription %s of %s for a consumer group", key, topic.name)

    async def _read_here(self, local: LocalReplica, request: GroupOffsetRequest) -> GroupOffset:
        await local.group.read_index()
        return _offset_of(local, stored_id(self._catalog, local, request.subscription_id))

    async def _write_here(self, local: LocalReplica, request: GroupOffsetRequest) -> GroupOffset:
        """Commits an offset. The answer has `has_owner` if a native consumer prevents that, or a
        higher epoch if a later coordinator does. A repeated request has no effect."""
        machine = local.store.machine
        subscription_id = request.subscription_id
        is_begin = not request.sequence
        if is_begin and machine.positions.get(subscription_id) is not None:
            return await self._read_here(local, request)
        version = features.TRANSACTIONS if request.transaction else features.GROUPS
        if request.HasField("leader_epoch"):
            version = features.COMMITTED_EPOCHS
        version = accounts_version(self._catalog) or version
        await self._router.ensure_machine_version(local, version)
        position = machine.first_offset if request.offset < 0 else request.offset
        if position < machine.done_below(subscription_id):
            local.moves_back()
        mark = GroupMark(request.epoch, request.sequence, request.offset, leader_epoch_of(request))
        commit = PositionCommit(subscription_id, position, None, request.metadata, mark)
        if request.is_reset and version >= features.ACCOUNTS:
            commit.cause = Cause.SEEK
        result = await _propose_commit(local, commit, request.transaction)
        if not isinstance(result, CommandRefused):
            return GroupOffset(epoch=request.epoch)
        if result.reason is Reason.OPERATION_CONFLICT:
            return GroupOffset(has_owner=True)
        stored = machine.positions.get(subscription_id)
        epoch = stored.mark.epoch if stored and stored.mark else 0
        if result.reason is Reason.STALE_GENERATION and epoch > request.epoch:
            return GroupOffset(epoch=epoch)
        raise of_reply(result)


def kind_of(group_type: GroupType) -> SubscriptionKind:
    return SubscriptionKind.QUEUE if group_type is GroupType.SHARE else SubscriptionKind.STREAM


def find_subscription(
    catalog: TopicTables, key: str, name: str, kind: SubscriptionKind = SubscriptionKind.STREAM
) -> tuple[Topic, Subscription] | None:
    """Returns a topic and the group's subscription on it, if this node knows one of this kind."""
    topic = catalog.topic_by_name(name)
    row = topic and catalog.subscription_by_name(topic.number, key)
    return (topic, row) if topic and row and row.kind is kind else None


async def _propose_commit(
    local: LocalReplica, commit: PositionCommit, transaction: bytes
) -> object:
    """Returns CommandRefused if the partition refuses the commit."""
    stamp = local.store.stamp()
    if transaction:
        return await propose(
            local, StageInputs(stamp, decode_transaction(transaction), (), (commit,))
        )
    reply = await propose(local, CommitPositions(stamp, (commit,)))
    assert isinstance(reply, PositionsCommitted), f"{reply}"
    return reply.results[0]


def leader_epoch_of(message: GroupOffset | GroupOffsetRequest) -> int:
    return message.leader_epoch if message.HasField("leader_epoch") else NO_LEADER_EPOCH


def used_by_others(key: str, name: str) -> GroupRefused:
    text = f"subscription {key} of {name} is a queue, or native consumers are using it"
    return GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL, text)


def is_automatic(row: Subscription) -> bool:
    """Returns whether a subscription has the settings with which a group creates it."""
    return row.settings == GROUP_SETTINGS


def has_owner(offsets: Offsets) -> bool:
    """Returns whether a native consumer has one of the partitions that answered."""
    return any(isinstance(offset, GroupOffset) and offset.has_owner for offset in offsets)


def is_staged(offsets: Offsets) -> bool:
    """Returns whether an open transaction has an offset in one of the partitions that answered."""
    return any(isinstance(offset, GroupOffset) and offset.is_staged for offset in offsets)


def is_unused(offsets: Offsets) -> bool:
    """Returns whether every partition answered that it has neither an offset nor an owner."""
    return all(
        isinstance(offset, GroupOffset)
        and offset.offset == NO_OFFSET
        and not (offset.has_owner or offset.is_staged)
        for offset in offsets
    )


def _offset_of(local: LocalReplica, subscription_id: str) -> GroupOffset:
    if (queue := local.store.machine.queues.get(subscription_id)) is not None:  # of a share group
        is_used = bool(queue.sessions)
        is_staged = queue.prepared.records > 0
        return GroupOffset(offset=queue.settled.floor, has_owner=is_used, is_staged=is_staged)
    positions = local.store.machine.positions
    is_staged = positions.is_staged(subscription_id)
    if (position := positions.get(subscription_id)) is None:
        return GroupOffset(offset=NO_OFFSET, is_staged=is_staged)
    return GroupOffset(
        offset=position.group_offset,
        metadata=position.metadata,
        leader_epoch=position.leader_epoch,
        has_owner=subscription_id in positions.owners,
        is_staged=is_staged,
    )

"""Keeps a group's offsets as the positions of one stream subscription per topic.

A commit carries a mark: the coordinator's epoch and a sequence number. The partition ignores a
commit with an older mark, so a late or repeated one has no effect. A position has an owner while a
native consumer reads it, and is staged while an open transaction may replace it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from functools import partial

from cluster.controller.commands import Done
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring, of_reply
from node.delivery.kafka_groups.model import NO_OFFSET, GroupError, GroupRefused, GroupType
from node.partition.accounts.account import Cause
from node.partition.commands import (
    CommandRefused,
    CommitPositions,
    GroupMark,
    PositionCommit,
    PositionsCommitted,
    Reason,
    StageInputs,
)
from node.partition.commands.positions import NO_LEADER_EPOCH
from node.partition.machine import PartitionMachine
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.group_holds import OFFSET_RETENTION_MS
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.protection import Protection, subscription_protection
from node.store.metadata.protection_checks import backlog_protection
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

GROUP_SETTINGS = subscription_settings.stored(
    admin.SubscriptionConfig(
        kind=admin.SUBSCRIPTION_KIND_STREAM, idle_expiry_ms=OFFSET_RETENTION_MS
    )
)

# The answer of each partition of a topic.
Offsets = Sequence[GroupOffset | RequestRefused]

# A write with this sequence number creates a missing position, and leaves an existing one alone.
_CREATE_IF_MISSING = 0


class GroupOffsets:
    """Reads and writes offsets at the partitions' leaders, which run the `_here` methods.

    `group_key` is the escaped name of a Kafka group, and also the name of its subscriptions.
    `raft_group_id` identifies a partition.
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

    def is_kept(self, group_key: str, group_type: GroupType, topic_name: str) -> bool:
        """Returns whether the group has a subscription, or may get one from a running restore."""
        return bool(
            self.find(group_key, topic_name, kind_of(group_type))
            or self._catalog.hidden_topic(topic_name)
        )

    def protections(self, group_key: str, topic_names: Iterable[str]) -> dict[str, Protection]:
        """Returns the protection of those of a group's subscriptions that have one, by topic. A
        missing one has it too if the topic would delete what a new one skips."""
        found = {}
        for topic in filter(None, map(self._catalog.topic_by_name, sorted(topic_names))):
            row = self._catalog.subscription_by_name(topic.number, group_key)
            if row is None:
                protection = backlog_protection(self._catalog, topic)
            else:
                protection = subscription_protection(self._catalog, row)
            if protection:
                found[topic.name] = protection
        return found

    def backlog_protection(self, group_key: str, topic_name: str) -> Protection | None:
        """Returns what protects a topic that deletes whatever this group skips."""
        topic = self._catalog.topic_by_name(topic_name)
        return backlog_protection(self._catalog, topic, group_key) if topic else None

    async def first_offset(self, raft_group_id: int, deadline: Deadline) -> int:
        answer = await self._router.ask(raft_group_id, self._read, GroupOffsetRequest(), deadline)
        return answer.first_offset

    async def ensure(
        self, group_key: str, topic_name: str, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Creates the subscription if it is missing. Raises GroupRefused if it is a queue, or if it
        is paused, which would not stop the group."""
        topic = self._access.topic_here(topic_name, None)
        if self._catalog.subscription_by_name(topic.number, group_key) is None:
            await self._create(group_key, topic, deadline)
        if (found := self.find(group_key, topic_name)) is None:
            raise used_by_others(group_key, topic_name)
        _, row = found
        if subscription_settings.queue_settings(row.settings).is_paused(self._router.wall_ms()):
            text = f"subscription {group_key} of {topic_name} is paused"
            raise GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL, text)
        return found

    async def create_positions(
        self, topic: Topic, subscription: Subscription, deadline: Deadline
    ) -> Offsets:
        """Creates the missing positions with NO_OFFSET, and returns each partition's answer."""
        request = GroupOffsetRequest(
            subscription_id=subscription.subscription_id,
            offset=NO_OFFSET,
            sequence=_CREATE_IF_MISSING,
        )
        return await self._router.ask_all(topic.group_ids, self._write, request, deadline)

    async def read_all(
        self, topic: Topic, subscription: Subscription, deadline: Deadline
    ) -> Offsets:
        request = GroupOffsetRequest(subscription_id=subscription.subscription_id)
        return await self._router.ask_all(topic.group_ids, self._read, request, deadline)

    async def read(
        self, raft_group_id: int, subscription: Subscription, deadline: Deadline
    ) -> GroupOffset:
        request = GroupOffsetRequest(subscription_id=subscription.subscription_id)
        return await self._router.ask(raft_group_id, self._read, request, deadline)

    async def write(
        self, raft_group_id: int, request: GroupOffsetRequest, deadline: Deadline
    ) -> GroupOffset:
        return await self._router.ask(raft_group_id, self._write, request, deadline)

    async def delete(self, subscription: Subscription, deadline: Deadline) -> None:
        """Deletes the subscription from the catalog. The partitions then drop their positions."""
        command = t.DeleteSubscription(subscription_id=subscription.subscription_id)
        with ignoring("SUBSCRIPTION_NOT_FOUND"):
            await self._access.command(lambda: command, Done, deadline)

    async def _create(self, group_key: str, topic: Topic, deadline: Deadline) -> None:
        command = t.CreateSubscription(
            topic_id=topic.topic_id,
            name=group_key,
            kind=SubscriptionKind.STREAM,
            settings=GROUP_SETTINGS,
            start=StartPosition(earliest={}).SerializeToString(),
        )
        with ignoring("ALREADY_EXISTS"):
            reply = await self._access.command(lambda: command, t.SubscriptionCreated, deadline)
            if not reply.already_existed:
                logger.info(
                    "created subscription %s of %s for a consumer group", group_key, topic.name
                )

    async def _read_here(self, local: LocalReplica, request: GroupOffsetRequest) -> GroupOffset:
        await local.group.read_index()
        answer = _offset_of(local, stored_id(self._catalog, local, request.subscription_id))
        answer.first_offset = local.store.machine.first_offset
        return answer

    async def _write_here(self, local: LocalReplica, request: GroupOffsetRequest) -> GroupOffset:
        """Commits an offset, or stages it if the request has a transaction."""
        machine = local.store.machine
        subscription_id = request.subscription_id
        only_creates = request.sequence == _CREATE_IF_MISSING
        if only_creates and machine.positions.get(subscription_id) is not None:
            return await self._read_here(local, request)
        # A group without an offset may still read every record, so its position is the first one.
        position = machine.first_offset if request.offset < 0 else request.offset
        if position < machine.done_below(subscription_id):
            local.moves_back()  # Retention must keep consumed records until the commit is applied.
        mark = GroupMark(request.epoch, request.sequence, request.offset, leader_epoch_of(request))
        commit = PositionCommit(subscription_id, position, None, request.metadata, mark)
        if request.is_reset:
            commit.cause = Cause.SEEK  # Skipped records do not count as consumed.
        result = await _propose_commit(local, commit, request.transaction)
        if isinstance(result, CommandRefused):
            return _response_to_refusal(machine, request, result)
        return GroupOffset(epoch=request.epoch)


def _response_to_refusal(
    machine: PartitionMachine, request: GroupOffsetRequest, refusal: CommandRefused
) -> GroupOffset:
    """Reports the two refusals that the coordinator handles, and raises any other.

    The response has `has_owner` if a native consumer reads the partition. It has a higher epoch
    than the request if the position was committed with that epoch.
    """
    if refusal.reason is Reason.OPERATION_CONFLICT:
        return GroupOffset(has_owner=True)
    stored = machine.positions.get(request.subscription_id)
    stored_epoch = stored.mark.epoch if stored and stored.mark else 0
    if refusal.reason is Reason.STALE_GENERATION and stored_epoch > request.epoch:
        return GroupOffset(epoch=stored_epoch)
    raise of_reply(refusal)


def kind_of(group_type: GroupType) -> SubscriptionKind:
    return SubscriptionKind.QUEUE if group_type is GroupType.SHARE else SubscriptionKind.STREAM


def find_subscription(
    catalog: TopicTables,
    group_key: str,
    topic_name: str,
    kind: SubscriptionKind = SubscriptionKind.STREAM,
) -> tuple[Topic, Subscription] | None:
    """Returns a topic and the group's subscription on it, if this node knows one of this kind."""
    topic = catalog.topic_by_name(topic_name)
    subscription = topic and catalog.subscription_by_name(topic.number, group_key)
    return (topic, subscription) if topic and subscription and subscription.kind is kind else None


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


def used_by_others(group_key: str, topic_name: str) -> GroupRefused:
    text = f"subscription {group_key} of {topic_name} is a queue, or native consumers are using it"
    return GroupRefused(GroupError.INCONSISTENT_GROUP_PROTOCOL, text)


def is_automatic(subscription: Subscription) -> bool:
    """Returns whether a subscription has the settings with which a group creates it."""
    return subscription.settings == GROUP_SETTINGS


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
    queue = local.store.machine.queues.get(subscription_id)
    if queue is not None:
        # A share group has a queue instead of a position. Its offset is the first unsettled one.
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

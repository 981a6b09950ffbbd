"""Begins, describes, moves and drops a subscription in one partition. Runs on its leader.

A subscription's first position is written into every partition's log when it is created. If it were
resolved at the first read, `latest` would skip what was stored in between.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from google.protobuf.wrappers_pb2 import UInt64Value

from node.base.consent import counted_ends
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, ignoring, of_reply
from node.delivery.kafka_groups.model import NO_OFFSET
from node.delivery.queue.leader.leader_link import FindQueue
from node.log.read.held_back import await_purge_end
from node.partition import commands
from node.partition.accounts.account import Cause
from node.store.metadata.objects.group_records import using_group
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.read_only import require_writable, stored_id
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import queue_settings
from node.store.replica.local import LocalReplica
from node.store.replica.open_transactions import blocking_transaction
from node.store.replica.progress import blocking_record, progress_of, read_progress
from node.v1.consume_pb2 import OpenConsumer
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2 as messaging

_REFRESH_S = 0.25
# An added partition asks this many older ones about exclusive use, each with this timeout.
_ASKED_MAX = 2
_ASK_TIMEOUT_S = 1.0


class SubscriptionViews:
    """The leader's side of AdminSubscriptions. In its requests, `name` and `subscription` hold the
    id of a subscription."""

    def __init__(self, router: PartitionRouter, find: FindQueue) -> None:
        self._router = router
        self._find = find
        self.begin = router.offer("subscription.begin", self._begin, changes=True)
        self.describe = router.offer("subscription.describe", self._describe)
        self.count_passed = router.offer("subscription.count_passed", self._count_passed)
        self._exclusive = router.offer("queue.exclusive", self._exclusive_here)
        self.forget = router.offer("subscription.forget", _forget, changes=True)
        self.seek = router.offer(
            "subscription.seek",
            self._seek,
            changes=True,
        )
        self.purge = router.offer("subscription.purge", self._purge, changes=True)

    async def _begin(
        self, local: LocalReplica, request: pb.CreateSubscriptionRequest
    ) -> pb.SubscriptionPartition:
        """Sets the first position, unless the partition already has one.

        A partition that was added after the subscription ignores `start`, and begins at its first
        record. It also continues the older partitions' use by a Kafka group or by an exclusive
        consumer.
        """
        await local.group.read_index()
        machine = local.store.machine
        subscription_id = stored_id(self._router.catalog, local, request.name)
        if machine.positions.get(subscription_id) or machine.queues.get(subscription_id):
            return progress_of(local, subscription_id)
        position = start_offset(local, request.start)
        catalog = self._router.catalog
        topic = catalog.topic(local.topic)
        subscription = catalog.subscription_by_id(subscription_id)
        group_mark = None
        exclusive = OpenConsumer()  # empty unless a session has exclusive use
        if (
            topic is not None
            and subscription is not None
            and topic.was_added_after(local.partition, subscription)
        ):
            position = machine.first_offset
            if using_group(catalog, topic, subscription) is not None:
                # The group has committed nothing here, and this mark never replaces a commit.
                group_mark = commands.GroupMark(0, 0, NO_OFFSET)
            elif request.config.kind == pb.SUBSCRIPTION_KIND_QUEUE:
                exclusive = await self._inherited_use(topic, subscription_id)
        if request.config.kind == pb.SUBSCRIPTION_KIND_QUEUE:
            open_queue = commands.OpenQueue(
                local.store.stamp(),
                subscription_id,
                position,
                exclusive.session_id,
                exclusive.session_timeout_ms,
                exclusive.consumer_name,
            )
            local.moves_back()
            await propose(local, open_queue)
        else:
            await _commit(local, subscription_id, position, mark=group_mark)
        return progress_of(local, subscription_id)

    async def _inherited_use(self, topic: Topic, subscription_id: str) -> OpenConsumer:
        """Returns the session that has exclusive use of the queue in older partitions, if any.

        Other consumers could otherwise reach an added partition before that session does.
        """
        request = pb.DescribeSubscriptionRequest(name=subscription_id)
        for group_id in topic.group_ids[: min(topic.initial_partitions, _ASKED_MAX)]:
            try:
                session = await self._router.ask(
                    group_id, self._exclusive, request, Deadline(_ASK_TIMEOUT_S)
                )
            except RequestRefused:
                continue  # The new partition must not depend on the older ones for long.
            return session
        return OpenConsumer()

    async def _exclusive_here(
        self, local: LocalReplica, request: pb.DescribeSubscriptionRequest
    ) -> OpenConsumer:
        """Returns the session with exclusive use of the queue, or an empty message."""
        leader = self._find(local.group_id, request.name)
        number = leader.queue.session_numbers.get(leader.consumers.presence.exclusive_session_id)
        if number is None:
            return OpenConsumer()
        session = leader.queue.sessions[number]
        return OpenConsumer(
            session_id=session.session_id,
            session_timeout_ms=session.timeout_ms,
            consumer_name=session.consumer_name,
        )

    async def _describe(
        self, local: LocalReplica, request: pb.DescribeSubscriptionRequest
    ) -> pb.SubscriptionPartition:
        await local.group.read_index()
        leader = None
        if request.refresh and local.store.machine.queues.get(request.name):
            # This node's catalog may not have the subscription yet.
            with suppress(TimeoutError, RequestRefused):
                leader = self._find(local.group_id, request.name)
                async with asyncio.timeout(_REFRESH_S):
                    await leader.refresh()
        known_id = stored_id(self._router.catalog, local, request.name)
        progress = progress_of(local, known_id)
        row = self._router.catalog.subscription_by_id(request.name)
        target = queue_settings(row.settings).dead_letter_topic if row else ""
        if (record := blocking_record(local, known_id, target)) is not None:
            progress.blocking_record.CopyFrom(record)
        if (blocking := blocking_transaction(local)) is not None:
            progress.blocking_transaction.CopyFrom(blocking)
        if leader is not None and not leader.has_ended:
            progress.delayed_records -= leader.scheduler.backlog.due_retry_records
        return progress

    async def _count_passed(self, local: LocalReplica, request: pb.SeekRequest) -> UInt64Value:
        """Counts the stored records between the subscription's position and the offset `start`."""
        await local.group.read_index()
        machine = local.store.machine
        subscription_id = stored_id(self._router.catalog, local, request.subscription)
        position = read_progress(machine, subscription_id).ack_floor
        end = min(request.start.offset, machine.next_offset)
        return UInt64Value(value=machine.count_records(position, end) if position < end else 0)

    async def _seek(
        self, local: LocalReplica, request: pb.SeekRequest
    ) -> messaging.PartitionPosition:
        """Moves the subscription to `start`, which the caller has resolved to an offset."""
        position, _ = await self._move(
            local, request.subscription, request.start.offset, Cause.SEEK
        )
        return messaging.PartitionPosition(
            partition=local.partition,
            position=position,
            end_offset=local.store.machine.stable_offset,
        )

    async def _purge(self, local: LocalReplica, request: pb.PurgeRequest) -> pb.PurgeResponse:
        await local.group.read_index()
        end = await await_purge_end(local.store)
        if (ends := counted_ends(request.consent, request.subscription)) is not None:
            end = min(end, ends.get(local.partition, 0))
            if end < local.store.machine.stable_offset:
                return await self._purge_below(local, request, end)
        if request.keep_sessions and local.store.machine.queues.get(request.subscription):
            return await self._purge_queue(local, request.subscription, end)
        _, passed = await self._move(local, request.subscription, end, Cause.PURGE)
        return pb.PurgeResponse(purged_records=passed)

    async def _purge_below(
        self, local: LocalReplica, request: pb.PurgeRequest, end: int
    ) -> pb.PurgeResponse:
        """Purges older records. Consumers may be past them, and a seek would move those back."""
        machine = local.store.machine
        subscription_id = request.subscription
        if machine.queues.get(subscription_id) is not None:
            return await self._purge_queue(local, subscription_id, end)
        if end <= progress_of(local, subscription_id).ack_floor:
            return pb.PurgeResponse()
        _, passed = await self._move(local, subscription_id, end, Cause.PURGE)
        return pb.PurgeResponse(purged_records=passed)

    async def _purge_queue(
        self, local: LocalReplica, subscription_id: str, end: int
    ) -> pb.PurgeResponse:
        """Settles the records below `end`, and keeps the sessions."""
        require_writable(self._router.catalog, local.topic)
        leader = self._find(local.group_id, subscription_id)
        reply = await propose(local, commands.PurgeQueue(local.store.stamp(), subscription_id, end))
        assert isinstance(reply, commands.QueueSought), f"{reply}"
        leader.changed()
        return pb.PurgeResponse(purged_records=reply.passed_records)

    async def _move(
        self, local: LocalReplica, subscription_id: str, offset: int, cause: Cause
    ) -> tuple[int, int]:
        """Moves a subscription. Returns its new position, and how many unsettled records it
        skips."""
        require_writable(self._router.catalog, local.topic)
        machine = local.store.machine
        if machine.queues.get(subscription_id) is not None:
            leader = self._find(local.group_id, subscription_id)
            seek = commands.SeekQueue(
                local.store.stamp(), subscription_id, offset, cause is Cause.PURGE
            )
            local.moves_back()
            reply = await propose(local, seek)
            assert isinstance(reply, commands.QueueSought), f"{reply}"
            leader.changed()
            return reply.position, reply.passed_records
        before = await _move_stream(local, subscription_id, offset, cause)
        return offset, machine.count_records(before, offset)


async def _move_stream(local: LocalReplica, subscription_id: str, offset: int, cause: Cause) -> int:
    """Returns the previous position. The owner loses the partition first, because it could commit
    an older position afterwards."""
    positions = local.store.machine.positions
    while (stored := positions.get(subscription_id)) is not None:
        generation = stored.generation
        owner = positions.owners.get(subscription_id)
        with ignoring("STALE_GENERATION"):  # Another consumer has taken the partition meanwhile.
            if owner is not None:
                stamp = local.store.stamp()
                revoke = commands.AssignPartition(stamp, subscription_id, generation, owner.stream)
                reply = await propose(local, revoke)
                assert isinstance(reply, commands.PartitionAssigned), f"{reply}"
                generation = reply.generation
            await _commit(local, subscription_id, offset, generation=generation, cause=cause)
            return stored.position
    text = f"partition {local.partition} does not know the subscription yet: create it again"
    raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)


async def _commit(
    local: LocalReplica,
    subscription_id: str,
    position: int,
    *,
    generation: int | None = None,
    mark: commands.GroupMark | None = None,
    cause: Cause = Cause.UNSPECIFIED,
) -> None:
    commit = commands.PositionCommit(subscription_id, position, generation, mark=mark, cause=cause)
    local.moves_back()
    reply = await propose(local, commands.CommitPositions(local.store.stamp(), (commit,)))
    assert isinstance(reply, commands.PositionsCommitted), f"{reply}"
    (result,) = reply.results
    if isinstance(result, commands.CommandRefused):
        raise of_reply(result)


async def _forget(
    local: LocalReplica, request: pb.DeleteSubscriptionRequest
) -> pb.SubscriptionPartition:
    await propose(local, commands.DropPositions(local.store.stamp(), (request.name,)))
    return pb.SubscriptionPartition(partition=local.partition)


def start_offset(local: LocalReplica, start: messaging.StartPosition) -> int:
    match start.WhichOneof("at"):
        case "offset":
            return start.offset
        case "earliest":
            return local.store.machine.first_offset
        case "time_ms":
            stable_offset = local.store.machine.stable_offset
            return min(local.store.offset_appended_at(start.time_ms), stable_offset)
        case _:
            return local.store.machine.stable_offset

"""Decides what an automatic deletion does about the dead letters of a queue.

The expiry of a subscription, an MQTT session or a Redis key asks for a `plan` before it deletes
anything. A queue that its own leader deletes (queue/leader/lifetime.py) tests the same conditions
at every tick.
"""

from __future__ import annotations

from google.protobuf.wrappers_pb2 import BoolValue, StringValue

from node.base.background.timing import QUICK_RETRY_S, poll_until, wait_at_most
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.fan_out import ask_each
from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.commands import PurgeQueue
from node.partition.queues.queue import Queue
from node.store.metadata.events.resources import Target
from node.store.metadata.former_queues import allows_remnants, is_remnant
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter, propose
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.remnants import DeletionPlan
from node.store.metadata.topics.model import Subscription, SubscriptionKind
from node.store.replica.local import LocalReplica

DEAD_LETTERS_WAIT_S = 2.0  # A deletion gives dead letters this long to leave.


class DeadLetterCheck:
    """Asks the leaders of a resource's partitions, and answers for those that this node leads.

    The resource is a subscription, or all in a topic. The methods raise RequestRefused unless every
    partition answers.
    """

    def __init__(self, router: PartitionRouter, find_queue: FindQueue) -> None:
        self._router = router
        self._find_queue = find_queue
        self._drain = router.offer("queue.drain_dead_letters", self._drain_here)
        self._needs_no_remnant = router.offer("queue.needs_no_remnant", self._needs_no_remnant_here)
        self._finish_expiry = router.offer("queue.finish_expiry", self._finish_expiry_here)

    async def plan(self, target: Target) -> DeletionPlan:
        have_left = await self.have_left(target)
        if target.is_remnant or not allows_remnants(self._router.catalog):
            return DeletionPlan.DELETE_ALL if have_left else DeletionPlan.POSTPONE
        if have_left and await self._all_agree(self._needs_no_remnant, target, Deadline(HOLD_S)):
            return DeletionPlan.DELETE_ALL
        is_finished = await self._all_agree(self._finish_expiry, target, Deadline(HOLD_S))
        return DeletionPlan.SPARE_LETTERS if is_finished else DeletionPlan.POSTPONE

    async def have_left(self, target: Target, deadline: Deadline | None = None) -> bool:
        """Returns whether the dead letters have left. A remnant first loses everything else."""
        return await self._all_agree(self._drain, target, deadline or Deadline(HOLD_S))

    async def _all_agree(
        self, operation: PartitionOperation[StringValue, BoolValue], target: Target, end: Deadline
    ) -> bool:
        row = target.subscription
        request = StringValue(value=row.subscription_id if row else "")
        if not self._queues(target.topic.number, request.value):
            return True

        async def ask(group_id: int) -> bool:
            return (await self._router.ask(group_id, operation, request, end)).value

        return all(await ask_each(target.topic.group_ids, ask))

    def _queues(self, topic: int, subscription_id: str) -> list[Subscription]:
        """Returns the queue that has the id, or without one all queues of the topic."""
        catalog = self._router.catalog
        if not subscription_id:
            return catalog.queues_of(topic)
        row = catalog.subscription_by_id(subscription_id)
        return [row] if row and row.kind is SubscriptionKind.QUEUE else []

    def _has_target(self, row: Subscription) -> bool:
        return settings_with_policies(self._router.catalog, row).keeps_dead_letters

    async def _drain_here(self, local: LocalReplica, request: StringValue) -> BoolValue:
        await local.group.read_index()
        deadline = Deadline(DEAD_LETTERS_WAIT_S)
        for row in self._queues(local.topic, request.value):
            if not await self._drain_queue(local, row, deadline):
                return BoolValue(value=False)
        return BoolValue(value=True)

    async def _drain_queue(
        self, local: LocalReplica, row: Subscription, deadline: Deadline
    ) -> bool:
        """Returns whether the dead letters of the present messages have left by the deadline."""
        queue = local.store.machine.queues.get(row.subscription_id)
        if queue is None or not (queue.dead_letters or is_remnant(row) or self._has_target(row)):
            return True
        leader = self._find_queue(local.group_id, row.subscription_id)
        if is_remnant(row):
            await _discard_other_messages(leader)
            return not (queue.dead_letter_records or queue.prepared)
        letters = leader.dead_letters
        end = local.store.machine.stable_offset

        def is_decided() -> bool:
            return bool(letters.waiting_below) or not letters.may_be_in_transit(end)

        # A new leader may have yet to find the expired messages.
        await wait_at_most(deadline.left_s(), leader.catch_up())
        await poll_until(is_decided, QUICK_RETRY_S, deadline)
        return not (leader.has_ended or letters.may_be_in_transit(end))

    async def _needs_no_remnant_here(self, local: LocalReplica, request: StringValue) -> BoolValue:
        """Also considers the backlog, because these queues admit consumers until they are gone."""
        await local.group.read_index()
        machine = local.store.machine
        for row in self._queues(local.topic, request.value):
            if (queue := machine.queues.get(row.subscription_id)) is None:
                continue
            has_target = self._has_target(row)
            may_reject_more = has_target and queue.backlog_records(machine.stable_offset)
            if may_reject_more or needs_remnant(queue, has_target=has_target):
                return BoolValue(value=False)
        return BoolValue(value=True)

    async def _finish_expiry_here(self, local: LocalReplica, request: StringValue) -> BoolValue:
        """Returns whether all expired messages have become dead letters. A remnant would discard
        the others."""
        deadline = Deadline(DEAD_LETTERS_WAIT_S)
        end = local.store.machine.stable_offset
        leaders = [
            self._find_queue(local.group_id, row.subscription_id)
            for row in self._queues(local.topic, request.value)
            if local.store.machine.queues.get(row.subscription_id) is not None
        ]
        for leader in leaders:
            await wait_at_most(deadline.left_s(), leader.catch_up())

        def is_finished() -> bool:
            return not any(one.has_ended or one.dead_letters.may_give_up(end) for one in leaders)

        await poll_until(is_finished, QUICK_RETRY_S, deadline)
        return BoolValue(value=is_finished())


def needs_remnant(queue: Queue, *, has_target: bool) -> bool:
    """Returns whether a deletion could lose dead letters that have a target. The rejection of a
    record that a consumer or a transaction holds may still be applied before the deletion is."""
    if queue.dead_letters:
        return True
    return has_target and bool(queue.kept_letters or queue.leased_records or queue.prepared)


async def _discard_other_messages(leader: QueueLeader) -> None:
    store = leader.local.store
    end = store.machine.stable_offset
    if leader.queue.pending_records(end):
        await propose(leader.local, PurgeQueue(store.stamp(), leader.queue.subscription_id, end))
        leader.changed()

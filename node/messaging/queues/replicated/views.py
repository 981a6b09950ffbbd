"""Runs the operations on a named queue that need the leader of one of its partitions.

A queue is *abandoned* if its auto-delete or idle expiry is due. Every operation deletes such a
queue first, so that no client finds it. `QueueHandle` explains claims and releases.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from cluster.api import NotLeader
from cluster.tasks import TaskGroup
from node.base.accounts import account_message
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import wait_at_most
from node.base.consent import counted_ends
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.check import DEAD_LETTERS_WAIT_S, needs_remnant
from node.delivery.queue.leader.lifetime import Usage, abandoned
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.leader.registry import DispatcherRegistry, view_queue
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.unused import reap
from node.log.events.service import EventLog
from node.log.queue_opening import due_opening
from node.log.read.held_back import await_purge_end, held_back_records
from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.partition import commands
from node.partition.accounts.balance import balance_of
from node.partition.queues.queue import Queue
from node.store.metadata.events.resources import LAST_CONSUMER_LEFT, Target
from node.store.metadata.former_queues import is_remnant
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter, propose
from node.store.metadata.read_only import read_only_refusal, require_writable
from node.store.replica.local import LocalReplica
from node.store.replica.open_transactions import blocking_transaction
from node.store.replica.progress import in_flight_records_of, sessionless_consumers_of
from node.v1.consume_pb2 import CountQueueRequest
from quorumq.v1 import queues_pb2 as pb

_CATCH_UP_TIMEOUT_S = 1.0


class BrokerCall:
    """The `Call` for the broker's own work, which has no client, deadline or restrictions."""

    restricted_user = ""

    def time_remaining(self) -> None:
        return None

    def client_host(self) -> str:
        return ""

    def may_list(self, topic: str | None, subscription: str | None = None) -> bool:
        return True


@dataclass(eq=False, repr=False)
class QueueViews:
    """Counts and purges queues, and deletes abandoned ones.

    The `name` in a purge request is the id of the queue's subscription.
    """

    router: PartitionRouter
    dispatchers: DispatcherRegistry
    declarations: QueueDeclarations
    events: EventLog
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._deletions = KeyedTasks(self.tasks, "delete queue")
        self.count = self.router.offer("queue.count", self._count)
        self.claim = self.router.offer("queue.claim", self._claim)
        self.release = self.router.offer("queue.unclaim", self._release)
        self.finish = self.router.offer("queue.finish", self._count_before_deletion)
        self.purge = self.router.offer("queue.purge", self._purge, changes=True)

    async def _leader(
        self, local: LocalReplica, subscription_id: str, *, is_declaration: bool = False
    ) -> QueueLeader:
        """Returns the queue's leader once its counts are current. It first opens a new queue, and
        deletes an abandoned one. Raises RequestRefused.

        A declaration reports the ready messages and the consumers. It therefore does not wait for
        deferred acknowledgements, and needs no update if the queue is drained.
        """
        require_writable(self.router.catalog, local.topic)
        if (opening := due_opening(self.router.catalog, local)) is not None:
            local.moves_back()
            await propose(local, opening)
        elif is_declaration:
            await local.raft.confirm_read()
        else:
            await local.group.read_index()
        try:
            leader = self.dispatchers.queue_leader(local.group_id, subscription_id)
        except RequestRefused as refused:
            if refused.reason != "NO_LEADER":
                raise
            # The queue or the partition is new. AMQP has no error that a client would retry.
            raise LeaderNotReady(refused.error.message) from None
        if not (is_declaration and _is_drained(leader)):
            await wait_at_most(_CATCH_UP_TIMEOUT_S, leader.catch_up())
        if not leader.lifetime.abandon_if_due() and leader.lifetime.usage == Usage.UNUSED:
            await _route_dead_letters(leader)
        # The leader may have changed during these waits.
        leader = self.dispatchers.queue_leader(local.group_id, subscription_id)
        if leader.lifetime.abandon_if_due():
            # The caller may want to declare the queue again, so it must be gone first.
            await self._delete(local, leader)
            row = self.router.catalog.subscription_by_id(subscription_id)
            if row is not None and not is_remnant(row):
                raise NotLeader("leadership was lost before the queue was deleted")
            raise abandoned()
        return leader

    def _is_read_only(self, local: LocalReplica) -> bool:
        return read_only_refusal(self.router.catalog, local.topic) is not None

    async def _count(self, local: LocalReplica, request: CountQueueRequest) -> pb.QueueInfo:
        """Counts a queue, or with a `session_id` only what concerns that consumer. A read-only
        queue is counted from its stored state, but refuses consumers and polls."""
        is_for_consumer = request.is_poll or request.session_id
        if self._is_read_only(local) and not is_for_consumer:
            await local.group.read_index()
            catalog = self.router.catalog
            find = self.dispatchers.queue_leader
            queue, _ = view_queue(catalog, find, local, request.subscription_id)
            return stored_counts(local, queue)
        is_declaration = request.is_declaration
        leader = await self._leader(local, request.subscription_id, is_declaration=is_declaration)
        if request.session_id:
            return await _counts_of_session(leader, request.session_id)
        if request.is_poll:
            local.pulls.add(request.subscription_id)
        info = await _counts(local, leader, renew=request.renew, is_poll=request.is_poll)
        if request.buffering_session_id:
            count_as_ready(info, _unreceived_records(leader.queue, request))
        return info

    async def _claim(self, local: LocalReplica, request: CountQueueRequest) -> pb.QueueInfo:
        if self._is_read_only(local):
            return await self._count(local, request)
        leader = await self._leader(local, request.subscription_id)
        leader.lifetime.claim()
        return await _counts(local, leader, renew=request.renew)

    async def _release(self, local: LocalReplica, request: CountQueueRequest) -> pb.QueueInfo:
        leader = await self._leader(local, request.subscription_id)
        leader.lifetime.release()
        return await self._count(local, request)

    async def _count_before_deletion(
        self, local: LocalReplica, request: CountQueueRequest
    ) -> pb.QueueInfo:
        """Counts a queue that is about to be deleted. Delayed and held-back messages are ready,
        and so are dead letters that still wait, unless the queue only keeps them."""
        leader = await self._leader(local, request.subscription_id)
        await _route_dead_letters(leader)
        info = await self._count(local, request)
        machine = local.store.machine
        backlog = leader.queue.backlog_records(machine.stable_offset)
        letters = leader.queue.dead_letter_records - leader.queue.kept_records
        info.ready_messages = backlog + held_back_records(machine) + letters
        info.delayed_messages = 0
        info.unacknowledged_messages = in_flight_records_of(local, leader.queue)  # or leased ahead
        return info

    async def _purge(
        self, local: LocalReplica, request: pb.PurgeQueueRequest
    ) -> pb.PurgeQueueResponse:
        end = await await_purge_end(local.store)
        if (ends := counted_ends(request.consent, request.name)) is not None:
            end = min(end, ends.get(local.partition, 0))
        leader = await self._leader(local, request.name)
        purge = commands.PurgeQueue(local.store.stamp(), request.name, end, spares_leases=True)
        spared_below = leader.queue.next_id
        reply = await propose(local, purge)
        assert isinstance(reply, commands.QueueSought), f"{reply}"
        leader.purged(spared_below)
        return pb.PurgeQueueResponse(purged_messages=reply.passed_records)

    def delete_abandoned(self, local: LocalReplica, leader: QueueLeader) -> None:
        name = leader.queue.subscription_id
        delete = partial(self._delete, local)
        self._deletions.start(name, lambda: reap("queue", {name: leader}, delete))

    async def _delete(self, local: LocalReplica, leader: QueueLeader) -> None:
        if leader.settings().former_name:
            return  # It has been deleted already.
        await _route_dead_letters(leader)
        await local.group.read_index()  # The queue may be in use under a newer leader.
        queue = self.declarations.directory.of_subscription(leader.queue.subscription_id)
        target = Target.of_subscription(self.router.catalog, leader.queue.subscription_id)
        if queue is None or target is None or leader.has_ended:
            return
        has_target = leader.settings().keeps_dead_letters
        spares_letters = needs_remnant(leader.queue, has_target=has_target)
        expiry = target.limits().values.get("idle_expiry_ms")
        is_auto_delete = queue.subscription_config.declared.auto_delete
        if expiry is None or (is_auto_delete and leader.consumers.presence.had_consumer):
            event = target.event("AutoDelete", LAST_CONSUMER_LEFT)
        else:
            event = target.idle_expiry(expiry.value)
        async with self.events.deleting(target, event):
            await self.declarations.delete(queue, BrokerCall(), spares_letters=spares_letters)


def _is_drained(leader: QueueLeader) -> bool:
    """Returns whether no record waits, and neither time nor a closing session will return one."""
    if leader.has_backlog or leader.may_have_due_times or leader.closings.pending:
        return False
    return leader.scheduler.is_caught_up


async def _counts(
    local: LocalReplica, leader: QueueLeader, *, renew: bool, is_poll: bool = False
) -> pb.QueueInfo:
    if renew:
        leader.lifetime.renew()
        await leader.idle_mark.record_use()
    return leader_counts(local, leader, is_poll=is_poll)


def leader_counts(
    local: LocalReplica, leader: QueueLeader, *, is_poll: bool = False
) -> pb.QueueInfo:
    """Counts a queue as of its leader's latest update."""
    blocking = blocking_transaction(local)
    reserved = leader.reserves.records  # These are leased ahead, and still wait for a consumer.
    return pb.QueueInfo(
        ready_messages=leader.scheduler.ready_records + reserved,
        unacknowledged_messages=in_flight_records_of(local, leader.queue) - reserved,
        delayed_messages=leader.queue.delayed_records - leader.scheduler.backlog.due_retry_records,
        consumers=leader.consumers.presence.consumers
        + sessionless_consumers_of(local, leader.queue),
        activity=leader.activity.report(),
        account=None if is_poll else _account(local, leader.queue, reserved),
        withheld_messages=blocking.withheld_records if blocking else None,
        blocking_transaction_id=blocking.transaction_id if blocking else None,
    )


def _unreceived_records(queue: Queue, request: CountQueueRequest) -> int:
    number = queue.session_numbers.get(request.buffering_session_id)
    lease_ids = () if number is None else queue.leases_of[number]
    unreceived = (lease_id for lease_id in lease_ids if lease_id > request.last_lease_id)
    return sum(queue.leases[lease_id].bits.bit_count() for lease_id in unreceived)


def count_as_ready(info: pb.QueueInfo, records: int) -> None:
    """Moves records from the unacknowledged to the ready ones, or back if the number is below 0."""
    records = max(-info.ready_messages, min(records, info.unacknowledged_messages))
    info.ready_messages += records
    info.unacknowledged_messages -= records


def stored_counts(local: LocalReplica, queue: Queue) -> pb.QueueInfo:
    """Counts a queue from its stored state, in which due records are still delayed."""
    backlog = queue.backlog_records(local.store.machine.stable_offset)
    return pb.QueueInfo(
        ready_messages=backlog - queue.delayed_records,
        unacknowledged_messages=in_flight_records_of(local, queue),
        delayed_messages=queue.delayed_records,
        account=_account(local, queue),
    )


def _account(local: LocalReplica, queue: Queue, reserved: int = 0) -> pb.MessageAccount | None:
    """Returns the queue's account, with the `reserved` records as waiting instead of in flight."""
    account = account_message(balance_of(local.store.machine, queue.subscription_id))
    if account is not None:
        account.waiting += reserved
        account.in_flight -= reserved
    return account


async def _counts_of_session(leader: QueueLeader, session_id: str) -> pb.QueueInfo:
    """Returns whether a record is ready for the session, and how many are leased to it."""
    if (consumer := leader.consumers.get(session_id)) is None:  # It has yet to attach here.
        return pb.QueueInfo(ready_messages=leader.scheduler.ready_records)
    # `ready_messages` is only 0 or 1 from here on.
    supply = leader.supply.current
    is_ready = supply.records > 0 or (supply.is_partial and leader.scheduler.ready_records > 0)
    is_other_consumer_active = leader.consumers.active_session_id not in ("", session_id)
    if is_other_consumer_active:
        is_ready = False
    elif consumer.rotation.has_offer:
        is_ready = True
    elif consumer.selector:
        is_ready = await _may_find_match(leader, consumer)
    return pb.QueueInfo(
        ready_messages=int(is_ready),
        unacknowledged_messages=_leased_to(leader, consumer),
    )


def _leased_to(leader: QueueLeader, consumer: AttachedConsumer) -> int:
    return leader.queue.held_by.get(consumer.number, 0) + consumer.credit.proposed_records


async def _may_find_match(leader: QueueLeader, consumer: AttachedConsumer) -> bool:
    """Waits briefly for the scan of the consumer's selector to find a record or to see them all.
    Returns True if it cannot rule out a match."""
    targeting = leader.scheduler.targeting
    leased_before = _leased_to(leader, consumer)
    with suppress(TimeoutError), targeting.searching(consumer.selector, consumer.limits) as scan:
        async with asyncio.timeout(_CATCH_UP_TIMEOUT_S):
            while not (scan.has_match or leader.has_ended):
                if targeting.is_exhausted(scan) or _leased_to(leader, consumer) > leased_before:
                    return consumer.rotation.has_offer
                await leader.supply.next_update()
    return True


async def _route_dead_letters(leader: QueueLeader) -> None:
    """Gives the present dead letters some time to leave."""
    below = leader.queue.next_dead_letter
    await wait_at_most(DEAD_LETTERS_WAIT_S, leader.dead_letters.until_moved_or_kept(below))

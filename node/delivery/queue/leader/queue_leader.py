"""Serves one queue subscription on the leader of a partition.

The leader holds only policy. Its decisions become an update in the next Deliver command, and the
state machine records those that are still valid. The leader then reads the result back by row id. A
new leader therefore continues where its predecessor stopped, and a failed grant needs no cleanup.

    build_update ──► proposed ──► update_ended     it was applied
        └───────────────────────► update_failed    it was empty, or Raft refused it
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from cluster.api import RandomSource
from cluster.interfaces import StorageError
from cluster.load import LoadMeter
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.weak import weakly
from node.base.rpc.errors import RequestRefused
from node.delivery.liveness.timeouts import ConsumerTimeouts
from node.delivery.queue.leader.activity import ActivityMeter
from node.delivery.queue.leader.admission import ConsumerAdmission
from node.delivery.queue.leader.consumer_table import ConsumerTable
from node.delivery.queue.leader.context import QueueContext
from node.delivery.queue.leader.dead_letter_progress import DeadLetterProgress
from node.delivery.queue.leader.gate import DeliveryGate
from node.delivery.queue.leader.interruptions import Interruptions
from node.delivery.queue.leader.lease_expiry import LeaseExpiry
from node.delivery.queue.leader.lifetime import (
    QueueIdleMark,
    QueueLifetime,
    abandoned,
    is_only_partition,
)
from node.delivery.queue.leader.planner import LeasePlanner
from node.delivery.queue.leader.rate_limits import RateLimits
from node.delivery.queue.leader.registered_pulls import RegisteredPulls
from node.delivery.queue.leader.reserves import LeaseReserves
from node.delivery.queue.leader.serving import ConsumerServing
from node.delivery.queue.leader.session_closings import SessionClosings
from node.delivery.queue.leader.session_timeouts import SessionTimeouts
from node.delivery.queue.leader.session_updates import SessionUpdates
from node.delivery.queue.leader.sessions import QueueSessions
from node.delivery.queue.leader.settle_calls import AckTerms, release_request
from node.delivery.queue.leader.settlements import QueueSettlements
from node.delivery.queue.leader.supply import SupplyReporter
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.scheduler import LeaseScheduler
from node.delivery.queue.settings_in_force import SettingsOf
from node.log.partition_growth.order import GrowthOrder, QueueHold
from node.log.produce.overflow import Overflow
from node.partition.commands import Append, Stamp
from node.partition.queues.queue import Queue
from node.partition.queues.rows import SessionPresence
from node.partition.queues.update import QueueUpdate
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as pb

_CATCH_UP_UPDATES_MAX = 8


class DispatcherContext(NamedTuple):
    """Holds what all dispatchers of a node share."""

    settings_of: SettingsOf
    catalog: TopicCatalog
    random: RandomSource
    order: GrowthOrder
    on_dead_letters: Callable[[QueueLeader], None]  # A queue has some to move.
    on_damage: Callable[[LocalReplica, StorageError], None]  # Stored data must be repaired.
    fetches: KeyedTasks  # of offloaded records
    tick_due: dict[int, None]  # the groups that get the next tick
    read_only: Callable[[int], RequestRefused | None]  # by topic number
    interruptions: Interruptions
    timeouts: ConsumerTimeouts
    load: LoadMeter
    rate_limits: RateLimits
    token_requests: KeyedTasks


class UpdateScope(Enum):
    """Which parts of the leader have contributed to an update, and must learn of its end."""

    ACKS = auto()  # The update only records acknowledgements.
    ALL = auto()


@dataclass(eq=False, repr=False)
class QueueLeader:
    """Connects the parts that serve a queue, for one Raft term, and drives their updates.

    Each part owns its state, adds its own fields to an update, and is notified when the update has
    been applied. At most one update is in flight.

    `wake` requests an update, and `wake_later` requests one that may wait briefly for an Append.
    `defer` requests one for a result that nobody waits for; see `Group.defer`.
    """

    queue: Queue
    local: LocalReplica
    reader: BatchReader
    node: DispatcherContext
    topic_id: str
    settings: Callable[[], QueueSettings]
    wake: Callable[[], None]
    wake_later: Callable[[], None]
    defer: Callable[[asyncio.Future[bytes]], None]

    def __post_init__(self) -> None:
        queue = self.queue
        local = self.local
        node = self.node
        self.has_ended = False  # Leadership was lost, or the subscription was deleted.
        self._synced_below = queue.next_id  # Rows with lower ids have been processed.
        self._update_scope = UpdateScope.ALL  # of the latest update
        self._counted_records = 0  # the granted records that `node.load` knows of

        # All other parts use these.
        self.consumers = ConsumerTable(queue)
        isolation = SuspectIsolation(queue, self.consumers)
        self.scheduler = LeaseScheduler(
            queue, self.reader, self.settings(), isolation, self.consumers.is_owner
        )
        context = QueueContext(
            queue, self.reader, self.settings, self.wake, self.consumers, isolation, self.scheduler
        )

        # These follow the queue as a whole.
        self.gate = DeliveryGate(
            local, queue.subscription_id, node.rate_limits, node.token_requests, self.wake
        )
        self.supply = SupplyReporter(context)
        self.activity = ActivityMeter(context)
        self.dead_letters = DeadLetterProgress(context, self.wake_later)
        self.idle_mark = QueueIdleMark(local, queue.number)
        self.lifetime = QueueLifetime(
            context, self.dead_letters, self.idle_mark, self.gate, node.catalog
        )

        # These manage the sessions and the leases that they hold.
        self.lease_expiry = LeaseExpiry(queue.leases)
        self.reserves = LeaseReserves(context)
        self.admission = ConsumerAdmission(context, self.lifetime)
        timeouts = SessionTimeouts(context, node.timeouts, local.partition)
        self.closings = SessionClosings(context, timeouts)
        self.session_updates = SessionUpdates(context, self.closings)
        serving = ConsumerServing(context, self.reserves)
        self.sessions = QueueSessions(
            context, self.admission, timeouts, serving, weakly(self.sync_from_state)
        )
        self.settlements = QueueSettlements(context, self.admission, node.random)

        # These grant new leases.
        hold = None
        if node.order.is_added(local):  # An added partition may have to wait for the older ones.
            hold = QueueHold(node.order, local, queue, self.wake)
        on_damage = partial(node.on_damage, local)
        self.planner = LeasePlanner(
            context, self.supply, hold, on_damage, self.reserves, node.fetches, self.gate
        )
        self.registered_pulls = RegisteredPulls(
            context, self.sessions, self.session_updates, self.closings, self.supply, self.settle
        )
        self._process_new_rows(sorted((*queue.leases, *queue.dead_letters)))

    @property
    def is_idle(self) -> bool:
        """Whether the queue needs no immediate update, even when a record is appended."""
        rules = self.settings().rules
        return self.is_unused and (rules is None or not rules.is_watched)

    @property
    def is_unused(self) -> bool:
        """Whether there is no consumer, and no call awaits a result."""
        return not (
            self.consumers
            or self.supply.watchers
            or self.scheduler.targeting.pool.has_callers
            or self.scheduler.targeting.is_searching
            or self.queue.sessions
            or self.settlements.has_callers
            or self.closings.callers
            or self.dead_letters.waiters
        )

    @property
    def has_backlog(self) -> bool:
        return self.queue.backlog_records(self.local.store.machine.stable_offset) > 0

    # --- requests --------------------------------------------------------------------------------

    def report_presence(self, consumer: AttachedConsumer, presence: SessionPresence) -> bool:
        """Sets the consumers of a shared session. Returns False if exclusive use forbids them."""
        if presence.consumers and self.lifetime.abandon_if_due():
            self.sessions.reject(consumer, abandoned())
        if consumer.detached is not None:
            return True  # Its node learns the reason from the detachment.
        return self.admission.admit_presence(consumer, presence)

    async def record_pull(self) -> None:
        """Counts a pull as a use of the queue. Raises the errors of a proposal."""
        self.lifetime.count_pull()
        self.local.pulls.add(self.queue.subscription_id)
        if self.idle_mark.is_set:
            await self.idle_mark.record_use()

    def settle(self, request: pb.SettleRequest) -> asyncio.Future[bytes]:
        """Queues settlements for the next update. The future has their outcomes once they are
        durable."""
        if request.returned:
            self.reserves.make_way_for(request.returned)
        self.wake()
        return self.settlements.add(request, None)

    def acknowledge(
        self, request: pb.SettleRequest, consumer: AttachedConsumer, terms: AckTerms
    ) -> asyncio.Future[bytes]:
        """Works like `settle` for the acknowledgements of an attached consumer.

        They may renew its credit. That credit is spent at once on the consumer's *reserve*, the
        records that were leased for it in advance, or else on new leases in the same update. The
        update is delayed for as long as the consumer is not expected to wait for it. The
        requests of a shared session may also requeue or reject records, and are then not delayed.
        """
        renews_credit, may_defer = terms
        if not may_defer and (request.returned or request.given_up):
            self.wake()
            return self.settlements.add(request, consumer if renews_credit else None)
        may_have_reserve = renews_credit and not consumer.is_shared
        if may_have_reserve and self.reserves.acknowledged(consumer, request.settled):
            if not self.reserves.linger(consumer):
                self.settlements.acks.add(consumer.number)
            return self.settlements.add(request, None)
        outcomes = self.settlements.add(request, consumer if renews_credit else None)
        is_caught_up = self.scheduler.is_caught_up
        if is_caught_up and may_defer and self._can_spare_credit(consumer, renews_credit):
            self.defer(outcomes)
        elif not renews_credit or (is_caught_up and not may_defer):
            self.wake()
        else:
            self.settlements.acks.add(consumer.number)
        return outcomes

    def _can_spare_credit(self, consumer: AttachedConsumer, renews_credit: bool) -> bool:
        """Returns whether deferring an acknowledgement cannot delay a delivery.

        The deferred update renews the credit before this partition's next Append, but not before
        that of another partition.
        """
        if self.scheduler.backlog.oversized:
            return False
        return (renews_credit and is_only_partition(self.local.store)) or consumer.records_left > 0

    def flush_acks(self) -> None:
        """Treats deferred acknowledgements like those for which a caller waits."""
        if self.settlements.has_callers:
            self.wake()

    def kick(self, session_id: str, message: str) -> asyncio.Future[bool]:
        """Closes a session for an operator, and sends the message to its consumer."""
        self.sessions.dismiss(session_id, message)
        return self.closings.close(session_id)

    def dismiss_all(self) -> None:
        """Tells the consumers that the queue has been deleted, although its remnant stays."""
        for consumer in list(self.consumers):
            self.sessions.reject(consumer, abandoned())

    def close_interrupted(self, below: int) -> None:
        """Closes the sessions that were open when the topic became read-only. Their consumers have
        neither failed nor left, so no attempt counts and an auto-delete queue stays."""
        queue = self.queue
        numbers = [number for number in queue.sessions if number < below]
        leases = [lease_id for number in numbers for lease_id in queue.leases_of[number]]
        if leases:
            outcomes = self.settle(release_request(leases, is_interrupted=True))
            outcomes.add_done_callback(asyncio.Future.exception)  # Nobody awaits a failure.
        self.closings.close_all(numbers)
        if queue.next_session == below:
            self.consumers.presence.forget_past_consumers()

    def admit(self, append: Append, *, index: int) -> Overflow | bool:
        """Applies the length limit to an Append that is to be proposed at `index`. Returns True if
        it fits, False if it must wait, or else the reason for refusing it."""
        settings = self.settings()
        if settings.rules is None or not settings.rules.rejects_overflow:
            return True
        self.sync_from_state()
        return self.planner.admit(append, settings, index=index)

    def grant_appended(self, append: Append, *, index: int) -> list[int]:
        """Returns this queue's part of `Append.grants` for the entry at `index`. The records that
        consumers leave go to registered pulls, in an update that follows the Append at once."""
        grants = self.planner.grant_appended(append, index=index)
        if self.registered_pulls and self.planner.expects_supply(append):
            granted_records = sum(grants[4::5])  # The last of a grant's five numbers is its count.
            left = append.record_count - granted_records
            self.registered_pulls.serve(left - self.consumers.selector.credit_up_to(left))
        return grants

    async def refresh(self) -> None:
        """Returns when new records are classified, and due times and deadlines are processed."""
        self.scheduler.classify_all()
        while not self.has_ended:
            self.wake()
            await self.supply.next_update()
            if not (self.supply.current.is_partial or self.lease_expiry.is_expiring):
                return

    async def catch_up(self) -> None:
        """Returns when expired and excess records are removed, or after a few updates under
        load."""
        for _ in range(_CATCH_UP_UPDATES_MAX):
            if self.has_ended:
                return
            self.wake()
            await self.supply.next_update()
            if not (self.supply.current.is_partial or self.scheduler.plan.removes_records):
                return

    # --- changes of the state machine, and time --------------------------------------------------

    def sync_from_state(self) -> None:
        """Processes what has been applied since the last call."""
        row_ids: Sequence[int] = ()
        if (next_id := self.queue.ids.next) != self._synced_below:
            row_ids = self.reserves.collect(range(self._synced_below, next_id))
            self._synced_below = next_id
        self.consumers.sync_from_state(self.reader.store.machine.applied_index)
        if row_ids:
            self._process_new_rows(row_ids)

    def _process_new_rows(self, row_ids: Iterable[int]) -> None:
        """Sends the new leases among these rows, and has the new dead letters moved."""
        queue = self.queue
        applied_index = self.reader.store.machine.applied_index
        for row_id in row_ids:
            if (lease := queue.leases.get(row_id)) is not None:
                if lease.expires_at_ms:
                    self.lease_expiry.watch(row_id)
                self.consumers.give(row_id, lease.session, applied_index)
            elif row_id in queue.dead_letters:
                self.settlements.reclaims.note_dead_letters(queue.dead_letters[row_id])
                self.node.on_dead_letters(self)

    def changed(self) -> None:
        """Catches up after a command that has changed the queue outside an update, such as a seek.
        It may have ended sessions and taken records from consumers."""
        self.scheduler.reoffer_oversized()
        self.reserves.give_back_all()
        self.sync_from_state()
        self.closings.start_timeouts()
        self.admission.keep_exclusive_use()
        self.sessions.report_held_records(self.consumers.session_ids())
        self.wake()

    def transaction_changed(self, session_id: str) -> None:
        """Catches up after a transaction has taken records from this session, or has ended."""
        self.sync_from_state()
        self.sessions.report_held_records([session_id])
        if not self._only_awaits_credit():
            self.wake()

    def _only_awaits_credit(self) -> bool:
        """Returns whether an update after a transaction would be wasted. One is needed for records
        that it has returned, and for consumers that wait for something other than credit."""
        if self.queue.waiting or self.queue.dead_letters or self.reserves.exist:
            return False
        if not self.consumers or self.consumers.active_session_id:
            return False
        return self.planner.awaits_credit

    def purged(self, spared_below: int) -> None:
        """Catches up after a purge. It has spared the leases with ids below `spared_below`, whose
        records are removed later if they are returned undelivered."""
        self.settlements.note_purge(spared_below)
        self.changed()

    def pass_time(self, elapsed_ms: int) -> bool:
        """Handles a tick. Returns whether the queue needs another even if nothing changes."""
        self.closings.start_timeouts()
        self.admission.wake_standbys()
        self.activity.observe()
        return self.planner.advance(elapsed_ms) and not self.is_unused

    @property
    def may_have_due_times(self) -> bool:
        """False if nothing can become due, which is much cheaper to tell than `next_due_ms`."""
        has_records = self.queue.waiting or self.scheduler.requeue_grace.records
        return bool(has_records or self.gate.opens_at_ms) or self.lease_expiry.next_ms is not None

    def next_due_ms(self, now: Stamp) -> int | None:
        """Returns the time until a record is due or expires, a lease ends, or the gate opens."""
        times = []
        if self.gate.opens_at_ms:
            times.append(self.gate.opens_at_ms - now.wall_time_ms)
        if (due_at_ms := self.scheduler.backlog.next_at_ms) is not None:
            times.append(due_at_ms - now.wall_time_ms)
        if self.scheduler.requeue_grace.records:
            times.append(self.scheduler.requeue_grace.ends_at_ms - now.wall_time_ms)
        if (end_ms := self.lease_expiry.next_ms) is not None:
            times.append(end_ms - now.log_time_ms)
        return min(times, default=None)

    # --- updates ---------------------------------------------------------------------------------

    def build_update(self, now: Stamp, *, index: int, has_only_acks: bool) -> QueueUpdate | None:
        """Returns the update for the entry at `index`, or None if there is nothing to record.

        The caller must call `update_ended` or `update_failed` before it asks for another.
        `has_only_acks` means that nothing but acknowledgements has requested the update.
        """
        settings = self.settings()
        update = QueueUpdate(self.queue.number, settings.failed_attempts_max)
        if has_only_acks and self._needs_no_plan(settings):
            self._update_scope = UpdateScope.ACKS
            self._add_acks(update, now, settings, index)
            return update
        self._update_scope = UpdateScope.ALL
        self._add_all_parts(update, now, settings, index)
        empty_update = QueueUpdate(self.queue.number, settings.failed_attempts_max)
        if update != empty_update:
            return update
        self.settlements.update_ended(b"")
        self.reserves.update_ended(is_applied=True)
        return None

    def _add_all_parts(
        self, update: QueueUpdate, now: Stamp, settings: QueueSettings, index: int
    ) -> None:
        """Fills an update with settlements, expiries, new leases, sessions and dead letters."""
        releases = self.reserves.begin_update(self.closings.pending)
        releases = self.closings.with_unreceived(releases)
        batch = self.settlements.begin_update(now, settings, releases)
        # A reserve may have arrived since these acknowledgements did.
        batch.renewals = [ack for ack in batch.renewals if not self.reserves.renew(*ack)]
        self.lease_expiry.add_to(update, now, batch)
        requeues = bool(batch.requeues or update.expired or self.closings.pending)
        self.planner.add_to(update, now, settings, batch, index=index, requeues=requeues)
        if self.scheduler.targeting.is_searching:
            # Searching in every iteration of the event loop would delay all other requests.
            self.wake_later()
        update.opened = self.sessions.begin_openings()
        self.session_updates.add_to(update, batch.leases(), update.expired)
        self.settlements.add_to(update, settings, batch, may_fail=requeues or bool(batch.given_up))
        self.dead_letters.add_to(update, settings)

    def _needs_no_plan(self, settings: QueueSettings) -> bool:
        """Returns whether acknowledgements cannot let the scheduler lease anything."""
        if settings.accept_late_acks or settings.ordered_by_key or self.reserves.exist:
            return False
        return self.scheduler.is_caught_up and self.settlements.has_callers

    def _add_acks(
        self, update: QueueUpdate, now: Stamp, settings: QueueSettings, index: int
    ) -> None:
        """Fills an update that only acknowledges, and renews credit for the next Append."""
        batch = self.settlements.begin_update(now, settings, None)
        self.consumers.selector.begin(index)
        renewed_records = self.consumers.renew_credit(index, batch.renewals)
        # A consumer whose credit is renewed follows the entry by itself. Others must be told.
        counts = batch.settled[2::3]  # 0 stands for a whole lease.
        if 0 in counts or renewed_records < sum(counts):
            self.session_updates.note_acknowledged(batch.settled[::3])
        update.settled = tuple(batch.settled)

    def update_ended(self, outcomes: bytes) -> UpdateScope:
        """Completes the update, which this replica has applied, and returns its scope."""
        self.settlements.update_ended(outcomes)
        if self._update_scope is UpdateScope.ACKS:
            self._report_to_sessions()
            return UpdateScope.ACKS
        self.lease_expiry.update_ended()
        self.dead_letters.update_ended()
        self.scheduler.update_ended()
        self.sync_from_state()
        self.reserves.update_ended(is_applied=True)
        self._report_to_sessions()
        granted_records = self.consumers.selector.granted_records
        if granted_records > self._counted_records:
            self.count_delivered(granted_records - self._counted_records)
            self._counted_records = granted_records
        return UpdateScope.ALL

    def _report_to_sessions(self) -> None:
        """Tells consumers and waiting callers what the applied update did to their sessions."""
        self.sync_from_state()  # New leases must be sent before `finish_openings` binds anybody.
        session_ids = self.session_updates.take_sessions_that_lost_records()
        if self.closings.pending:
            self.closings.confirm_closed()
        self.admission.wake_standbys()
        self.admission.confirm_recorded_presences()
        self.sessions.report_held_records(session_ids)
        if self.consumers.unbound:
            self.sessions.finish_openings()

    def count_delivered(self, records: int) -> None:
        """Adds a delivery to the node's load."""
        if self.consumers:
            ready = self.scheduler.supply.records
        else:  # Without an attached consumer, the scheduler does not count new records.
            backlog = self.queue.backlog_records(self.local.store.machine.stable_offset)
            ready = backlog - self.queue.waiting.records + self.scheduler.backlog.ready.records
        # A rate limit says nothing about how fast the node can deliver.
        is_limited = self.gate.is_active and self.gate.is_throttling
        self.node.load.delivered(self, records, has_backlog=ready > 0 and not is_limited)

    def update_failed(self, index: int) -> None:
        """Discards an update that was not proposed at `index`. The next update repeats its work."""
        self.consumers.selector.begin(index)
        self.settlements.update_failed()
        self.reserves.update_ended(is_applied=False)
        self.scheduler.update_ended()
        if not self.consumers:  # The queue may become idle before the next tick.
            self.activity.observe()

    def end(self, error: Exception, refusal: RequestRefused) -> None:
        """Fails pending and future calls with `error`, and detaches consumers with `refusal`."""
        if not self.has_ended:
            self.scheduler.backlog.classifier.close()
        self.has_ended = True
        self.settlements.end(error)
        self.closings.end(error)
        self.dead_letters.end()
        self.reserves.end()
        self.gate.end()
        self.registered_pulls.end(partial(self.settlements.add, renews=None))
        self.supply.end(refusal)
        for consumer in self.consumers:
            self.consumers.remove(consumer)
            consumer.end_delivery(refusal)

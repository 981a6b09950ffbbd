"""Offers the credit of a queue's consumers to its scheduler, and reports the remaining supply.

The scheduler only computes a plan. This module copies it into the QueueUpdate, and acts on what the
plan asks for: it fetches offloaded records, starts repairs, recalls what is leased ahead, and
requests further updates. settle_calls.py describes the flat columns of a SettlementBatch.

*Credit* is how many records a consumer may still be leased, and *supply* is the records that wait
only for credit. A *hold* stops an added partition until the older ones are consumed. A *miss* is a
read of offloaded records that are not cached. A *suspect* may have crashed a consumer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

from cluster.interfaces import CorruptEntry, CorruptRow, StorageError
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import SLOW_RETRY_S, Timer
from node.base.background.weak import ignore, weakly
from node.base.records.groups import GROUPED
from node.base.records.ingest import FEATURES
from node.base.rpc.errors import refused_of
from node.delivery.queue.leader.context import LeaderPart, QueueContext
from node.delivery.queue.leader.gate import DeliveryGate
from node.delivery.queue.leader.reserves import LeaseReserves
from node.delivery.queue.leader.settle_calls import SettlementBatch
from node.delivery.queue.leader.supply import PRIORITY_WAIT_MS, SupplyReporter
from node.delivery.queue.scheduling.consumers import ConsumerSelector, Supply
from node.delivery.queue.scheduling.lease_ahead import TICK_S
from node.delivery.queue.scheduling.lookahead import examines_records
from node.delivery.queue.scheduling.plan import UpdatePlan
from node.delivery.queue.scheduling.requeues import Requeues
from node.log.partition_growth.order import QueueHold
from node.log.produce.overflow import Overflow
from node.partition.commands import ADDRESSED, Append, Stamp
from node.partition.queues.update import DUE, QueueUpdate
from node.store.metadata.holding_queues import HOLDING_EXCHANGE
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.fetching import Fetcher
from node.store.tiering.errors import NotCached

# The reasons of dead letters that outlived their TTL, and that exceeded the queue's length.
EXPIRED = "expired"
MAXLEN = "maxlen"

_NOT_FOR_ANY_PULL = FEATURES["delay"] | ADDRESSED | GROUPED

_KEPT_S = 0.25  # Fetched records are kept this long, for the update that follows.


class LeasePlanner(LeaderPart):
    """Runs the scheduler for updates and Appends, and decides when another run is needed.

    Every run begins an entry in the consumer table, which discards the grants of a rejected entry
    with the same index. Every update ends with a supply report.
    """

    def __init__(
        self,
        context: QueueContext,
        supply: SupplyReporter,
        hold: QueueHold | None,
        on_damage: Callable[[StorageError], None],
        reserves: LeaseReserves,
        fetches: KeyedTasks,
        gate: DeliveryGate,
    ) -> None:
        super().__init__(context)
        self._gate = gate
        self._supply = supply
        self._hold = hold
        self._on_damage = on_damage
        self._reserves = reserves
        # Leasing waits for the `_needed` offloaded records, and goes on without `_wanted` ones.
        self._needed = StoreWait(fetches, self._wake, weakly(self._report_failure))
        self._wanted = StoreWait(fetches, self._wake)
        self._recall_at = 0.0  # the earliest loop time of the next recall from shared sessions
        self._update_settings = context.settings()
        # The end offset and the withdrawals at the latest update, unless it could requeue records.
        self._planned_at: tuple[int, int] | None = None

    @property
    def awaits_credit(self) -> bool:
        """Whether an update would be wasted: no consumer has credit, and since the supply was
        reported records have only been leased, acknowledged and given up."""
        return (
            self._planned_at == (self._store.machine.stable_offset, self._queue.withdrawals)
            and self._supply.current.records > 0
            and not self._consumers.selector
            and not self._scheduler.targeting.needs_updates
        )

    @property
    def has_records(self) -> bool:
        """Whether some records may be leased now. Others may be waiting behind them."""
        if self._gate.is_active:
            self._gate.refresh()
            if self._gate.is_closed:
                return False
        return not self.update_hold() and self._scheduler.has_records

    def update_hold(self) -> bool:
        """Returns whether an ordered queue must first finish the topic's older partitions."""
        if self._hold is None:
            return False
        settings = self._settings()
        has_groups = settings.message_groups or self._scheduler.groups.are_seen
        holds_groups = has_groups and self._hold.poll()
        is_ordered = settings.ordered_by_key or settings.single_active_consumer
        self._scheduler.hold(groups=holds_groups, records=is_ordered and self._hold.poll())
        return self._scheduler.capacity.is_held

    async def refresh_hold(self) -> None:
        """Ends a hold that is no longer due, for a caller that does not wait for records."""
        if self._hold is not None and (self.update_hold() or self._scheduler.groups.are_held):
            await self._hold.refresh()

    def advance(self, elapsed_ms: int) -> bool:
        """Requests an update for isolation, moves, changed settings or a stalled consumer priority.
        Returns whether records wait for something that no event announces."""
        is_held = self.update_hold() or self._scheduler.groups.are_held
        is_waiting = self._isolation.is_active or self._scheduler.targeting.moves.sessions
        if is_waiting or self._settings() != self._update_settings:
            self._wake()
        selector = self._consumers.selector
        awaits_priority = selector.priority_min > 0 and self.has_records
        stalled_ms = self._supply.measure_stall(elapsed_ms, is_holding_back=awaits_priority)
        if stalled_ms >= PRIORITY_WAIT_MS:
            selector.lower_priority_min()
            self._wake()
        return is_held or awaits_priority

    def admit(self, append: Append, settings: QueueSettings, *, index: int) -> Overflow | bool:
        """Decides on an Append for a queue that rejects overflow. False means not yet."""
        selector = self._consumers.begin_entry(index, single_active=settings.single_active_consumer)
        if self._gate.is_active and (self._gate.is_paused or self._gate.is_throttling):
            selector = ConsumerSelector()  # Credit makes no room, since it cannot be used.
        try:
            verdict = self._scheduler.admit(selector, append, settings, index=index)
        except NotCached as miss:
            self._wanted.start(miss)
            return False
        except (CorruptRow, CorruptEntry) as error:
            self._on_damage(error)
            return False
        self._fetch_wanted()
        if verdict is False:
            self._wake()
        return verdict

    def grant_appended(self, append: Append, *, index: int) -> list[int]:
        """Returns this queue's part of `Append.grants` for the entry at `index`."""
        # An update can lease ahead to a pull only if the scheduler knows all Appends in flight.
        if not (self._consumers or self._supply.watchers):
            return []
        if self._hold is not None:
            self.update_hold()
        settings = self._settings()
        selector = self._consumers.begin_entry(index, single_active=settings.single_active_consumer)
        if self._gate.is_active or self._scheduler.capacity.allowance is not None:
            self._consult_gate()
        grants = self._scheduler.grant_appended(selector, append, settings, index=index)
        if self._gate.is_active:
            self._gate.spend(sum(grants[4::5]))  # The count is the last of a grant's five numbers.
        if self._scheduler.recalls.take():
            self._recall_ahead(settings)
        return grants

    def expects_supply(self, append: Append) -> bool:
        """Returns whether a new pull would probably be leased records of a proposed Append, and
        no earlier ones are on offer."""
        settings = self._settings()
        consumers = self._consumers
        if append.features & _NOT_FOR_ANY_PULL or append.transaction:
            return False
        return (
            not self._supply.current.records
            and not (consumers.active_session_id or consumers.selector.priority_min)
            and not (examines_records(settings) or self._tracks_sessions(settings))
            and self._scheduler.plan.capacity > 0
        )

    def _recall_ahead(self, settings: QueueSettings) -> None:
        """Takes back what is leased ahead. Shared sessions keep it unless the queue promises strict
        priorities or a length, and need more than a tick to begin again."""
        self._reserves.give_back_all()
        rules = settings.rules
        now = asyncio.get_running_loop().time()
        is_strict = rules and (rules.priority_max or rules.has_length_limit)
        if is_strict and now >= self._recall_at:
            self._recall_at = now + TICK_S / 2
            for consumer in self._consumers.shared:
                consumer.recall_ahead()

    def add_to(
        self,
        update: QueueUpdate,
        now: Stamp,
        settings: QueueSettings,
        batch: SettlementBatch,
        *,
        index: int,
        requeues: bool,
    ) -> None:
        """Adds leases, classifications and removals. `requeues` means that the update may return
        records to the queue."""
        self._update_settings = settings
        if self._gate.is_active or self._scheduler.capacity.allowance is not None:
            self._consult_gate()
        reserves = self._reserves.to_fill()
        self.update_hold()
        selector = self._consumers.begin_entry(index, single_active=settings.single_active_consumer)
        self._consumers.renew_credit(index, batch.renewals)
        returning: Sequence[int] = ()
        if requeues and self._scheduler.groups.are_seen:
            returning = (*batch.returned[::5], *batch.extended[::2], *update.expired)  # lease ids
        if self._scheduler.requeue_grace.records:
            self._scheduler.requeue_grace.expire(now.wall_time_ms)
        renewals = batch.requeue_renewals
        with self._new_pulls(settings):
            plan = self._scheduler.schedule(
                selector,
                now.wall_time_ms,
                settings,
                index=index,
                settled=batch.settled,
                late_acks=batch.late_acks,
                reserves=reserves,
                returning=returning,
                is_reclaiming=any(reclaim.row_id for reclaim in batch.reclaimed),
                requeues=Requeues(batch.returned, renewals) if renewals else None,
            )
        plan.leased_rows.update((one.row_id, None) for one in batch.reclaimed if one.row_id)
        if batch.returned and not plan.leases_requeued:
            self._spare_requeued(batch, settings, now)
        if self._gate.is_active:
            self._settle_with_gate(plan)
        if plan.damage is not None:
            self._on_damage(plan.damage)
        if plan.miss is None:
            self._needed.forget_failure()
        else:
            self._needed.start(plan.miss)
        self._fetch_wanted()
        if plan.outcome.needs_update:
            self._wake()
        if self._scheduler.recalls.take():
            self._recall_ahead(settings)
        self._report_supply()
        position = self._store.machine.stable_offset, self._queue.withdrawals
        self._planned_at = None if requeues else position
        _copy_plan(plan, update, settings)

    def _consult_gate(self) -> None:
        """Tells the scheduler how much the next entry may lease."""
        if self._scheduler.capacity.allowance is None:
            self._reserves.give_back_all()  # The pause or the limit is new.
        self._scheduler.capacity.allowance = self._gate.allowance()
        self._scheduler.capacity.is_closed = self._gate.is_closed

    def _settle_with_gate(self, plan: UpdatePlan) -> None:
        """Spends the tokens of a plan, and asks for more or returns the rest."""
        gate = self._gate
        leased = self._consumers.selector.granted_records - plan.granted_before
        gate.spend(leased)
        if plan.lacks_allowance:
            gate.request(self._demand())
        elif not plan.outcome.needs_update:
            gate.return_unused()
        if leased and gate.is_throttling:
            self._supply.repeat_report()

    def _demand(self) -> int:
        """Estimates how many more records the present credit could be leased."""
        scheduler = self._scheduler
        supply = scheduler.supply.records + scheduler.ready_suspects
        demand = self._consumers.selector.credit_up_to(supply)
        if scheduler.targeting.is_in_use:
            demand += sum(one.records_left for one in self._consumers if one.rotation.has_offer)
        return demand

    def _spare_requeued(self, batch: SettlementBatch, settings: QueueSettings, now: Stamp) -> None:
        """Gives requeued records time to be leased again before a full queue evicts them."""
        drops_head = settings.rules is not None and settings.rules.drops_head
        if drops_head and settings.is_quorum and self._consumers.presence.has_consumers:
            records = sum(batch.returned[2::5])  # the counts of the column
            self._scheduler.requeue_grace.add(records, now.wall_time_ms)

    def _fetch_wanted(self) -> None:
        if (miss := self._scheduler.fetch.take()) is not None:
            self._wanted.start(miss)

    def _new_pulls(self, settings: QueueSettings) -> AbstractContextManager[None]:
        """Returns a context in which the update may lease to the pulls whose sessions it opens. It
        may not if a policy that tracks sessions must see them open first."""
        if not self._consumers.unbound or self._tracks_sessions(settings):
            return nullcontext()
        return self._consumers.serving_new_pulls()

    def _tracks_sessions(self, settings: QueueSettings) -> bool:
        """Returns whether the choice of records depends on which sessions are open."""
        scheduler = self._scheduler
        return bool(
            settings.single_active_consumer
            or settings.message_groups
            or scheduler.groups.are_seen
            or scheduler.targeting.is_in_use
            or scheduler.backlog.suspects
            or self._isolation.is_active
        )

    def _report_supply(self) -> None:
        supply = self._scheduler.supply
        suspects = self._scheduler.ready_suspects
        if suspects and not supply.records and not self._consumers.has_pooled:
            supply = supply._replace(records=suspects)  # wakes long polls
        if self._gate.is_active:
            supply = supply._replace(records=min(supply.records, self._gate.supply_max))
        awaits_store = self._scheduler.plan.miss is not None
        if self._needed.failure is not None:
            supply = Supply()
            suspects = 0
            awaits_store = False
        self._supply.update(supply, suspects, awaits_store=awaits_store)
        has_supply = supply.records > 0 or supply.is_partial
        self._consumers.notify_backlog(
            has_supply, self._scheduler.has_oversized_for, has_suspects=suspects > 0
        )

    def report_damage(self) -> None:
        """Detaches the consumers with the error that stopped the latest update, for when no replica
        can repair it. They thus learn why they receive nothing, and attach again."""
        if (damage := self._scheduler.plan.damage) is not None:
            for consumer in self._consumers:
                consumer.end_delivery(refused_of(damage))

    def _report_failure(self, failure: NotCached) -> None:
        """Works like `report_damage`, but lets consumers first receive what they were leased."""
        if self._scheduler.plan.miss is not None:
            for consumer in self._consumers:
                if not (consumer.unsent or consumer.is_in_flight):
                    consumer.end_delivery(refused_of(failure))
        self._wake()

    def check_store(self) -> None:
        """Raises RequestRefused if the remote store has failed to supply the next records."""
        if self._needed.failure is not None:
            raise refused_of(self._needed.failure)


def _copy_plan(plan: UpdatePlan, update: QueueUpdate, settings: QueueSettings) -> None:
    update.granted = plan.granted
    update.selected = plan.selected
    update.ahead = plan.ahead
    update.grant_terms = plan.grant_terms
    update.sorted = tuple(plan.sorted)
    update.dropped = plan.dropped
    update.dropped_parts = plan.dropped_parts
    update.evicted = plan.evicted
    update.dropped_reason = EXPIRED if plan.dropped and settings.gives_up_expired else ""
    update.evicted_reason = _eviction_reason(settings) if plan.evicted else ""


def _eviction_reason(settings: QueueSettings) -> str:
    if settings.rules is not None and settings.rules.dead_letter_exchange == HOLDING_EXCHANGE:
        return DUE
    return MAXLEN if settings.keeps_dead_letters else ""


@dataclass(slots=True, eq=False)
class StoreWait:
    """Runs one fetch at a time, and requests an update after it.

    `failure` is the miss that the latest fetch could not serve. It is cleared by a successful
    fetch, and by the owner once an update no longer needs one.
    """

    tasks: KeyedTasks
    wake: Callable[[], None]
    on_failure: Callable[[NotCached], None] = ignore
    failure: NotCached | None = None
    _fetcher: Fetcher | None = None
    _timer: Timer = field(default_factory=Timer)

    def start(self, miss: NotCached) -> None:
        self.tasks.start(self, self._fetch, miss)

    def forget_failure(self) -> None:
        self.failure = None

    async def _fetch(self, miss: NotCached) -> None:
        self._timer.cancel()
        fetcher = self._fetcher = self._fetcher or Fetcher()
        try:
            await fetcher.fetch(miss)
            self.failure = None
        except NotCached as failure:
            self.failure = failure
            self.on_failure(failure)
            await asyncio.sleep(SLOW_RETRY_S)
        self._timer.start(_KEPT_S, fetcher.release)
        self.wake()

"""Fills the plan of one update, in three phases.

1. The backlog reads the rows that have changed. Some work on rows takes an update of its own.
2. If there was none, the steps of update_steps.py lease and classify records. A batch that is in
   remote storage or damaged interrupts them, and the plan keeps what they have done so far.
3. The leases are copied into the plan, and the policies learn what they have leased.

Within the phases, only these orders matter. The records of late acknowledgements are withheld
before selectors search or anything is leased. `targeting.end_update` needs the plan's capacity,
which `_end_leasing` sets. Once leasing has begun, `_end_leasing` runs on every path.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.work.budget import TURN_BYTES
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.batch_sizes import BatchSizes
from node.delivery.queue.scheduling.capacity import LEASES_PER_TURN, LeaseCapacity
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.context import UpdateContext
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.lease_ahead import AheadRecalls
from node.delivery.queue.scheduling.lease_builder import PendingAppends
from node.delivery.queue.scheduling.length_enforcement import LengthEnforcer
from node.delivery.queue.scheduling.plan import BackgroundFetch, UpdatePlan
from node.delivery.queue.scheduling.promised import PromisedRecords
from node.delivery.queue.scheduling.requeues import Requeues
from node.delivery.queue.scheduling.reserve import Reserve
from node.delivery.queue.scheduling.room import QueueRoom
from node.delivery.queue.scheduling.timed_rows import continue_expiry, review_ttl
from node.delivery.queue.scheduling.update_steps import UpdateSteps
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.targeting import Targeting
from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.tiering.errors import NotCached


@dataclass(frozen=True, slots=True)
class SchedulerParts:
    """The state of a queue's scheduler that outlasts an update."""

    queue: Queue
    reader: BatchReader
    sizes: BatchSizes
    fetch: BackgroundFetch
    # What can be leased:
    backlog: BacklogIndex
    room: QueueRoom
    pending: PendingAppends
    # Who may get it:
    groups: GroupKeys
    targeting: Targeting
    isolation: SuspectIsolation
    # How much:
    capacity: LeaseCapacity
    promised: PromisedRecords
    length: LengthEnforcer
    recalls: AheadRecalls
    steps: UpdateSteps


class UpdatePlanning:
    """Lives for one update. `LeaseScheduler.schedule` describes the arguments."""

    __slots__ = ("_consumers", "_index", "_now_ms", "_parts", "_settings", "_settled", "plan")

    def __init__(
        self,
        parts: SchedulerParts,
        consumers: ConsumerSelector,
        now_ms: int,
        settings: QueueSettings,
        index: int,
        settled: Sequence[int],
        late_acks: Mapping[int, int],
    ) -> None:
        self._parts = parts
        self._consumers = consumers
        self._now_ms = now_ms
        self._settings = settings
        self._index = index
        self._settled = settled
        self.plan = UpdatePlan(late_acks=late_acks, leased_rows=dict.fromkeys(late_acks))
        parts.targeting.begin_update()
        parts.pending.prune(parts.reader.store.machine.applied_index, index)
        parts.pending.is_caught_up = False
        parts.backlog.oversized.offer(consumers)
        self.plan.granted_before = consumers.granted_records
        if parts.promised.count:
            parts.promised.limit_to_credit(consumers)

    def run(
        self,
        is_reclaiming: bool,
        classifies_all: bool,
        returning: Iterable[int],
        reserves: deque[tuple[Reserve, AttachedConsumer]],
        requeues: Requeues | None,
    ) -> bool:
        """Fills the plan. Returns False if it stays empty, because a redrive holds the queue."""
        parts = self._parts
        plan = self.plan
        backlog = parts.backlog
        leasing: UpdateContext | None = None  # is set when phase 2 begins
        try:
            can_promote = parts.room.can_promote()
            is_synced = backlog.sync_from_state(
                self._now_ms, self._settled, can_promote=can_promote, returning=returning
            )
            redrives = parts.reader.store.machine.redrives
            if redrives.departing and redrives.holds(parts.queue.subscription_id):
                return False
            if self._prepare_rows(is_current=is_synced and not is_reclaiming):
                leasing = self._begin_leasing(classifies_all)
                parts.steps.run(leasing, reserves, requeues)
            needs_group_index = parts.groups.are_seen and backlog.groups is None
            if plan.sorted or backlog.has_work or is_reclaiming or needs_group_index:
                plan.mark_partial()
            if parts.queue.waiting:
                continue_expiry(backlog.expiry, plan, parts.fetch)
        except NotCached as miss:
            plan.stop_at_miss(miss)
            if miss.is_store_down and leasing is not None:
                parts.length.enforce_without_store(leasing)
        except (CorruptRow, CorruptEntry) as error:
            plan.stop_at_damage(error)
        if leasing is not None:
            self._end_leasing(leasing)
        if parts.targeting.is_in_use:
            has_capacity = plan.damage is None and (leasing is None or plan.capacity > 0)
            parts.targeting.end_update(
                is_partial=plan.outcome.is_partial, has_capacity=has_capacity
            )
        return True

    def _prepare_rows(self, *, is_current: bool) -> bool:
        """Does the work on rows that takes an update of its own. Returns whether there was none,
        and the policies have seen all rows, so that this update may lease."""
        parts = self._parts
        backlog = parts.backlog
        if backlog.suspects and parts.targeting.is_selecting:
            parts.isolation.waive()  # The isolated consumers might not select them.
            self.plan.mark_partial()
            return False
        if not is_current:
            return False
        if backlog.ttl_review and not backlog.is_indexing_keys:
            return not review_ttl(backlog.ttl_review, self.plan, self._now_ms)
        return True

    def _begin_leasing(self, classifies_all: bool) -> UpdateContext:
        """Withholds the records of late acknowledgements, runs the selectors' scans, and returns
        what the steps share."""
        parts = self._parts
        consumers = self._consumers
        settings = self._settings
        for row_id, bits in self.plan.late_acks.items():
            parts.backlog.withhold(row_id, bits)
        due_retries = 0 if settings.rules is None else parts.backlog.delay.take_newly_due()
        if due_retries:
            parts.promised.add_arrived(due_retries, consumers)
        if parts.targeting.is_selecting:
            parts.targeting.search()
        queue = parts.queue
        machine = parts.reader.store.machine
        available = machine.stable_offset - queue.cursor + parts.pending.records
        if machine.compacted:
            available -= machine.compacted.count(queue.cursor, machine.stable_offset)
        if parts.targeting.needs_updates:
            available += queue.waiting_records
        else:
            available += parts.backlog.ready.records
        leases = parts.capacity.new_builder(
            consumers, settings, self._index, available, self._settled
        )
        leases.leased_rows = self.plan.leased_rows  # One list serves leases and evictions.
        return UpdateContext(
            queue,
            machine,
            parts.reader,
            parts.groups,
            parts.backlog,
            parts.targeting,
            parts.room,
            settings,
            self._now_ms,
            classifies_all,
            leases,
            self.plan,
        )

    def _end_leasing(self, update: UpdateContext) -> None:
        """Copies the leases into the plan, and charges the work budget for sending them."""
        parts = self._parts
        plan = update.plan
        leases = update.leases
        plan.granted = tuple(leases.granted)
        plan.selected = tuple(leases.selected)
        plan.grant_terms = tuple(leases.grant_terms)
        plan.capacity = 0 if parts.capacity.is_closed else leases.capacity + leases.withheld
        plan.lacks_allowance = leases.withheld > 0 and leases.capacity <= 0
        parts.recalls.leased(leases.priority_min)
        if parts.promised.count:
            parts.promised.remove_leased(leases.consumers.granted_records - plan.granted_before)
        if plan.sorted and update.settings.rules is not None:
            parts.promised.add_promoted(plan.sorted)
        share = leases.count / LEASES_PER_TURN + parts.sizes.read_bytes / TURN_BYTES
        parts.reader.budget.spend_ahead(share)

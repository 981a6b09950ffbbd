"""Lists the steps that fill the plan of an update, in their order.

The steps that lease share the consumers' credit and the room in one entry, so an earlier step's
records are delivered first. For example, a consumer has credit for 3 records, a ready row holds 2,
and 10 plain ones are at the cursor. Step 4 leases the row, and step 6 leases one more record.

A new step must respect these rules:

- A step that removes records from the queue comes before those that could lease them.
- A read of an offloaded or damaged batch raises, and skips the remaining steps. The plan is still
  proposed, so it must be valid at each read.
- A step that leaves work for the next update says so in the plan's outcome (plan.py).

*Suspects* may have crashed a consumer, and are leased alone (isolation.py). *Reserves* receive
leases ahead of their consumers' credit (reserve.py).
"""

from __future__ import annotations

from collections.abc import Sequence

from node.delivery.queue.scheduling.capacity import LeaseCapacity
from node.delivery.queue.scheduling.context import UpdateContext
from node.delivery.queue.scheduling.cursor import advance_cursor, reserve_plain
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.lease_ahead import AheadRecalls
from node.delivery.queue.scheduling.lease_builder import PendingAppends
from node.delivery.queue.scheduling.length_enforcement import LengthEnforcer
from node.delivery.queue.scheduling.priorities import PrioritySearch
from node.delivery.queue.scheduling.promised import PromisedRecords
from node.delivery.queue.scheduling.requeues import RequeuedRow, Requeues, rows_at_head
from node.delivery.queue.scheduling.reserve import count_acknowledged
from node.delivery.queue.scheduling.row_leasing import Reserves, lease_ready, reserve_ready
from node.delivery.queue.scheduling.timed_rows import drop_expired, promote_due


class UpdateSteps:
    """Runs the steps for one queue. The state that outlasts an update is in its collaborators."""

    def __init__(
        self,
        isolation: SuspectIsolation,
        capacity: LeaseCapacity,
        priorities: PrioritySearch,
        length: LengthEnforcer,
        promised: PromisedRecords,
        recalls: AheadRecalls,
        pending: PendingAppends,
    ) -> None:
        self._isolation = isolation
        self._capacity = capacity
        self._priorities = priorities
        self._length = length
        self._promised = promised
        self._recalls = recalls
        self._pending = pending

    def run(self, update: UpdateContext, reserves: Reserves, requeues: Requeues | None) -> None:
        queue = update.queue
        backlog = update.backlog
        leases = update.leases
        isolation = self._isolation
        now_ms = update.now_ms

        # 1. Records that this entry requeues, if they are the head of the queue.
        if requeues is not None:
            self._lease_requeued(update, requeues)

        # 2. Expired records.
        if queue.waiting:
            drop_expired(update)

        # 3. Suspects, which may have crashed a consumer, if it is their turn to go first. A single
        # active consumer always expects its predecessor's records before newer ones.
        if self._capacity.is_closed:
            isolation.forget_stall()
        if isolation.begin_update(backlog, now_ms) or update.settings.single_active_consumer:
            isolation.lease(backlog, leases, update.reader, update.groups, now_ms)

        # 4. The length limit and the ready rows, unless more urgent records may be behind them.
        is_scanned = self._priorities.scan(update)
        if self._enforce_order_and_length(update, is_scanned=is_scanned):
            lease_ready(update)
            if reserves and self._may_reserve(update):
                reserve_ready(update, reserves)

        # 5. Delayed records that are due. They join no row that the steps above have changed.
        if backlog.delay.overdue_from is not None:
            promote_due(update)

        # 6. The records at the cursor.
        position = queue.cursor
        if position < update.machine.stable_offset:
            if not is_scanned:
                self._priorities.continue_scan(update)
            position = advance_cursor(update, self._promised)
            has_only_plain = reserves and update.plan.plain_records and not backlog.ready
            if has_only_plain and self._may_reserve(update):
                position = reserve_plain(update, reserves, position)

        # 7. Suspects, for the isolated consumers that are still free.
        isolation.lease(backlog, leases, update.reader, update.groups, now_ms)
        if leases.is_full or update.plan.dropped:
            update.plan.request_update()

        # 8. The records of Appends in flight, unless a transaction or another record is in the way.
        if position == update.machine.next_offset and self._is_drained(update):
            end = update.machine.stable_offset
            update.plan.ahead = self._pending.lease_ahead(leases, queue.cursor, end)

    def _lease_requeued(self, update: UpdateContext, requeues: Requeues) -> None:
        """Leases the requeued records again, with the credit that they free (requeues.py)."""
        if not (rows := self._requeued_rows(update, requeues)):
            return  # Renewed credit would go to later records.
        leases = update.leases
        counted: dict[int, int] = {}
        for consumer, ended in requeues.renewals:
            if records := count_acknowledged(update.queue.leases, consumer.number, ended, counted):
                leases.consumers.renew(consumer, leases.index, records)
        leases.add_available(sum(row.bits.bit_count() for _, row in rows))
        for row_id, row in rows:
            if leases.lease_requeued(update.reader.find(row.base_offset), row_id, row):
                return
        update.plan.leases_requeued = True

    def _requeued_rows(self, update: UpdateContext, requeues: Requeues) -> Sequence[RequeuedRow]:
        """Returns the rows that the entry creates for requeued records, if it may lease them."""
        if update.targeting.is_in_use or update.groups.are_seen or self._isolation.is_active:
            return ()
        records = sum(requeues.returned[2::5])  # the counts of the column
        if update.backlog.suspects or self._length.may_evict_requeued(update, records):
            return ()
        queue = update.queue
        first_row_id = queue.next_id + self._pending.leases
        return rows_at_head(requeues.returned, first_row_id, queue, update.backlog, update.settings)

    def _enforce_order_and_length(self, update: UpdateContext, *, is_scanned: bool) -> bool:
        """Waits for urgent records, and applies the length limit. Returns whether the ready rows
        may be leased."""
        priorities = self._priorities
        if (rules := update.settings.rules) is not None:
            if rules.has_length_limit and self._length.is_full_with_ahead(update, rules):
                self._recalls.request()
            # Most quorum queues never see a priority, and must not wait for a scan of the backlog.
            is_strict = rules.priority_max or (
                update.settings.high_priority_from and update.backlog.lookahead.has_priorities_ahead
            )
            if is_strict and priorities.wait_for_classification(
                update, rules, is_scanned=is_scanned
            ):
                return False
            if not self._length.enforce(update, rules):
                return False
        if not update.leases.is_open:
            return True  # No wait begins without credit, but reserves and selectors may be served.
        return not priorities.wait_for_offloaded(update, is_scanned=is_scanned)

    def _may_reserve(self, update: UpdateContext) -> bool:
        """Returns whether reserves may be filled, because nothing else waits for the records.
        Selections are applied after ranges, so they would get higher ids than the reserves."""
        leases = update.leases
        if leases.consumers or leases.consumers.priority_min or leases.selected:
            return False
        return not (self._isolation.is_active or update.backlog.suspects or update.groups.are_seen)

    def _is_drained(self, update: UpdateContext) -> bool:
        """Returns whether no row must be leased before new records, and their leases have room."""
        backlog = update.backlog
        if backlog.ready or backlog.suspects or update.plan.sorted or backlog.key_order:
            return False
        return not (update.targeting.needs_updates or update.room.is_out_of_rows)

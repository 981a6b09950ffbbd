"""Applies the steps of a QueueUpdate that concern the deadlines of leases: extensions and expiries.

`bits` selects records of a lease: bit i stands for its base offset + i. The outcome SETTLED means
here that an extension has succeeded.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from cluster import features
from node.partition.queues.columns import entries_of
from node.partition.queues.lease_deadlines import overdue, with_deadline
from node.partition.queues.lease_outcomes import (
    outcome_of_ended,
    outcome_of_lost,
    outcome_of_missing,
)
from node.partition.queues.queue import Queue
from node.partition.queues.requeuer import Requeuer
from node.partition.queues.rows import History, Lease, within
from node.partition.queues.update import (
    EXPIRE_NOW,
    LEASE_EXPIRED,
    QueueUpdate,
    SessionOpening,
    SettlementOutcome,
    backoff_ms,
    reclaim_session_id,
)


@dataclass(slots=True)
class DeadlineApplier:
    """Serves one update. Deadlines are in log time, and the due times of retries in wall time."""

    _queue: Queue
    _update: QueueUpdate
    _requeuer: Requeuer
    _log_time_ms: int
    _wall_time_ms: int

    def extend_all(self) -> bytearray:
        """Returns an outcome for each entry of the column `extended`."""
        update = self._update
        ranges: dict[int, list[tuple[int, int]]] = {}
        for entry, first, count in entries_of(update.extended_ranges, width=3):
            ranges.setdefault(entry, []).append((first, count))
        reclaimed_rows = dict(zip(update.reclaimed[::2], update.reclaimed[1::2], strict=True))
        outcomes = bytearray()
        for entry, (lease_id, lease_ms) in enumerate(entries_of(update.extended, width=2)):
            if entry in reclaimed_rows:
                offset, _ = ranges[entry][0]
                outcomes.append(self._reclaim(lease_id, lease_ms, reclaimed_rows[entry], offset))
            else:
                outcomes.append(self._extend(lease_id, lease_ms, ranges.get(entry, ())))
        return outcomes

    def _extend(
        self, lease_id: int, lease_ms: int, ranges: Sequence[tuple[int, int]]
    ) -> SettlementOutcome:
        """Extends the held records within the (first, count) ranges, or all without ranges."""
        lease = self._queue.leases.get(lease_id)
        settled = self._queue.settled
        if ranges and all(settled.holds_range(first, first + count) for first, count in ranges):
            return SettlementOutcome.ALREADY_SETTLED
        if lease is None:
            if ranges:
                return outcome_of_lost(self._queue, lease_id)
            return outcome_of_ended(self._queue, lease_id)
        bits = 0 if ranges else lease.bits
        for first, count in ranges:
            bits |= within(lease, first, count)
        if not bits:
            return outcome_of_missing(lease, ranges)
        if lease_ms == EXPIRE_NOW and self._queue.context.machine_version >= features.LEASE_OPTIONS:
            self._expire(lease_id, lease, bits)
            return SettlementOutcome.SETTLED
        if self._is_too_long(lease.history, lease_ms):
            return SettlementOutcome.LEASE_TOO_LONG
        expires_at_ms = self._log_time_ms + lease_ms if lease_ms else 0
        self._queue.leases.reschedule(lease_id, with_deadline(lease, bits, expires_at_ms))
        return SettlementOutcome.SETTLED

    def _reclaim(self, lease_id: int, lease_ms: int, row_id: int, offset: int) -> SettlementOutcome:
        """Undoes the expiry of a record. Its new lease is found by the name of its session."""
        queue = self._queue
        row = queue.waiting.get(row_id)
        if row is None or not row.history.has_just_expired:
            return SettlementOutcome.LEASE_LOST
        bits = within(row, offset, 1)
        if not bits:
            return SettlementOutcome.LEASE_LOST
        if self._is_too_long(row.history, lease_ms):
            return SettlementOutcome.LEASE_TOO_LONG
        session_id = reclaim_session_id(lease_id)
        session = queue.sessions.numbers.get(session_id)
        if not session:
            session = queue.open_session(SessionOpening(session_id, 0))
        if not session:  # The queue has no room for another.
            return SettlementOutcome.LEASE_LOST
        queue.waiting.remove(row_id, row, bits)
        expires_at_ms = self._log_time_ms + lease_ms
        queue.leases.add(Lease(offset, 1, row.history.reclaimed(), session, expires_at_ms))
        return SettlementOutcome.SETTLED

    def _is_too_long(self, history: History, lease_ms: int) -> bool:
        held_ms = self._wall_time_ms - (history.delivered_at_ms or self._wall_time_ms)
        return 0 < self._update.lease_total_ms_max < held_ms + lease_ms

    def expire_all(self) -> None:
        """Takes back the records that were not settled or extended since the leader checked."""
        held_records = self._queue.sessions.held_records
        held_by_lost = {number: held_records.get(number, 0) for number in self._update.disconnected}
        for lease_id in self._update.expired:
            lease = self._queue.leases.get(lease_id)
            if lease is not None and (bits := overdue(lease, self._log_time_ms)):
                self._expire(lease_id, lease, bits, held_by_lost.get(lease.session, 0))

    def _expire(self, lease_id: int, lease: Lease, bits: int, held_by_lost: int = 0) -> None:
        """Ends the lease of some records. If their consumer is lost, `held_by_lost` is the number
        of records that it held in all, and otherwise 0."""
        if bits != lease.bits:
            lease = replace(lease, expired=lease.expired | bits)
        self._queue.leases.remove(lease_id, lease, bits)
        self._queue.context.counts.expired_leases += 1
        if held_by_lost:
            self._requeuer.take_from_lost(lease, bits, LEASE_EXPIRED, held_by_lost, is_alone=False)
        elif len(self._update.expiry_delays_ms) == 2:
            first_ms, longest_ms = self._update.expiry_delays_ms
            delay_ms = backoff_ms(lease.history.failed_attempts, first_ms, longest_ms)
            self._requeuer.fail(lease, bits, LEASE_EXPIRED, self._wall_time_ms + delay_ms)
        else:
            self._requeuer.fail(lease, bits, LEASE_EXPIRED)

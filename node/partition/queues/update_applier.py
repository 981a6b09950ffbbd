"""Applies one update of a queue's leader to the queue. `QueueUpdate` describes the fields of an
update.

    cursor ──► waiting row ──► lease ──► settled      New records may also be leased directly.
                   ▲─────────────┤
                                 └─────► dead letter

A row names its records by a base offset and *bits*, one for each offset from there on.

The leader plans an update before earlier entries are applied, so each step checks that its session,
row and records still exist, and does nothing otherwise.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property

from cluster import features
from node.partition.accounts.account import Cause
from node.partition.offset_bits import range_bits
from node.partition.queues import dead_letter_steps
from node.partition.queues.columns import entries_of
from node.partition.queues.deadline_applier import DeadlineApplier
from node.partition.queues.lease_outcomes import (
    outcome_of_ended,
    outcome_of_lost,
    outcome_of_missing,
)
from node.partition.queues.old_versions import ALL_UPDATE_FIELDS_SINCE, without_newer_fields
from node.partition.queues.queue import Queue
from node.partition.queues.requeuer import Requeuer
from node.partition.queues.rows import Lease, histories_of, with_expiry, within
from node.partition.queues.sorting import sort_due_records, sort_new_records
from node.partition.queues.update import (
    DUE,
    Eviction,
    ExpiredPart,
    GiveUp,
    QueueUpdate,
    SettlementOutcome,
)

_CONSUMER_LOST = "the consumer was lost"
RELEASED = "the consumer released the record"
PROCESSING_FAILED = "processing failed"

_SETTLED = SettlementOutcome.SETTLED
_ALREADY_SETTLED = SettlementOutcome.ALREADY_SETTLED


class UpdateApplier:
    """Holds what is constant during one update. It has no state that outlives the update."""

    def __init__(
        self, queue: Queue, update: QueueUpdate, log_time_ms: int, wall_time_ms: int
    ) -> None:
        version = queue.context.machine_version
        if version < ALL_UPDATE_FIELDS_SINCE:
            update = without_newer_fields(update, version)
        self.evicted_records = 0
        self._queue = queue
        self._update = update
        self._log_time_ms = log_time_ms
        self._wall_time_ms = wall_time_ms
        self._machine_version = version
        self._delivered_at_ms = wall_time_ms if version >= features.LEASE_OPTIONS else 0
        self._counts = queue.context.counts
        if update.retry_rows_max:  # The limit applies to the rows from before the update.
            self._requeuer = Requeuer(queue, update, wall_time_ms)

    @cached_property
    def _requeuer(self) -> Requeuer:
        """It is created on demand, because most updates only acknowledge and lease."""
        return Requeuer(self._queue, self._update, self._wall_time_ms)

    def apply(self, next_offset: int) -> bytes:
        """Returns the outcomes that Delivered describes. The order of the steps must not change."""
        queue = self._queue
        update = self._update
        queue.has_changed = True
        for opening in update.opened:
            queue.open_session(opening)  # The leader notices if it did not fit.
        outcomes = bytearray()
        for lease_id, first, count in entries_of(update.settled, width=3):
            outcomes.append(self._acknowledge(lease_id, first, count))
        if update.returned:
            outcomes += self._return_all()
        for give_up in update.given_up:
            outcomes.append(self._give_up(give_up))
        if update.extended:
            outcomes += self._deadlines().extend_all()
        if update.closed:
            for session, is_lost in entries_of(update.closed, width=2):
                self._close_session(session, is_lost=bool(is_lost))
        if update.expired:
            self._deadlines().expire_all()
        if update.dropped:
            parts = {part.source: part for part in update.dropped_parts}
            for row_id in update.dropped:
                self._drop_expired(row_id, parts.get(row_id))
        for sorting in update.sorted:
            if sorting.source:
                sort_due_records(queue, sorting)
            else:
                sort_new_records(queue, sorting, next_offset)
        if update.dead_lettered_below:
            dead_letter_steps.confirm_dead_letters(queue, update, self._wall_time_ms)
        if update.kept_letters:
            dead_letter_steps.keep_dead_letters(queue, update.kept_letters)
        if update.resumed_letters:
            dead_letter_steps.resume_dead_letters(queue, update.resumed_letters)
        if update.letter_route is not None:
            queue.dead_letters.route = update.letter_route
        if update.letter_series_from:
            queue.dead_letters.begin_series(update.letter_series_from)
        if update.letter_copies:
            queue.dead_letters.record_copies(update.letter_copies_from, update.letter_copies)
        if update.granted or update.selected or update.ahead is not None:
            self._grant_leases(next_offset)
        for eviction in update.evicted:
            self._evict(eviction)
        if update.presence or update.had_consumer:
            queue.sessions.record_presence(update.presence, had_consumer=update.had_consumer)
        return bytes(outcomes)

    def _deadlines(self) -> DeadlineApplier:
        return DeadlineApplier(
            self._queue, self._update, self._requeuer, self._log_time_ms, self._wall_time_ms
        )

    # --- settling --------------------------------------------------------------------------------

    def _acknowledge(self, lease_id: int, first: int, count: int) -> SettlementOutcome:
        """Settles `count` leased records from the offset `first` on, or with 0 the whole lease."""
        if self._update.settles_waiting and self._acknowledge_waiting(lease_id, first, count):
            return _SETTLED
        outcome, lease, bits = self._take_from_lease(lease_id, first, count)
        if lease is not None:
            self._queue.settled.add(lease.base_offset, bits)
            # A call of `count_acknowledged` would add 2% to a follower's calls for a message.
            settled = bits.bit_count()
            self._counts.acknowledged_records += settled
            self._queue.acknowledged_records += settled
            if self._queue.account is not None:
                self._queue.account.acknowledged += settled
            if bits == lease.bits:
                self._queue.leases.note_settled(lease_id)
        return outcome

    def _acknowledge_waiting(self, row_id: int, first: int, count: int) -> bool:
        """Settles a range that waits for another delivery. Returns whether the row had all of
        it."""
        row = self._queue.waiting.get(row_id)
        if row is None or not (count and row.history.delivery_count):
            return False
        bits = within(row, first, count)
        if bits.bit_count() != count:
            return False
        self._queue.waiting.remove(row_id, row, bits)
        self._queue.settled.add(row.base_offset, bits)
        self._queue.count_acknowledged(count)
        return True

    def _return_all(self) -> bytearray:
        """Requeues the records that consumers have released or failed, and returns the outcomes."""
        update = self._update
        requeuer = self._requeuer
        outcomes = bytearray()
        undelivered = set(update.undelivered)
        reasons = dict(update.reasons)
        interrupted = set(update.interrupted)
        returned = entries_of(update.returned, width=5)
        for entry, (lease_id, first, count, has_failed, due_at_ms) in enumerate(returned):
            outcome, lease, bits = self._take_from_lease(lease_id, first, count)
            outcomes.append(outcome)
            if lease is None:
                continue
            if entry in undelivered:
                self._queue.count_undelivered(lease, bits.bit_count())
            is_interrupted_redelivery = entry in interrupted and lease.history.delivery_count > 1
            if entry in undelivered and lease_id < update.purged_below:
                self._queue.settled.add(lease.base_offset, bits)
                self._queue.count_removed(Cause.PURGE, lease.base_offset, bits, self._wall_time_ms)
            elif entry in undelivered or is_interrupted_redelivery:
                requeuer.requeue(replace(lease, history=lease.history.undelivered()), bits)
            elif has_failed or (update.counts_every_delivery and entry not in interrupted):
                if lease.history.was_lost:  # The consumer has processed these records and survived.
                    cleared = replace(lease.history, was_lost=False, is_suspect=False)
                    lease = replace(lease, history=cleared)
                reason = reasons.get(entry, PROCESSING_FAILED) if has_failed else RELEASED
                requeuer.fail(lease, bits, reason, due_at_ms)
            else:
                requeuer.requeue(lease, bits, due_at_ms)
        return outcomes

    def _give_up(self, give_up: GiveUp) -> SettlementOutcome:
        """Turns a range of leased records into dead letters."""
        outcome, lease, bits = self._take_from_lease(give_up.lease_id, give_up.first, give_up.count)
        if lease is not None:
            self._requeuer.give_up(lease, bits, give_up.reason, give_up.headers)
        return outcome

    def _take_from_lease(
        self, lease_id: int, first: int, count: int
    ) -> tuple[SettlementOutcome, Lease | None, int]:
        """Removes a range from its lease, provided that each record is either held or settled.

        Returns the outcome and, if any record was removed, the former lease and the removed bits.
        """
        queue = self._queue
        lease = queue.leases.get(lease_id)
        if lease is None:
            if not count:
                return outcome_of_ended(queue, lease_id), None, 0
            # Even if the lease ended with an acknowledgement, this range may have been returned.
            if queue.settled.holds_all(first, range_bits(0, count)):
                return _ALREADY_SETTLED, None, 0
            return outcome_of_lost(queue, lease_id), None, 0
        bits = lease.bits
        if count:
            bits = within(lease, first, count)
            if bits.bit_count() != count:
                shift = lease.base_offset - first
                held = bits << shift if shift >= 0 else bits >> -shift  # relative to `first`
                not_held = range_bits(0, count) ^ held
                if not queue.settled.holds_all(first, not_held):
                    return outcome_of_missing(lease, [(first, count)]), None, 0
                if not bits:
                    return _ALREADY_SETTLED, None, 0
        queue.leases.remove(lease_id, lease, bits)
        return _SETTLED, lease, bits

    def _close_session(self, number: int, *, is_lost: bool) -> None:
        """Ends a session. Its records may be leased again at once."""
        if number not in self._queue.sessions:
            return
        self._counts.lost_sessions += is_lost
        held = self._queue.sessions.held_records[number]
        for lease in self._queue.leases.end_session(number):
            if is_lost:
                # With deadlines, the consumer's other leases may have expired since it died.
                alone = self._update.is_only_partition and held == 1 and not lease.expires_at_ms
                self._requeuer.take_from_lost(
                    lease, lease.bits, _CONSUMER_LOST, held, is_alone=alone
                )
            elif self._update.counts_every_delivery:
                self._requeuer.fail(lease, lease.bits, RELEASED)
            else:
                self._requeuer.requeue(lease, lease.bits)

    # --- removing waiting records ----------------------------------------------------------------

    def _drop_expired(self, row_id: int, part: ExpiredPart | None) -> None:
        """Removes a waiting row whose time to live has passed, or only its expired `part`."""
        queue = self._queue
        reason = self._update.dropped_reason
        row = queue.waiting.get(row_id)
        if row is None or not 0 < row.history.expires_at_ms <= self._wall_time_ms:
            return
        bits = row.bits
        rest = row
        if part is not None:
            bits &= part.bits
            rest = with_expiry(row, part.rest_expires_at_ms)
        queue.waiting.remove(row_id, rest, bits)
        if not bits:
            return
        queue.bypass_group(row, bits)
        if self._machine_version >= features.DROP_COUNTS:
            queue.dropped.ttl += bits.bit_count()
            self._counts.ttl_dropped_records += bits.bit_count()
        if not reason:
            self._counts.ttl_discarded_records += bits.bit_count()
        self._requeuer.discard(row, bits, reason, Cause.TTL)

    def _evict(self, eviction: Eviction) -> None:
        """Removes waiting records that exceed the length limit, or are due to leave a delay
        queue."""
        row = self._queue.waiting.get(eviction.source)
        if row is not None and (bits := eviction.bits & row.bits):
            self._queue.waiting.remove(eviction.source, row, bits)
            self._queue.bypass_group(row, bits)
            cause = Cause.UNSPECIFIED
            if self._update.evicted_reason != DUE:
                cause = Cause.LENGTH_LIMIT
                self.evicted_records += bits.bit_count()
                self._counts.length_limit_dropped_records += bits.bit_count()
            self._requeuer.discard(row, bits, self._update.evicted_reason, cause)

    # --- leasing ---------------------------------------------------------------------------------

    def _grant_leases(self, next_offset: int) -> None:
        """Creates the update's leases, from the cursor or from waiting rows."""
        queue = self._queue
        granted = self._update.granted
        ahead = self._update.ahead
        if ahead is not None and ahead.next_offset == next_offset:
            granted += ahead.granted
        histories = histories_of(self._update.grant_terms) if self._update.grant_terms else {}
        for session, lease_ms, source, first, count in entries_of(granted, width=5):
            expires_at_ms = self._log_time_ms + lease_ms if lease_ms else 0
            if not source:
                if first == queue.cursor and first + count <= next_offset:
                    terms = histories.get(first)
                    queue.lease_next(session, expires_at_ms, count, self._delivered_at_ms, terms)
            elif (row := queue.waiting.get(source)) is not None:
                self._lease_waiting(session, expires_at_ms, source, within(row, first, count))
        for chosen in self._update.selected:
            expires_at_ms = self._log_time_ms + chosen.lease_ms if chosen.lease_ms else 0
            self._lease_waiting(chosen.session, expires_at_ms, chosen.source, chosen.bits)

    def _lease_waiting(self, session: int, expires_at_ms: int, source: int, bits: int) -> None:
        """Leases those of the records that are still in the waiting row `source`."""
        queue = self._queue
        row = queue.waiting.get(source)
        if row is None or session not in queue.sessions:
            return
        bits &= row.bits
        if not bits:
            return
        queue.waiting.remove(source, row, bits)
        queue.bypass_group(row, bits)
        history = row.history.delivered(self._delivered_at_ms)
        skipped = (bits & -bits).bit_length() - 1  # The row may begin in an earlier batch.
        lease = Lease(row.base_offset + skipped, bits >> skipped, history, session, expires_at_ms)
        count = queue.leases.add(lease)
        self._counts.delivered_records += count
        queue.delivered_records += count
        if history.delivery_count > 1:
            self._counts.redelivered_records += count

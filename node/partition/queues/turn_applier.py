"""Applies one turn of a queue's leader to the queue.

The leader plans a turn before earlier entries are applied, so each step checks that its session,
row and records still exist, and does nothing otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from cluster import features
from node.partition.accounts.account import Cause
from node.partition.offset_bits import run_bits
from node.partition.queues.lease_deadlines import overdue, with_deadline
from node.partition.queues.old_versions import ALL_TURN_FIELDS_SINCE, without_newer_fields
from node.partition.queues.queue import Queue
from node.partition.queues.requeuer import Requeuer
from node.partition.queues.rows import History, Lease, Waiting, histories_of, within
from node.partition.queues.turn import (
    DUE,
    EXPIRE_NOW,
    LEASE_EXPIRED,
    Eviction,
    QueueTurn,
    RecordGroup,
    SessionOpening,
    SettlementOutcome,
    Sorting,
    backoff_ms,
    reclaim_session_id,
)

_CONSUMER_LOST = "the consumer was lost"
_RELEASED = "the consumer released the record"

_SETTLED = SettlementOutcome.SETTLED
_ALREADY_SETTLED = SettlementOutcome.ALREADY_SETTLED
_LEASE_LOST = SettlementOutcome.LEASE_LOST
_NOT_FOUND = SettlementOutcome.NOT_FOUND


class TurnApplier:
    """Holds what is constant during one turn. It has no state that outlives the turn."""

    def __init__(self, queue: Queue, turn: QueueTurn, log_time_ms: int, wall_time_ms: int) -> None:
        version = queue.context.machine_version
        if version < ALL_TURN_FIELDS_SINCE:
            turn = without_newer_fields(turn, version)
        self.evicted_records = 0
        self._queue = queue
        self._turn = turn
        self._log_time_ms = log_time_ms
        self._wall_time_ms = wall_time_ms
        self._machine_version = version
        self._delivered_at_ms = wall_time_ms if version >= features.LEASE_OPTIONS else 0
        self._counts = queue.context.counts
        self._requeuer = Requeuer(queue, turn, wall_time_ms)

    def apply(self, next_offset: int) -> bytes:
        """Returns the outcomes that Delivered describes. The order of the steps must not change."""
        queue, turn = self._queue, self._turn
        queue.has_changed = True
        for opening in turn.opened:
            queue.open_session(opening)  # The leader notices if it did not fit.
        outcomes = bytearray()
        numbers = iter(turn.settled)
        for lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
            outcomes.append(self._settle(lease_id, first, count))
        if turn.returned:
            outcomes += self._return_all()
        for give_up in turn.given_up:
            outcome, lease, bits = self._take(give_up.lease_id, give_up.first, give_up.count)
            if lease is not None:
                self._requeuer.give_up(lease, bits, give_up.reason, give_up.headers)
            outcomes.append(outcome)
        if turn.extended:
            outcomes += self._extend_all()
        if turn.closed:
            for session, is_lost in zip(*[iter(turn.closed)] * 2, strict=True):
                self._close_session(session, is_lost=bool(is_lost))
        if turn.expired:
            self._expire_all()
        for row_id in turn.dropped:
            self._drop_expired(row_id)
        for sorting in turn.sorted:
            if sorting.source:
                self._promote(sorting)
            else:
                self._classify(sorting, next_offset)
        if turn.dead_lettered_below:
            queue.confirm_dead_letters(turn, self._wall_time_ms)
        if turn.letter_route is not None:
            queue.dead_letters.route = turn.letter_route
        self._grant(next_offset)
        for eviction in turn.evicted:
            self._evict(eviction)
        if turn.presence or turn.had_consumer:
            queue.sessions.record_presence(turn.presence, had_consumer=turn.had_consumer)
        return bytes(outcomes)

    # --- settling --------------------------------------------------------------------------------

    def _settle(self, lease_id: int, first: int, count: int) -> SettlementOutcome:
        if self._turn.settles_waiting and self._settle_waiting(lease_id, first, count):
            return _SETTLED
        outcome, lease, bits = self._take(lease_id, first, count)
        if lease is not None:
            self._queue.settled.add(lease.base_offset, bits)
            # A call of `count_acknowledged` would add 2% to a follower's calls for a message.
            self._counts.acknowledged_records += (settled := bits.bit_count())
            self._queue.acknowledged_records += settled
            if self._queue.account is not None:
                self._queue.account.acknowledged += settled
            if bits == lease.bits:
                self._queue.leases.note_settled(lease_id)
        return outcome

    def _settle_waiting(self, row_id: int, first: int, count: int) -> bool:
        """Settles a run that waits for another delivery. Returns whether the row had all of it."""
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
        turn = self._turn
        requeuer = self._requeuer
        outcomes = bytearray()
        undelivered, reasons = set(turn.undelivered), dict(turn.reasons)
        interrupted = set(turn.interrupted)
        returned = zip(*[iter(turn.returned)] * 5, strict=True)
        for entry, (lease_id, first, count, has_failed, due_at_ms) in enumerate(returned):
            outcome, lease, bits = self._take(lease_id, first, count)
            outcomes.append(outcome)
            if lease is None:
                continue
            if entry in undelivered and lease_id < turn.purged_below:
                self._queue.settled.add(lease.base_offset, bits)
                self._queue.count_removed(Cause.PURGE, lease.base_offset, bits, self._wall_time_ms)
            elif entry in undelivered or (
                entry in interrupted and lease.history.delivery_count > 1
            ):
                requeuer.requeue(replace(lease, history=lease.history.undelivered()), bits)
            elif has_failed or (turn.counts_every_delivery and entry not in interrupted):
                if lease.history.was_lost:  # The consumer has processed these records and survived.
                    cleared = replace(lease.history, was_lost=False, is_suspect=False)
                    lease = replace(lease, history=cleared)
                reason = reasons.get(entry, "processing failed") if has_failed else _RELEASED
                requeuer.fail(lease, bits, reason, due_at_ms)
            else:
                requeuer.requeue(lease, bits, due_at_ms)
        return outcomes

    def _take(
        self, lease_id: int, first: int, count: int
    ) -> tuple[SettlementOutcome, Lease | None, int]:
        """Removes a run from its lease, provided that each record is either held or settled.

        Returns the outcome and, if any record was removed, the former lease and the removed bits.
        """
        queue = self._queue
        lease = queue.leases.get(lease_id)
        if lease is None:
            if not count:
                return self._outcome_of_ended(lease_id), None, 0
            # Even if the lease ended with an acknowledgement, this run may have been returned.
            is_settled = queue.settled.holds_all(first, run_bits(0, count))
            return _ALREADY_SETTLED if is_settled else self._outcome_of_lost(lease_id), None, 0
        bits = lease.bits
        if count:
            bits = within(lease, first, count)
            if bits.bit_count() != count:
                shift = lease.base_offset - first
                taken = bits << shift if shift >= 0 else bits >> -shift
                if not queue.settled.holds_all(first, run_bits(0, count) ^ taken):
                    return _outcome_of_missing(lease, [(first, count)]), None, 0
                if not bits:
                    return _ALREADY_SETTLED, None, 0
        queue.leases.remove(lease_id, lease, bits)
        return _SETTLED, lease, bits

    def _outcome_of_ended(self, lease_id: int) -> SettlementOutcome:
        is_settled = lease_id in self._queue.leases.recently_settled
        return _ALREADY_SETTLED if is_settled else self._outcome_of_lost(lease_id)

    def _outcome_of_lost(self, lease_id: int) -> SettlementOutcome:
        return _LEASE_LOST if 0 < lease_id < self._queue.next_id else _NOT_FOUND

    # --- extending -------------------------------------------------------------------------------

    def _extend_all(self) -> bytes:
        turn, ranges = self._turn, dict[int, list[tuple[int, int]]]()
        for entry, first, count in zip(*[iter(turn.extended_ranges)] * 3, strict=True):
            ranges.setdefault(entry, []).append((first, count))
        reclaimed = dict(zip(turn.reclaimed[::2], turn.reclaimed[1::2], strict=True))
        extended = zip(*[iter(turn.extended)] * 2, strict=True)
        return bytes(
            self._reclaim(lease_id, lease_ms, reclaimed[entry], ranges[entry][0][0])
            if entry in reclaimed
            else self._extend(lease_id, lease_ms, ranges.get(entry, ()))
            for entry, (lease_id, lease_ms) in enumerate(extended)
        )

    def _extend(
        self, lease_id: int, lease_ms: int, ranges: Sequence[tuple[int, int]]
    ) -> SettlementOutcome:
        """Extends the held records within the (first, count) ranges, or all without ranges."""
        lease, settled = self._queue.leases.get(lease_id), self._queue.settled
        if ranges and all(settled.holds_run(first, first + count) for first, count in ranges):
            return _ALREADY_SETTLED
        if lease is None:
            return self._outcome_of_lost(lease_id) if ranges else self._outcome_of_ended(lease_id)
        bits = 0 if ranges else lease.bits
        for first, count in ranges:
            bits |= within(lease, first, count)
        if not bits:
            return _outcome_of_missing(lease, ranges)
        if lease_ms == EXPIRE_NOW and self._machine_version >= features.LEASE_OPTIONS:
            self._expire(lease_id, lease, bits)
            return _SETTLED
        if self._is_too_long(lease.history, lease_ms):
            return SettlementOutcome.LEASE_TOO_LONG
        expires_at_ms = self._log_time_ms + lease_ms if lease_ms else 0
        self._queue.leases.reschedule(lease_id, with_deadline(lease, bits, expires_at_ms))
        return _SETTLED

    def _reclaim(self, lease_id: int, lease_ms: int, row_id: int, offset: int) -> SettlementOutcome:
        """Undoes the expiry of a record. Its new lease is found by the name of its session."""
        queue, session_id = self._queue, reclaim_session_id(lease_id)
        row = queue.waiting.get(row_id)
        if row is None or not (row.history.has_just_expired and (bits := within(row, offset, 1))):
            return _LEASE_LOST
        if self._is_too_long(row.history, lease_ms):
            return SettlementOutcome.LEASE_TOO_LONG
        session = queue.sessions.numbers.get(session_id)
        if not (session := session or queue.open_session(SessionOpening(session_id, 0))):
            return _LEASE_LOST
        queue.waiting.remove(row_id, row, bits)
        expires_at_ms = self._log_time_ms + lease_ms
        queue.leases.add(Lease(offset, 1, row.history.reclaimed(), session, expires_at_ms))
        return _SETTLED

    def _is_too_long(self, history: History, lease_ms: int) -> bool:
        held_ms = self._wall_time_ms - (history.delivered_at_ms or self._wall_time_ms)
        return 0 < self._turn.lease_total_ms_max < held_ms + lease_ms

    # --- ending sessions and leases --------------------------------------------------------------

    def _close_session(self, number: int, *, is_lost: bool) -> None:
        """Ends a session. Its records may be leased again at once."""
        if number not in self._queue.sessions:
            return
        self._counts.lost_sessions += is_lost
        held = self._queue.sessions.held_records[number]
        for lease in self._queue.leases.end_session(number):
            if is_lost:
                # With deadlines, the consumer's other leases may have expired since it died.
                alone = self._turn.is_only_partition and held == 1 and not lease.expires_at_ms
                self._requeuer.take_from_lost(
                    lease, lease.bits, _CONSUMER_LOST, held, is_alone=alone
                )
            elif self._turn.counts_every_delivery:
                self._requeuer.fail(lease, lease.bits, _RELEASED)
            else:
                self._requeuer.requeue(lease, lease.bits)

    def _expire_all(self) -> None:
        """Takes back the records that were not settled or extended since the leader checked."""
        held_records = self._queue.sessions.held_records
        held_by_lost = {number: held_records.get(number, 0) for number in self._turn.disconnected}
        for lease_id in self._turn.expired:
            lease = self._queue.leases.get(lease_id)
            if lease is not None and (bits := overdue(lease, self._log_time_ms)):
                self._expire(lease_id, lease, bits, held_by_lost.get(lease.session, 0))

    def _expire(self, lease_id: int, lease: Lease, bits: int, held_by_lost: int = 0) -> None:
        """Ends the lease of some records. `held_by_lost` is 0 unless their consumer is lost."""
        if bits != lease.bits:
            lease = replace(lease, expired=lease.expired | bits)
        self._queue.leases.remove(lease_id, lease, bits)
        self._counts.expired_leases += 1
        if held_by_lost:
            self._requeuer.take_from_lost(lease, bits, LEASE_EXPIRED, held_by_lost, is_alone=False)
        elif len(delays_ms := self._turn.expiry_delays_ms) == 2:
            delay_ms = backoff_ms(lease.history.failed_attempts, *delays_ms)
            self._requeuer.fail(lease, bits, LEASE_EXPIRED, self._wall_time_ms + delay_ms)
        else:
            self._requeuer.fail(lease, bits, LEASE_EXPIRED)

    # --- waiting rows ----------------------------------------------------------------------------

    def _classify(self, sorting: Sorting, next_offset: int) -> None:
        """Moves the records at the cursor into waiting rows, and settles the unwanted ones."""
        queue, first, count = self._queue, sorting.first, sorting.count
        if first != queue.cursor or first + count > next_offset or not queue.has_room_for_rows:
            return
        grouped = 0
        for group in sorting.groups:
            assert not group.bits & grouped, f"records from {first} on are in two groups"
            grouped |= group.bits
        assert grouped == run_bits(0, count), f"records from {first} on are in no group"
        is_for_group = self._machine_version >= features.CLASSIFIED_GROUPS
        live = queue.advance(count, is_for_group=is_for_group)
        if is_for_group and queue.group is not None and not _keeps_order(sorting, live):
            queue.group.overtaken(first, first + count)
        for group in sorting.groups:
            if group.is_unwanted:
                queue.settled.add(first, group.bits & live)
                queue.count_filtered((group.bits & live).bit_count())
            elif bits := group.bits & live:
                self._add_group(first, bits, group)

    def _promote(self, sorting: Sorting) -> None:
        """Moves delayed records that have become due into rows with their own attributes."""
        row = self._queue.waiting.get(sorting.source)
        if row is None:
            return
        assert row.base_offset == sorting.first, f"row {sorting.source} begins elsewhere"
        rest = row.bits
        is_retry = row.history.delivery_count and self._machine_version >= features.POLICIES
        for group in sorting.groups:
            if bits := group.bits & rest:
                rest ^= bits
                if is_retry:
                    history = replace(row.history, expires_at_ms=group.expires_at_ms)
                    self._queue.waiting.add(replace(row, bits=bits, history=history))
                else:
                    self._add_group(row.base_offset, bits, group)
        row = replace(row, due_at_ms=max(row.due_at_ms, sorting.source_due_at_ms))
        self._queue.waiting.remove(sorting.source, row, row.bits ^ rest)

    def _add_group(self, first: int, bits: int, group: RecordGroup) -> None:
        """Adds records that were never leased to the row that the group joins, or to a new one."""
        waiting = self._queue.waiting
        history = History(
            priority=group.priority, expires_at_ms=group.expires_at_ms, tenant=group.tenant
        )
        row, due_at_ms = waiting.get(group.joins), group.due_at_ms
        if group.is_deferred and row is not None and row.due_at_ms:
            due_at_ms = min(due_at_ms, row.due_at_ms)
            row = replace(row, due_at_ms=due_at_ms)
        if row is None or (row.history, row.due_at_ms) != (history, due_at_ms):
            waiting.add(Waiting(first, bits, history, group.due_at_ms))
        else:
            joined = replace(row, bits=row.bits | bits << (first - row.base_offset))
            waiting.enlarge(group.joins, joined, bits.bit_count())

    def _drop_expired(self, row_id: int) -> None:
        queue, reason = self._queue, self._turn.dropped_reason
        row = queue.waiting.get(row_id)
        if row is None or not 0 < row.history.expires_at_ms <= self._wall_time_ms:
            return
        queue.waiting.remove(row_id, row, row.bits)
        queue.bypass_group(row, row.bits)
        if self._machine_version >= features.DROP_COUNTS:
            queue.dropped.ttl += row.bits.bit_count()
            self._counts.ttl_dropped_records += row.bits.bit_count()
        if not reason:
            self._counts.ttl_discarded_records += row.bits.bit_count()
        self._requeuer.discard(row, row.bits, reason, Cause.TTL)

    def _evict(self, eviction: Eviction) -> None:
        row = self._queue.waiting.get(eviction.source)
        if row is not None and (bits := eviction.bits & row.bits):
            self._queue.waiting.remove(eviction.source, row, bits)
            self._queue.bypass_group(row, bits)
            cause = Cause.UNSPECIFIED
            if self._turn.evicted_reason != DUE:
                cause = Cause.LENGTH_LIMIT
                self.evicted_records += bits.bit_count()
                self._counts.length_limit_dropped_records += bits.bit_count()
            self._requeuer.discard(row, bits, self._turn.evicted_reason, cause)

    # --- leasing ---------------------------------------------------------------------------------

    def _grant(self, next_offset: int) -> None:
        queue, granted, ahead = self._queue, self._turn.granted, self._turn.ahead
        if ahead is not None and ahead.next_offset == next_offset:
            granted += ahead.granted
        histories = histories_of(self._turn.grant_terms) if self._turn.grant_terms else {}
        for session, lease_ms, source, first, count in zip(*[iter(granted)] * 5, strict=True):
            expires_at_ms = self._log_time_ms + lease_ms if lease_ms else 0
            if not source:
                if first == queue.cursor and first + count <= next_offset:
                    terms = histories.get(first)
                    queue.lease_next(session, expires_at_ms, count, self._delivered_at_ms, terms)
            elif (row := queue.waiting.get(source)) is not None:
                self._lease_waiting(session, expires_at_ms, source, within(row, first, count))
        for chosen in self._turn.selected:
            expires_at_ms = self._log_time_ms + chosen.lease_ms if chosen.lease_ms else 0
            self._lease_waiting(chosen.session, expires_at_ms, chosen.source, chosen.bits)

    def _lease_waiting(self, session: int, expires_at_ms: int, source: int, bits: int) -> None:
        """Leases those of the records that are still in the waiting row `source`."""
        queue = self._queue
        row = queue.waiting.get(source)
        if row is None or session not in queue.sessions or not (bits := bits & row.bits):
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


def _keeps_order(sorting: Sorting, live: int) -> bool:
    """Returns whether a Redis group will read all `live` records, and in the order of offsets."""
    end = 0
    for group in sorting.groups:
        if not (bits := group.bits & live):
            continue
        if group.is_unwanted or group.due_at_ms or group.priority or bits & run_bits(0, end):
            return False
        end = bits.bit_length()
    return True


def _outcome_of_missing(lease: Lease, ranges: Sequence[tuple[int, int]]) -> SettlementOutcome:
    """Returns the outcome for (first, count) ranges that a live lease does not hold."""
    expired = replace(lease, bits=lease.expired)
    return _LEASE_LOST if any(within(expired, *run) for run in ranges) else _NOT_FOUND

"""A queue subscription in one partition: every record leased, settled and retried on its own.

    never leased, from `cursor` on ──► Lease ──► settled
                                       │   ▲
                      given back, lost │   │ due again
                                       ▼   │
                                      Waiting       a Lease that failed too often ──► DeadLetters

All rows take their ids from one counter that only rises, and a row that changes its kind takes a
new id: whoever remembers the last id it looked at finds everything new, also a leader that has just
begun. Who gets which record is the leader's policy; here it is checked and recorded (house §4.6).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import replace

from cluster import features
from node.partition.commands import (
    DEAD_LETTERS_MAX,
    DEPARTED_AHEAD_MAX,
    PULL_SESSIONS_MAX,
    QUEUE_ROWS_MAX,
    SESSIONS_MAX,
)
from node.partition.compacted import CompactedOffsets, skip_gaps
from node.partition.holes import Hole, Holes
from node.partition.lease_deadlines import overdue, reduced_to, with_deadline
from node.partition.offset_bits import SettledOffsets, lowest, run_bits
from node.partition.presence import SessionPresence
from node.partition.queue_rows import (
    ROWS_PER_BLOCK,
    DeadLetters,
    DroppedRecords,
    History,
    Lease,
    QueueCounts,
    Row,
    Session,
    Waiting,
    among,
    below,
    within,
)
from node.partition.queue_turn import (
    EXPIRE_NOW,
    LEASE_EXPIRED,
    QueueTurn,
    RecordGroup,
    SessionOpening,
    SettlementOutcome,
    Sorting,
    reclaim_session_id,
)
from node.partition.retry_rows import RetryRows
from node.partition.suspects import after_loss

# Leases that were settled to their end lately: a repeat that names no offsets is told so.
SETTLED_LEASES_KEPT = 1_024
DEAD_LETTER_RETRY_MS = 60_000

_CONSUMER_LOST = "the consumer was lost"
_RELEASED = "the consumer released the record"
_NEVER_DELIVERED = History()

_SETTLED = SettlementOutcome.SETTLED
_ALREADY_SETTLED = SettlementOutcome.ALREADY_SETTLED
_LEASE_LOST = SettlementOutcome.LEASE_LOST
_NOT_FOUND = SettlementOutcome.NOT_FOUND


class Queue:
    """Tracks the delivery state of one queue subscription in one partition.

    Each offset below `cursor` is settled or belongs to exactly one row. Offsets from `cursor` on
    have never been leased; those that are cancelled, compacted or in a hole are skipped, and the
    cursor never rests on the last two. `number` identifies the queue within its partition.

    `leases_of` and `held_by` are derived from `leases` and give each session's lease ids and record
    count. `delayed_records` counts waiting records with a due time. `changed_blocks`, `has_changed`
    and `sessions_changed` mark what the next checkpoint must write.
    """

    def __init__(
        self,
        number: int,
        subscription_id: str,
        position: int,
        *,
        counts: QueueCounts,
        holes: Holes,
        compacted: CompactedOffsets,
    ) -> None:
        self.number = number
        self.subscription_id = subscription_id
        self.cursor = position
        self.seeks = 0
        self.withdrawals = 0  # of waiting records, by operators or retention; not stored
        self.next_id = 1
        self.next_dead_letter = 1
        self.next_session = 1
        self.settled = SettledOffsets(position)
        self.leases: dict[int, Lease] = {}
        self.waiting: dict[int, Waiting] = {}
        self.dead_letters: dict[int, DeadLetters] = {}
        self.sessions: dict[int, Session] = {}
        self.session_numbers: dict[str, int] = {}
        self.presence: dict[int, SessionPresence] = {}  # of shared sessions, by number
        self.had_consumer = False
        self.leases_of: dict[int, dict[int, None]] = {}
        self.held_by: dict[int, int] = {}
        self.settled_leases: dict[int, None] = {}
        self.cancelled: dict[int, None] = {}
        self.leased_records = self.waiting_records = self.dead_letter_records = 0
        self.delayed_records = 0
        self.dropped = DroppedRecords()
        self.changed_blocks: dict[int, None] = {}
        self.has_changed = self.sessions_changed = True
        self._now_ms = 0  # wall time of the turn under way
        self._failed_attempts_max = self._machine_version = 0
        self._keeps_attempts = self._settles_waiting = self._counts_every_delivery = False
        self._lease_total_ms_max = self._delivered_at_ms = 0
        # Before, when and why; after. No checkpoint has it, so nothing may depend on it.
        self._last_failure: tuple[tuple[History, int, str | None] | None, History]
        self._last_failure = None, History()
        self._last_loss: tuple[object, tuple[History, bool]] | None = None  # a similar cache
        self._counts = counts
        self._holes = holes
        self._compacted = compacted

    def backlog_records(self, next_offset: int) -> int:
        """Neither leased nor settled."""
        ahead = next_offset - self.cursor - self._gone_from(self.cursor) - len(self.cancelled)
        return ahead + self.waiting_records

    def _gone_from(self, offset: int) -> int:
        return self._holes.above(offset)[0] + self._compacted.above(offset)[0]

    def needed(self, base: int, bits: int) -> int:
        """Returns those of the records that are unsettled or on their way to a dead-letter topic.
        After a seek, the latter may count as settled."""
        needed, count = self.settled.unsettled(base, bits), bits.bit_length()
        for row in self.dead_letters.values():
            if letters := within(row, base, count):
                shift = row.base_offset - base
                needed |= letters << shift if shift >= 0 else letters >> -shift
        return needed & bits

    def pending_records(self, next_offset: int) -> int:
        """Returns the number of records that are neither settled nor given up."""
        return self.backlog_records(next_offset) + self.leased_records

    @property
    def row_count(self) -> int:
        return len(self.leases) + len(self.waiting) + len(self.dead_letters)

    @property
    def is_backpressured(self) -> bool:
        """Whether the leader must stop leasing until the dead-letter topic catches up.

        Expiry pauses earlier, at DEAD_LETTERS_MAX, so that it does not block live records.
        """
        return self.dead_letter_records >= 2 * DEAD_LETTERS_MAX

    @property
    def done_below(self) -> int:
        """No record below it is needed: all are settled, and no dead letter is on its way."""
        return min(self.settled.floor, self.dead_letters_from)

    @property
    def dead_letters_from(self) -> int:
        """The first record that is on its way to the dead-letter topic, `cursor` without any."""
        return min((row.base_offset for row in self.dead_letters.values()), default=self.cursor)

    def apply(
        self,
        turn: QueueTurn,
        *,
        next_offset: int,
        log_time_ms: int,
        wall_time_ms: int,
        machine_version: int,
    ) -> bytes:
        """The outcomes, see Delivered."""
        self.has_changed = True
        self._begin_turn(turn, wall_time_ms, machine_version)
        for opening in turn.opened:
            self._open_session(opening)
        outcomes = bytearray()
        numbers = iter(turn.settled)
        for lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
            outcomes.append(self._settle(lease_id, first, count))
        if turn.returned:
            outcomes += self._return_all(turn)
        for give_up in turn.given_up:
            outcome, lease, bits = self._take(give_up.lease_id, give_up.first, give_up.count)
            if lease is not None:
                self._give_up(lease, bits, give_up.reason, give_up.headers)
            outcomes.append(outcome)
        if turn.extended:
            outcomes += self._extend_all(turn, log_time_ms)
        numbers = iter(turn.closed)
        for session, is_lost in zip(numbers, numbers, strict=True):
            self._close_session(session, is_lost=bool(is_lost), turn=turn)
        if turn.expired:
            self._expire_all(turn, log_time_ms)
        for row_id in turn.dropped:
            self._drop_expired(row_id, turn.dropped_reason)
        for sorting in turn.sorted:
            if sorting.source:
                self._promote(sorting)
            else:
                self._sort(sorting, next_offset)
        if turn.dead_lettered_below:
            self._dead_lettered(turn.dead_lettered_below)
        self._grant(turn, next_offset, log_time_ms)
        if machine_version >= features.DECLARED_QUEUES:
            if turn.evicted:
                self._evict(turn)
            if turn.presence or turn.had_consumer:
                self._record_presence(turn)
        return bytes(outcomes)

    def _begin_turn(self, turn: QueueTurn, wall_time_ms: int, machine_version: int) -> None:
        self._now_ms, self._failed_attempts_max = wall_time_ms, turn.failed_attempts_max
        self._keeps_attempts, self._machine_version = turn.keeps_attempts, machine_version
        self._retry_rows = RetryRows(self.waiting, self.changed_blocks, turn.retry_rows_max)
        has_options = machine_version >= features.LEASE_OPTIONS
        self._delivered_at_ms = wall_time_ms if has_options else 0
        self._settles_waiting = has_options and turn.settles_waiting
        self._counts_every_delivery = has_options and turn.counts_every_delivery
        self._lease_total_ms_max = turn.lease_total_ms_max if has_options else 0

    # --- rows and cursor -------------------------------------------------------------------------

    def _new_id(self) -> int:
        row_id, self.next_id = self.next_id, self.next_id + 1
        self.changed_blocks[row_id // ROWS_PER_BLOCK] = None
        return row_id

    def _end_lease(self, lease_id: int, lease: Lease, bits: int) -> None:
        """Of some of its records, or of all."""
        count = bits.bit_count()
        self.leased_records -= count
        self.held_by[lease.session] -= count
        rest = lease.bits ^ bits
        if rest:
            self.leases[lease_id] = reduced_to(lease, rest)
        else:
            del self.leases[lease_id]
            del self.leases_of[lease.session][lease_id]
            session = self.sessions.get(lease.session)
            if session is not None and not session.timeout_ms and not self.leases_of[lease.session]:
                self._forget_session(lease.session, session)
        self.changed_blocks[lease_id // ROWS_PER_BLOCK] = None

    def _forget_session(self, number: int, session: Session) -> None:
        """It holds nothing any more."""
        del self.sessions[number]
        del self.session_numbers[session.session_id]
        del self.leases_of[number]
        del self.held_by[number]
        self.presence.pop(number, None)
        self.sessions_changed = True

    def _drop_waiting(self, row_id: int, row: Waiting, bits: int) -> None:
        self.waiting_records -= bits.bit_count()
        self.delayed_records -= bits.bit_count() if row.due_at_ms else 0
        self.changed_blocks[row_id // ROWS_PER_BLOCK] = None
        if row.bits == bits:
            del self.waiting[row_id]
        else:
            self.waiting[row_id] = replace(row, bits=row.bits ^ bits)

    def _drop_dead_letters(self, row_id: int, row: DeadLetters, bits: int) -> None:
        """The lowest or the highest ones of the row, `bits`: the numbers of the others stay."""
        count, rest = bits.bit_count(), row.bits ^ bits
        self.dead_letter_records -= count
        self.changed_blocks[row_id // ROWS_PER_BLOCK] = None
        if not rest:
            del self.dead_letters[row_id]
            return
        are_lowest = (bits & -bits) < (rest & -rest)
        first_number = row.first_number + count if are_lowest else row.first_number
        self.dead_letters[row_id] = replace(row, bits=rest, first_number=first_number)

    def _take_next(self, count: int) -> int:
        """Pass them with the cursor. Which of them are not cancelled."""
        base_offset, bits = self.cursor, run_bits(0, count)
        self.cursor += count
        if self.cancelled:
            # Whichever is shorter: there may be many of either.
            if count < len(self.cancelled):
                passed = [n for n in range(base_offset, self.cursor) if n in self.cancelled]
            else:
                passed = [n for n in self.cancelled if n < self.cursor]
            for offset in passed:
                del self.cancelled[offset]
                bits ^= 1 << (offset - base_offset)
            self.settled.add(base_offset, bits ^ run_bits(0, count))
        if self._holes:
            bits = self._pass_holes(base_offset, bits)
        if self._compacted:
            removed = self._compacted.bits(base_offset, count)
            self.settled.add(base_offset, removed)
            self._leave_gap()
            bits &= ~removed
        return bits

    def _leave_gap(self) -> None:
        """Moves the cursor past records that compaction has removed."""
        if (offset := skip_gaps(self.cursor, self._holes, self._compacted)) > self.cursor:
            self.settled.add_run(self.cursor, offset)
            self.cursor = offset

    def _pass_holes(self, base_offset: int, bits: int) -> int:
        """The cursor went on from `base_offset`. Which of these records are not gone."""
        for hole in self._holes.within(base_offset, self.cursor + 1):
            first, end = hole.first_offset, min(hole.next_offset, self.cursor)
            bits &= ~run_bits(first - base_offset, end - first)
            self.settled.add_run(first, hole.next_offset)
            self.cursor = max(self.cursor, hole.next_offset)
        return bits

    def _forget_cancelled(self, end: int | None) -> None:
        """Those below `end`; None = all."""
        if self.cancelled:
            kept = (offset for offset in self.cancelled if end is not None and offset >= end)
            self.cancelled = dict.fromkeys(kept)

    # --- leasing ---------------------------------------------------------------------------------

    def _grant(self, turn: QueueTurn, next_offset: int, log_time_ms: int) -> None:
        granted, ahead = turn.granted, turn.ahead
        if ahead is not None and ahead.next_offset == next_offset:
            granted += ahead.granted
        numbers = iter(granted)
        for session, lease_ms, source, first, count in zip(*[numbers] * 5, strict=True):
            expires_at_ms = log_time_ms + lease_ms if lease_ms else 0
            if source:
                row = self.waiting.get(source)
                bits = within(row, first, count) if row is not None else 0
                self._lease_again(session, expires_at_ms, source, bits)
            elif first == self.cursor and first + count <= next_offset:
                self.lease_next(session, expires_at_ms, count, self._delivered_at_ms)
        for chosen in turn.selected:
            expires_at_ms = log_time_ms + chosen.lease_ms if chosen.lease_ms else 0
            self._lease_again(chosen.session, expires_at_ms, chosen.source, chosen.bits)

    def lease_next(self, session: int, expires_at_ms: int, count: int, at_ms: int) -> None:
        """Lease the next `count` records that never were, which the caller knows to be there.
        Nothing happens without the session, or beyond QUEUE_ROWS_MAX. `at_ms` is the wall time
        to record for the delivery."""
        if session in self.sessions and self.row_count < QUEUE_ROWS_MAX:
            base_offset, bits = self.cursor, self._take_next(count)
            if bits:
                history = _NEVER_DELIVERED.delivered(at_ms)
                self._lease(Lease(base_offset, bits, history, session, expires_at_ms))
            self.has_changed = True

    def _sort(self, sorting: Sorting, next_offset: int) -> None:
        """The next records, by when and whether they are to be leased."""
        first, count = sorting.first, sorting.count
        if first != self.cursor or first + count > next_offset or self.row_count >= QUEUE_ROWS_MAX:
            return
        sorted_bits = 0
        for group in sorting.groups:
            assert not group.bits & sorted_bits, f"records from {first} on are in two groups"
            sorted_bits |= group.bits
        assert sorted_bits == run_bits(0, count), f"records from {first} on are in no group"
        not_cancelled = self._take_next(count)
        for group in sorting.groups:
            bits = group.bits & not_cancelled
            if group.is_unwanted:
                self.settled.add(first, bits)
            elif bits:
                self._wait_first(first, bits, group)

    def _promote(self, sorting: Sorting) -> None:
        """Moves delayed records that have become due into rows with their own attributes."""
        row = self.waiting.get(sorting.source)
        if row is None:
            return
        assert row.base_offset == sorting.first, f"row {sorting.source} begins elsewhere"
        rest = row.bits
        for group in sorting.groups:
            if bits := group.bits & rest:
                rest ^= bits
                self._wait_first(row.base_offset, bits, group)
        row = replace(row, due_at_ms=max(row.due_at_ms, sorting.source_due_at_ms))
        self._drop_waiting(sorting.source, row, row.bits ^ rest)

    def _wait_first(self, first: int, bits: int, group: RecordGroup) -> None:
        """Records that were never leased."""
        self.waiting_records += bits.bit_count()
        self.delayed_records += bits.bit_count() if group.due_at_ms else 0
        history = History(
            priority=group.priority, expires_at_ms=group.expires_at_ms, tenant=group.tenant
        )
        row, due_at_ms = self.waiting.get(group.joins), group.due_at_ms
        if group.is_deferred and row is not None and row.due_at_ms:
            due_at_ms = min(due_at_ms, row.due_at_ms)
            row = replace(row, due_at_ms=due_at_ms)
        if row is None or (row.history, row.due_at_ms) != (history, due_at_ms):
            self.waiting[self._new_id()] = Waiting(first, bits, history, group.due_at_ms)
            return
        joined = row.bits | bits << (first - row.base_offset)
        self.waiting[group.joins] = replace(row, bits=joined)
        self.changed_blocks[group.joins // ROWS_PER_BLOCK] = None

    def _drop_expired(self, row_id: int, reason: str) -> None:
        """Nobody wants them any more, unless there is a reason to give them up."""
        row = self.waiting.get(row_id)
        if row is None or not 0 < row.history.expires_at_ms <= self._now_ms:
            return
        self._drop_waiting(row_id, row, row.bits)
        if self._machine_version >= features.DROP_COUNTS:
            self.dropped.ttl += row.bits.bit_count()
            self._counts.ttl_dropped_records += row.bits.bit_count()
        if reason:
            self._give_up(row, row.bits, reason, b"", has_failed=False)
        else:
            self._counts.ttl_discarded_records += row.bits.bit_count()
            self.settled.add(row.base_offset, row.bits)

    def _evict(self, turn: QueueTurn) -> None:
        for eviction in turn.evicted:
            row = self.waiting.get(eviction.source)
            if row is None or not (bits := eviction.bits & row.bits):
                continue
            self._drop_waiting(eviction.source, row, bits)
            self._counts.length_limit_dropped_records += bits.bit_count()
            if turn.evicted_reason:
                self._give_up(row, bits, turn.evicted_reason, b"", has_failed=False)
            else:
                self.settled.add(row.base_offset, bits)

    def _lease_again(self, session: int, expires_at_ms: int, source: int, bits: int) -> None:
        """Lease those records of a Waiting row that are still there."""
        row = self.waiting.get(source)
        if row is None or session not in self.sessions:
            return
        bits &= row.bits
        if not bits:
            return
        self._drop_waiting(source, row, bits)
        history = row.history.delivered(self._delivered_at_ms)
        skipped = (bits & -bits).bit_length() - 1  # to where these are: the row may begin elsewhere
        first = row.base_offset + skipped
        self._lease(Lease(first, bits >> skipped, history, session, expires_at_ms))

    def _hold(self, lease: Lease) -> int:
        """Adds the lease, and returns its number of records."""
        lease_id = self._new_id()
        self.leases[lease_id] = lease
        self.leases_of[lease.session][lease_id] = None
        count = lease.bits.bit_count()
        self.leased_records += count
        self.held_by[lease.session] += count
        return count

    def _lease(self, lease: Lease) -> None:
        count = self._hold(lease)
        self._counts.delivered_records += count
        if lease.history.delivery_count > 1:
            self._counts.redelivered_records += count

    def _extend_all(self, turn: QueueTurn, log_time_ms: int) -> bytes:
        ranges: dict[int, list[tuple[int, int]]] = {}
        numbers = iter(
            turn.extended_ranges if self._machine_version >= features.RECORD_DEADLINES else ()
        )
        for entry, first, count in zip(numbers, numbers, numbers, strict=True):
            ranges.setdefault(entry, []).append((first, count))
        numbers = iter(turn.reclaimed if self._machine_version >= features.RECLAIM else ())
        reclaimed = dict(zip(numbers, numbers, strict=True))
        numbers = iter(turn.extended)
        return bytes(
            self._reclaim(lease_id, lease_ms, reclaimed[entry], ranges[entry][0][0], log_time_ms)
            if entry in reclaimed
            else self._extend(lease_id, lease_ms, ranges.get(entry, ()), log_time_ms)
            for entry, (lease_id, lease_ms) in enumerate(zip(numbers, numbers, strict=True))
        )

    def _reclaim(
        self, lease_id: int, lease_ms: int, row_id: int, offset: int, log_time_ms: int
    ) -> SettlementOutcome:
        """Undoes the expiry of a record. Its new lease is found by the name of its session."""
        row = self.waiting.get(row_id)
        if row is None or not (row.history.has_just_expired and (bits := within(row, offset, 1))):
            return _LEASE_LOST
        if self._is_too_long(row.history, lease_ms):
            return SettlementOutcome.LEASE_TOO_LONG
        session_id = reclaim_session_id(lease_id)
        if session_id not in self.session_numbers:
            self._open_session(SessionOpening(session_id, 0))
        if (session := self.session_numbers.get(session_id)) is None:
            return _LEASE_LOST
        self._drop_waiting(row_id, row, bits)
        self._hold(Lease(offset, 1, row.history.reclaimed(), session, log_time_ms + lease_ms))
        return _SETTLED

    def _is_too_long(self, history: History, lease_ms: int) -> bool:
        held_ms = self._now_ms - (history.delivered_at_ms or self._now_ms)
        return 0 < self._lease_total_ms_max < held_ms + lease_ms

    def _extend(
        self, lease_id: int, lease_ms: int, ranges: Sequence[tuple[int, int]], log_time_ms: int
    ) -> SettlementOutcome:
        """Extends the held records within the (first, count) ranges, or all without ranges."""
        lease = self.leases.get(lease_id)
        if ranges and all(self.settled.holds_run(first, first + count) for first, count in ranges):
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
        expires_at_ms = log_time_ms + lease_ms if lease_ms else 0
        self.leases[lease_id] = with_deadline(lease, bits, expires_at_ms)
        self.changed_blocks[lease_id // ROWS_PER_BLOCK] = None
        return _SETTLED

    # --- settling --------------------------------------------------------------------------------

    def _settle(self, lease_id: int, first: int, count: int) -> SettlementOutcome:
        if self._settles_waiting and self._settle_waiting(lease_id, first, count):
            return _SETTLED
        outcome, lease, bits = self._take(lease_id, first, count)
        if lease is not None:
            self.settled.add(lease.base_offset, bits)
            self._counts.acknowledged_records += bits.bit_count()
            if lease_id not in self.leases:
                self.settled_leases[lease_id] = None
                if len(self.settled_leases) > SETTLED_LEASES_KEPT:
                    del self.settled_leases[next(iter(self.settled_leases))]
        return outcome

    def _settle_waiting(self, row_id: int, first: int, count: int) -> bool:
        """Settles a run that waits for another delivery. Returns whether the row had all of it."""
        row = self.waiting.get(row_id)
        if row is None or not (count and row.history.delivery_count):
            return False
        bits = within(row, first, count)
        if bits.bit_count() != count:
            return False
        self._drop_waiting(row_id, row, bits)
        self.settled.add(row.base_offset, bits)
        self._counts.acknowledged_records += count
        return True

    def _return_all(self, turn: QueueTurn) -> bytearray:
        has_options = self._machine_version >= features.LEASE_OPTIONS
        undelivered = dict.fromkeys(turn.undelivered if has_options else ())
        purged_below = turn.purged_below if self._machine_version >= features.DECLARED_QUEUES else 0
        released = _RELEASED if self._counts_every_delivery else None
        numbers, reasons, outcomes = iter(turn.returned), dict(turn.reasons), bytearray()
        returned = zip(*[numbers] * 5, strict=True)
        for entry, (lease_id, first, count, has_failed, due_at_ms) in enumerate(returned):
            if entry in undelivered:
                outcomes.append(self._undeliver(lease_id, first, count, purged_below))
                continue
            reason = reasons.get(entry, "processing failed") if has_failed else released
            outcomes.append(self._return(lease_id, first, count, due_at_ms, reason))
        return outcomes

    def _undeliver(
        self, lease_id: int, first: int, count: int, purged_below: int
    ) -> SettlementOutcome:
        outcome, lease, bits = self._take(lease_id, first, count)
        if lease is not None and lease_id < purged_below:
            self.settled.add(lease.base_offset, bits)
        elif lease is not None:
            self._wait(replace(lease, history=lease.history.undelivered()), bits, 0)
        return outcome

    def _return(
        self, lease_id: int, first: int, count: int, due_at_ms: int, reason: str | None
    ) -> SettlementOutcome:
        """`reason` None: it has not failed."""
        outcome, lease, bits = self._take(lease_id, first, count)
        if lease is not None:
            if reason is None:
                self._wait(lease, bits, due_at_ms)
            else:
                if lease.history.was_lost:  # the consumer has processed these records and survived
                    cleared = replace(lease.history, was_lost=False, is_suspect=False)
                    lease = replace(lease, history=cleared)
                self._fail(lease, bits, due_at_ms, reason)
        return outcome

    def _take(
        self, lease_id: int, first: int, count: int
    ) -> tuple[SettlementOutcome, Lease | None, int]:
        """Take a run out of its lease: all of it or nothing, where what is settled counts as done.
        Gives the lease as it was, and which of its records were taken."""
        lease = self.leases.get(lease_id)
        if lease is None:
            if not count:
                return self._outcome_of_ended(lease_id), None, 0
            # Also if the lease ended with a settlement: these may have been given back before.
            is_settled = self.settled.holds_all(first, run_bits(0, count))
            return _ALREADY_SETTLED if is_settled else self._outcome_of_lost(lease_id), None, 0
        bits = lease.bits
        if count:
            bits = within(lease, first, count)
            if bits.bit_count() != count:
                shift = lease.base_offset - first
                taken = bits << shift if shift >= 0 else bits >> -shift
                if not self.settled.holds_all(first, run_bits(0, count) ^ taken):
                    return _outcome_of_missing(lease, [(first, count)]), None, 0
                if not bits:
                    return _ALREADY_SETTLED, None, 0
        self._end_lease(lease_id, lease, bits)
        return _SETTLED, lease, bits

    def _outcome_of_ended(self, lease_id: int) -> SettlementOutcome:
        if lease_id in self.settled_leases:
            return _ALREADY_SETTLED
        return self._outcome_of_lost(lease_id)

    def _outcome_of_lost(self, lease_id: int) -> SettlementOutcome:
        return _LEASE_LOST if 0 < lease_id < self.next_id else _NOT_FOUND

    # --- leases that end otherwise ---------------------------------------------------------------

    def _expire_all(self, turn: QueueTurn, log_time_ms: int) -> None:
        """Takes back the records that were not settled or extended since the leader checked."""
        held_by_lost = {session: self.held_by.get(session, 0) for session in turn.disconnected}
        for lease_id in turn.expired:
            lease = self.leases.get(lease_id)
            if lease is not None and (bits := overdue(lease, log_time_ms)):
                self._expire(lease_id, lease, bits, held_by_lost.get(lease.session, 0))

    def _expire(self, lease_id: int, lease: Lease, bits: int, held_by_lost: int = 0) -> None:
        """Ends the lease of some records. `held_by_lost` is 0 unless their consumer is lost."""
        if bits != lease.bits:
            lease = replace(lease, expired=lease.expired | bits)
        self._end_lease(lease_id, lease, bits)
        self._counts.expired_leases += 1
        if held_by_lost:
            self._take_from_lost(lease, bits, LEASE_EXPIRED, held_by_lost, is_alone=False)
        else:
            self._fail(lease, bits, 0, LEASE_EXPIRED)

    def _take_from_lost(
        self, lease: Lease, bits: int, reason: str, held_records: int, *, is_alone: bool
    ) -> None:
        """Requeues or gives up records of a lost consumer that held `held_records` in all."""
        history, has_failed = lease.history, True
        if self._machine_version >= features.SUSPECTS and not self._counts_every_delivery:
            has_limit = self._failed_attempts_max > 0
            # A consumer may be lost with 100,000 leases, most of which share one history.
            loss = history, held_records, is_alone, has_limit
            if self._last_loss is None or self._last_loss[0] != loss:
                self._last_loss = (
                    loss,
                    after_loss(
                        history,
                        held_records=held_records,
                        is_alone=is_alone,
                        has_attempt_limit=has_limit,
                    ),
                )
            history, has_failed = self._last_loss[1]
        row = Waiting(lease.base_offset, bits, history, 0)
        if has_failed:
            self._fail(row, bits, 0, reason)
        else:
            self._wait(row, bits, 0)

    def _fail(self, lease: Lease | Waiting, bits: int, due_at_ms: int, reason: str) -> None:
        self._counts.failed_records += bits.bit_count()
        attempts_max = self._failed_attempts_max
        if attempts_max and lease.history.failed_attempts + 1 >= attempts_max:
            if self._machine_version >= features.DROP_COUNTS:
                self.dropped.attempt_limit += bits.bit_count()
                self._counts.attempt_limit_dropped_records += bits.bit_count()
            self._give_up(lease, bits, reason, b"")
        else:
            self._wait(lease, bits, due_at_ms, reason)

    def _with_failure(self, history: History, reason: str) -> History:
        """One for all that fail together: a consumer may be lost with 100,000 leases."""
        kept_reason = reason if self._keeps_attempts else None
        failure = history, self._now_ms, kept_reason  # all that the result depends on
        if self._last_failure[0] != failure:
            self._last_failure = failure, history.failed(self._now_ms, kept_reason)
        return self._last_failure[1]

    def _wait(
        self, row: Lease | Waiting, bits: int, due_at_ms: int, reason: str | None = None
    ) -> None:
        """`reason` None: it has not failed. A consumer may give up a record with an empty one."""
        history = row.history if reason is None else self._with_failure(row.history, reason)
        waiting = Waiting(row.base_offset, bits, history, due_at_ms)
        if reason is None or not self._retry_rows.join(waiting, self._now_ms, self.next_id):
            self.waiting[self._new_id()] = waiting
        count = bits.bit_count()
        self.waiting_records += count
        self.delayed_records += count if due_at_ms else 0
        if reason is None:
            self._counts.released_records += count

    # --- dead letters ----------------------------------------------------------------------------

    def _give_up(
        self,
        row: Lease | Waiting,
        bits: int,
        reason: str,
        headers: bytes,
        *,
        has_failed: bool = True,
    ) -> None:
        """Turns records into dead letters. The leader bounds their number; see `is_backpressured`.

        Before machine version 5, records beyond DEAD_LETTERS_MAX were delivered again instead.
        """
        if (
            self._machine_version < features.FINAL_DEAD_LETTERS
            and self.dead_letter_records >= DEAD_LETTERS_MAX
        ):
            due_at_ms = self._now_ms + DEAD_LETTER_RETRY_MS
            self._wait(row, bits, due_at_ms, reason if has_failed else None)
            return
        number, count = self.next_dead_letter, bits.bit_count()
        self.next_dead_letter = number + count
        self.dead_letter_records += count
        self._counts.dead_letters += count
        self.dead_letters[self._new_id()] = DeadLetters(
            row.base_offset,
            bits,
            self._with_failure(row.history, reason) if has_failed else row.history,
            number,
            self._now_ms,
            reason,
            headers,
        )

    def _dead_lettered(self, below: int) -> None:
        """Those with lower numbers are stored in their topic, or nobody wants them: settled."""
        for row_id, row in list(self.dead_letters.items()):
            if row.first_number >= below:
                return
            bits = lowest(row.bits, below - row.first_number)
            self._drop_dead_letters(row_id, row, bits)
            self.settled.add(row.base_offset, bits)

    # --- sessions --------------------------------------------------------------------------------

    def has_room_for_session(self, timeout_ms: int) -> bool:
        """Returns whether another session fits. Those of pulls are bounded like their leases."""
        sessions = self.sessions
        if len(sessions) < SESSIONS_MAX:
            return True
        if self._machine_version < features.PULL_SESSIONS or len(sessions) >= PULL_SESSIONS_MAX:
            return False
        return (
            not timeout_ms or sum(1 for one in sessions.values() if one.timeout_ms) < SESSIONS_MAX
        )

    def reserve_for(self, opening: SessionOpening) -> None:
        """Opens the first session of a new queue, with exclusive use."""
        self._open_session(opening)
        self.presence[self.session_numbers[opening.session_id]] = SessionPresence(1, True)

    def _open_session(self, opening: SessionOpening) -> None:
        """One that is there already takes the new settings. Without room nothing happens:
        the leader sees that the session is not there."""
        number = self.session_numbers.get(opening.session_id)
        if number is None:
            if not self.has_room_for_session(opening.timeout_ms):
                return
            number, self.next_session = self.next_session, self.next_session + 1
            self.session_numbers[opening.session_id] = number
            self.leases_of[number] = {}
            self.held_by[number] = 0
        self.sessions[number] = Session(
            opening.session_id, opening.timeout_ms, opening.consumer_name
        )
        self.sessions_changed = True

    def _record_presence(self, turn: QueueTurn) -> None:
        self.had_consumer |= turn.had_consumer
        self.sessions_changed = True
        numbers = iter(turn.presence)
        for number, consumers, is_exclusive in zip(numbers, numbers, numbers, strict=True):
            if number in self.sessions:
                self.presence[number] = SessionPresence(consumers, bool(is_exclusive))

    def _close_session(self, number: int, *, is_lost: bool, turn: QueueTurn | None = None) -> None:
        """Ends a session. Its records may be leased again at once."""
        is_only_partition = turn is not None and turn.is_only_partition
        session = self.sessions.pop(number, None)
        if session is None:
            return
        del self.session_numbers[session.session_id]
        self.presence.pop(number, None)
        self.sessions_changed = True
        self._counts.lost_sessions += is_lost
        held_records = self.held_by[number]
        for lease_id in list(self.leases_of[number]):
            lease = self.leases[lease_id]
            self._end_lease(lease_id, lease, lease.bits)
            if is_lost:
                # With deadlines, the consumer's other leases may have expired since it died.
                is_alone = is_only_partition and held_records == 1 and not lease.expires_at_ms
                self._take_from_lost(
                    lease, lease.bits, _CONSUMER_LOST, held_records, is_alone=is_alone
                )
            elif turn is not None and self._counts_every_delivery:
                self._fail(lease, lease.bits, 0, _RELEASED)
            else:
                self._wait(lease, lease.bits, 0)
        del self.leases_of[number]
        del self.held_by[number]

    def skip_ids(self, count: int) -> None:
        """The next ones are so much higher. Consumers may have settled what they hold here, so they
        have to open new sessions."""
        for number in list(self.sessions):
            self._close_session(number, is_lost=False)
        if self.had_consumer:  # They have not left, so an auto-delete queue must stay.
            self.had_consumer, self.sessions_changed = False, True
        self.next_id += count
        self.has_changed = True

    # --- cancelling ------------------------------------------------------------------------------

    def cancel(self, offsets: tuple[int, ...], *, next_offset: int) -> bytes:
        """See CancelRecords. Looks at all rows: an operator may do that."""
        self.has_changed = True
        self.withdrawals += 1
        taken: dict[int, None] = {}
        for row_id, lease in list(self.leases.items()):
            if bits := among(lease, offsets, taken):
                self._end_lease(row_id, lease, bits)
                self.settled.add(lease.base_offset, bits)
        for row_id, waiting in list(self.waiting.items()):
            if bits := among(waiting, offsets, taken):
                self._drop_waiting(row_id, waiting, bits)
                self.settled.add(waiting.base_offset, bits)
        return bytes(self._cancel(offset, next_offset, taken) for offset in offsets)

    def _cancel(self, offset: int, next_offset: int, taken: dict[int, None]) -> SettlementOutcome:
        if offset in taken:
            return _SETTLED
        if offset < self.cursor:
            is_settled = self.settled.holds_all(offset, 1)
            return _ALREADY_SETTLED if is_settled else _NOT_FOUND
        if offset in self.cancelled or skip_gaps(offset, self._holes, self._compacted) != offset:
            return _ALREADY_SETTLED
        if offset >= next_offset:
            return _NOT_FOUND
        self.cancelled[offset] = None
        return _SETTLED

    def remove_departed(self, offsets: Sequence[int], *, next_offset: int) -> None:
        """Settles records that a redrive has removed from the partition.

        While DEPARTED_AHEAD_MAX of them lie beyond the cursor, others are left to the next trim.
        """
        if len(self.cancelled) >= DEPARTED_AHEAD_MAX:
            offsets = offsets[: bisect_right(offsets, self.cursor)]
        self.cancel(tuple(offsets), next_offset=next_offset)
        while self.cursor in self.cancelled:
            count = 1
            while self.cursor + count in self.cancelled:
                count += 1
            self._take_next(count)

    # --- what moves the whole queue --------------------------------------------------------------

    def seek(self, position: int) -> int:
        """Go on from there. Every lease and session is void. What was given up stays so below
        `position`. Returns how many records below it were not settled, those aside."""
        passed = max(0, position - self.cursor)
        if passed:
            passed -= self._gone_from(self.cursor) - self._gone_from(position)
        self.has_changed = self.sessions_changed = True
        self.seeks += 1
        for lease_id, lease in list(self.leases.items()):
            passed += below(lease, position).bit_count()
            self._end_lease(lease_id, lease, lease.bits)
        for row_id, waiting in list(self.waiting.items()):
            passed += below(waiting, position).bit_count()
            self._drop_waiting(row_id, waiting, waiting.bits)
        passed -= sum(offset < position for offset in self.cancelled)
        self._forget_cancelled(position if position > self.cursor else None)
        for table in (self.sessions, self.session_numbers, self.leases_of, self.held_by):
            table.clear()
        self.presence.clear()
        self.had_consumer = False  # as in `skip_ids`
        for row_id, row in list(self.dead_letters.items()):
            if again := row.bits ^ below(row, position):
                self._drop_dead_letters(row_id, row, again)
        self.settled.move(position)
        self.cursor = position
        return passed

    def purge_ready(self, position: int) -> None:
        """Settles the records below `position` that are neither leased nor given up."""
        self.has_changed = True
        self.withdrawals += 1
        for row_id, row in list(self.waiting.items()):
            if bits := below(row, position):
                self._drop_waiting(row_id, row, bits)
                self.settled.add(row.base_offset, bits)
        if position > self.cursor:
            self.settled.add_run(self.cursor, position)
            self.cursor = position
            self._forget_cancelled(position)
            self._leave_gap()

    def trim(self, first_offset: int) -> None:
        """Records below it are gone, whatever became of them here. None of them is a dead letter on
        its way."""
        if first_offset <= self.settled.floor:
            return
        self.has_changed = True
        self._lose([(0, first_offset)])
        self.cursor = max(self.cursor, first_offset)
        self.settled.raise_to(first_offset)
        self._forget_cancelled(first_offset)
        if self._compacted:
            self._leave_gap()

    def cut_out(self, holes: Sequence[Hole]) -> None:
        """They are new among the partition's holes, in order, and may have become one with their
        neighbours. Mostly their records are settled here; dead letters on their way are in none."""
        gone = [(hole.first_offset, hole.next_offset) for hole in holes]
        gone = [run for run in gone if not self.settled.holds_run(*run)]
        if not gone:
            return
        self.has_changed = True
        self._lose(gone)
        for first, end in gone:
            if self.cancelled:
                self.cancelled = {n: None for n in self.cancelled if not first <= n < end}
            if first <= self.cursor:
                if self.cursor < end:
                    self.cursor = end = self._holes.skip(end)
                self.settled.add_run(first, end)
        if self._compacted:
            self._leave_gap()

    def count_trimmed(self, records: int) -> None:
        """Counts pending records that retention has removed."""
        if records:
            self.has_changed = True
            self.dropped.retention += records
            self._counts.retention_dropped_records += records

    def _lose(self, gone: Sequence[tuple[int, int]]) -> None:
        """What any row has of these runs, first <= offset < end, which are in order. There may be
        200,000 rows: they are looked at once."""
        self.withdrawals += 1
        firsts, ends = [first for first, _ in gone], [end for _, end in gone]

        def lost(row: Row) -> int:
            bits, row_end = 0, row.base_offset + row.bits.bit_length()
            for at in range(bisect_right(ends, row.base_offset), bisect_left(firsts, row_end)):
                bits |= within(row, firsts[at], ends[at] - firsts[at])
            return bits

        for lease_id, lease in list(self.leases.items()):
            if bits := lost(lease):
                self._end_lease(lease_id, lease, bits)
        for row_id, waiting in list(self.waiting.items()):
            if bits := lost(waiting):
                self._drop_waiting(row_id, waiting, bits)


def _outcome_of_missing(lease: Lease, ranges: Sequence[tuple[int, int]]) -> SettlementOutcome:
    """Returns the outcome for (first, count) ranges that a live lease does not hold."""
    expired = replace(lease, bits=lease.expired)
    return _LEASE_LOST if any(within(expired, *run) for run in ranges) else _NOT_FOUND

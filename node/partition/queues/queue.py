"""Tracks the delivery state of one queue subscription in one partition.

    never leased, from `cursor` on ──► Lease ──► settled
                                       │   ▲
                        returned, lost │   │ due again
                                       ▼   │
                                      Waiting       a Lease that failed too often ──► DeadLetters

Dead letters that have nowhere to go are settled, and stay in `kept_letters` (kept_letters.py).

A transaction moves records from a Lease to a Prepared row (prepared_acks.py). They count as leased
until it ends, and are then settled or fail. The leases of named consumers, which Redis clients use,
are in the queue's `group` (redis_groups/).

The leader decides which consumer gets which record. The machine only validates and records those
decisions (update_applier.py), so scheduling can change without a new machine version.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

from cluster import features
from node.partition.accounts.account import HARMLESS_CAUSES, Account, Cause, with_total
from node.partition.cleanup.compacted import CompactedOffsets, skip_gaps
from node.partition.cleanup.holes import Hole, Holes
from node.partition.commands import (
    DEAD_LETTERS_MAX,
    DEPARTED_AHEAD_MAX,
    PULL_SESSIONS_MAX,
    QUEUE_ROWS_MAX,
    SESSIONS_MAX,
)
from node.partition.offset_bits import SettledOffsets, inclusive_ranges, range_bits, ranges_of
from node.partition.queues.kept_letters import KeptLetterTable
from node.partition.queues.rows import (
    DroppedRecords,
    History,
    Lease,
    Prepared,
    QueueCounts,
    Row,
    Session,
    Waiting,
    among,
    below,
    numbered,
    overlap,
    within,
)
from node.partition.queues.stored_failures import SegmentStore, decode_failures
from node.partition.queues.tables import (
    DeadLetterTable,
    LeaseTable,
    PreparedTable,
    RowIds,
    SessionTable,
    WaitingTable,
)
from node.partition.queues.update import DUE, QueueUpdate, SessionOpening, SettlementOutcome
from node.partition.redis_groups.group import StreamGroup

LETTER_ROWS_MAX = 50_000

_NEVER_DELIVERED = History()
_first_delivery = lru_cache(maxsize=1)(_NEVER_DELIVERED.delivered)  # An entry's leases share it.
_TRANSACTION_CHANGES_KEPT = 256


class TransactionChanges:
    """Tells the leader which queues and sessions transactions have changed, since that happens
    outside its updates. It is not replicated state."""

    __slots__ = ("_latest", "count")

    def __init__(self) -> None:
        self.count = 0
        self._latest: deque[tuple[int, str]] | None = None  # An empty deque takes 760 bytes.

    def add(self, queue: int, session_id: str = "") -> None:
        if self._latest is None:
            self._latest = deque(maxlen=_TRANSACTION_CHANGES_KEPT)
        self._latest.append((queue, session_id))
        self.count += 1

    def since(self, count: int) -> list[tuple[int, str]] | None:
        """Returns the changes that followed the first `count`, or None if some are forgotten."""
        latest = self._latest or ()
        if not 0 <= self.count - count <= len(latest):
            return None
        return [latest[at] for at in range(count - self.count, 0)]


@dataclass(slots=True)
class QueueContext:
    """Holds what the queues of one partition share."""

    holes: Holes
    compacted: CompactedOffsets
    machine_version: int  # The machine keeps it equal to its own.
    counts: QueueCounts = field(default_factory=QueueCounts)
    transaction_changes: TransactionChanges = field(default_factory=TransactionChanges)
    # The store takes these for the event log, by subscription and cause. They are not replicated.
    unreported: dict[tuple[str, Cause], int] = field(default_factory=dict, compare=False)
    segments: SegmentStore | None = field(default=None, compare=False)  # set by the store

    def count_removed(
        self,
        subscription_id: str,
        account: Account,
        cause: Cause,
        records: int,
        at_ms: int,
        *,
        is_dead_letter: bool = False,
    ) -> None:
        """Counts records that leave a queue or a stream of the partition unacknowledged."""
        account.totals = with_total(account.totals, cause, is_dead_letter, records, at_ms)
        if records > 0 and not is_dead_letter:
            key = subscription_id, cause
            self.unreported[key] = self.unreported.get(key, 0) + records
        if is_dead_letter:
            self.counts.dead_lettered_records += records
        elif cause not in HARMLESS_CAUSES:
            self.counts.removed_records += records


class Queue:
    """Combines a queue's cursor and tables, enforces its limits, and moves it as a whole.

    Invariants:
    - Each offset below `cursor` is in `settled`, in exactly one row, or held by a pending entry of
      the `group` or by the partition's MQTT session. After a seek or a resumption, a pending dead
      letter may also be in one of the others. Kept letters are in `settled`.
    - Offsets from `cursor` on have never been leased. The cursor skips those that are `cancelled`,
      compacted or in a hole, and never rests on the last two.
    """

    def __init__(
        self, number: int, subscription_id: str, position: int, context: QueueContext
    ) -> None:
        self.number = number  # identifies the queue within its partition
        self.subscription_id = subscription_id
        self.context = context
        self.cursor = position
        self.settled = SettledOffsets(position)
        self.cancelled: dict[int, None] = {}
        self.ids = RowIds()
        self.sessions = SessionTable()
        self.leases = LeaseTable(self.ids, self.sessions)
        self.waiting = WaitingTable(self.ids)
        self.dead_letters = DeadLetterTable(self.ids)
        self.kept_letters = KeptLetterTable(self.ids)
        self.prepared = PreparedTable(self.ids)
        self.group: StreamGroup | None = None
        self.dropped = DroppedRecords()
        self.account: Account | None = None  # from features.ACCOUNTS on
        self.seeks = 0  # counts them, so that work planned before a seek is recognized
        self.withdrawals = 0  # counts removals by operators or retention; not checkpointed
        self.delivered_records = self.acknowledged_records = 0  # for rates; not checkpointed
        self.has_changed = True  # since the last checkpoint
        # The leader reads the indexes of the session table under these names.
        self.session_numbers = self.sessions.numbers
        self.presence = self.sessions.presence
        self.leases_of = self.sessions.lease_ids
        self.held_by = self.sessions.held_records

    # --- reading ---------------------------------------------------------------------------------

    @property
    def next_id(self) -> int:
        return self.ids.next

    @next_id.setter
    def next_id(self, row_id: int) -> None:
        self.ids.next = row_id

    @property
    def next_session(self) -> int:
        return self.sessions.next_number

    @property
    def next_dead_letter(self) -> int:
        return self.dead_letters.next_number

    @property
    def had_consumer(self) -> bool:
        return self.sessions.had_consumer

    @property
    def leased_records(self) -> int:
        pending = 0 if self.group is None else self.group.pending.held
        return self.leases.records + self.prepared.records + pending

    @property
    def waiting_records(self) -> int:
        return self.waiting.records

    @property
    def delayed_records(self) -> int:
        return self.waiting.delayed_records

    @property
    def dead_letter_records(self) -> int:
        return self.dead_letters.records + self.kept_letters.records

    @property
    def kept_records(self) -> int:
        """The dead letters that stay without being part of the queue for its clients."""
        letters = self.dead_letters
        return self.kept_letters.records + (letters.records if letters.count_as_kept else 0)

    @property
    def given_up_records(self) -> int:
        """How many records have ever become dead letters."""
        return self.dead_letters.numbered_records - self.kept_letters.resumed_records

    @property
    def row_count(self) -> int:
        return len(self.leases) + len(self.waiting) + len(self.dead_letters) + len(self.prepared)

    @property
    def tables(self) -> tuple[Mapping[int, Row], ...]:
        """The tables of all kinds of row."""
        return self.leases, self.waiting, self.dead_letters, self.kept_letters, self.prepared

    def held_row(self, row_id: int) -> Lease | Prepared | None:
        """Returns a row whose records a consumer or its transaction holds."""
        return self.leases.get(row_id) or self.prepared.get(row_id)

    @property
    def done_below(self) -> int:
        """The offset below which all records are settled and no dead letter is pending."""
        return min(self.settled.floor, self.dead_letters_from)

    @property
    def dead_letters_from(self) -> int:
        """The lowest base offset of the pending dead letters, or `cursor` if there are none."""
        return self.dead_letters.base_offset if self.dead_letters else self.cursor

    def backlog_records(self, end: int) -> int:
        """Returns the number of records below `end` that wait for a lease."""
        removed = self._removed_from(self.cursor) - self._removed_from(end)
        return end - self.cursor - removed - len(self.cancelled) + self.waiting.records

    def pending_records(self, next_offset: int) -> int:
        """Returns the number of records that are neither settled nor given up."""
        return self.backlog_records(next_offset) + self.leased_records

    def needed(self, base: int, bits: int) -> int:
        """Returns those of the records that are unsettled, or pending or kept dead letters."""
        return self.settled.unsettled(base, bits) | self.letters_among(base, bits)

    def letters_among(self, base: int, bits: int) -> int:
        """Returns those of the records that are pending or kept dead letters."""
        count = bits.bit_length()
        found = self.kept_letters.among(base, count) if self.kept_letters else 0
        for row in self.dead_letters.values():
            if letters := within(row, base, count):
                shift = row.base_offset - base
                found |= letters << shift if shift >= 0 else letters >> -shift
        return found & bits

    def _removed_from(self, offset: int) -> int:
        return self.context.holes.above(offset)[0] + self.context.compacted.above(offset)[0]

    # --- limits ----------------------------------------------------------------------------------

    @property
    def has_room_for_rows(self) -> bool:
        """Whether more records may enter the tables from the cursor."""
        rows = len(self.leases) + len(self.waiting) + len(self.dead_letters) + len(self.prepared)
        return rows < QUEUE_ROWS_MAX

    @property
    def is_backpressured(self) -> bool:
        """Whether the leader must stop leasing, because dead letters take too much memory."""
        if self.context.machine_version < features.OWED_LETTERS:
            return self.dead_letters.records >= 2 * DEAD_LETTERS_MAX
        return len(self.dead_letters) >= LETTER_ROWS_MAX

    @property
    def moving_letters(self) -> int:
        """The dead letters that pause expiry and eviction at DEAD_LETTERS_MAX. Those that wait for
        a destination count only if their rows could soon stop deliveries. For the leader only."""
        letters = self.dead_letters
        is_old = self.context.machine_version < features.OWED_LETTERS
        if is_old or len(letters) >= LETTER_ROWS_MAX // 2:
            return letters.records
        return min(letters.records, letters.next_number - letters.number_from(letters.attempted))

    def has_room_for_session(self, timeout_ms: int) -> bool:
        """Returns whether another session fits. Those of pulls are bounded like their leases."""
        sessions = self.sessions
        version = self.context.machine_version
        if len(sessions) < SESSIONS_MAX:
            return True
        if version < features.PULL_SESSIONS or len(sessions) >= PULL_SESSIONS_MAX:
            return False
        return (
            not timeout_ms or sum(1 for one in sessions.values() if one.timeout_ms) < SESSIONS_MAX
        )

    def open_session(self, opening: SessionOpening) -> int:
        """Opens a session or updates its settings. Returns its number, or 0 if it does not fit."""
        session = Session(opening.session_id, opening.timeout_ms, opening.consumer_name)
        is_open = session.session_id in self.sessions.numbers
        fits = is_open or self.has_room_for_session(session.timeout_ms)
        return self.sessions.put(session) if fits else 0

    # --- moving the cursor -----------------------------------------------------------------------

    def lease_next(
        self, session: int, expires_at_ms: int, count: int, at_ms: int, terms: History | None = None
    ) -> None:
        """Leases the `count` records at the cursor, which must exist, at wall time `at_ms`.

        `terms` has their priority and expiry. Does nothing if the session has ended or the tables
        are full.
        """
        if session in self.sessions and self.has_room_for_rows:
            base_offset = self.cursor
            bits = self.advance(count)
            if bits:
                history = _first_delivery(at_ms) if terms is None else terms.delivered(at_ms)
                lease = Lease(base_offset, bits, history, session, expires_at_ms)
                leased = self.leases.add(lease)
                self.delivered_records += leased
                self.context.counts.delivered_records += leased
            self.has_changed = True

    def count_delivered(self, records: int) -> None:
        self.delivered_records += records
        self.context.counts.delivered_records += records

    def count_acknowledged(self, records: int, unsettled: int | None = None) -> None:
        """`unsettled` leaves out those of the records that had been removed already."""
        self.acknowledged_records += records
        self.context.counts.acknowledged_records += records
        if self.account is not None:
            self.account.acknowledged += records if unsettled is None else unsettled

    def count_filtered(self, records: int) -> None:
        if self.account is not None:
            self.account.filtered += records

    def count_removed(
        self, cause: Cause, base: int, bits: int, at_ms: int, *, is_dead_letter: bool = False
    ) -> None:
        """Counts records that the caller settles without an acknowledgement."""
        if (account := self.account) is None or not bits:
            return
        self.context.count_removed(
            self.subscription_id,
            account,
            cause,
            bits.bit_count(),
            at_ms,
            is_dead_letter=is_dead_letter,
        )
        ranges = ranges_of(base, bits)
        end = base + bits.bit_length()
        account.history = account.history.added(ranges, end, cause, is_dead_letter, at_ms)

    def advance(self, count: int, *, is_for_group: bool = False) -> int:
        """Moves the cursor over `count` offsets and settles the cancelled and removed ones.

        Returns the bits of the others, which the caller must settle or put into a row.
        """
        base_offset = self.cursor
        bits = range_bits(0, count)
        self.cursor += count
        if self.group is not None and not is_for_group:
            self.group.overtaken(base_offset, self.cursor)
        if self.cancelled:
            # Either collection may be large, so iterate over the smaller one.
            if count < len(self.cancelled):
                passed = [n for n in range(base_offset, self.cursor) if n in self.cancelled]
            else:
                passed = [n for n in self.cancelled if n < self.cursor]
            for offset in passed:
                del self.cancelled[offset]
                bits ^= 1 << (offset - base_offset)
            self.settled.add(base_offset, bits ^ range_bits(0, count))
        if self.context.holes.records:
            for hole in self.context.holes.within(base_offset, self.cursor + 1):
                first = hole.first_offset
                end = min(hole.next_offset, self.cursor)
                bits &= ~range_bits(first - base_offset, end - first)
                self.settled.add_range(first, hole.next_offset)
                self.cursor = max(self.cursor, hole.next_offset)
        if compacted := self.context.compacted:
            removed = compacted.bits(base_offset, count)
            self.settled.add(base_offset, removed)
            self.skip_gap()
            bits &= ~removed
        return bits

    def bypass_group(self, row: Waiting, bits: int) -> None:
        """Notes that records leave a waiting row other than through a read of the `group`."""
        if self.group is None or row.history.delivery_count:
            return
        if self.context.machine_version >= features.CLASSIFIED_GROUPS:
            for first, last in inclusive_ranges(row.base_offset, bits):
                self.group.overtaken(first, last + 1)

    def skip_gap(self) -> None:
        """Moves the cursor past records that are compacted or in a hole."""
        offset = skip_gaps(self.cursor, self.context.holes, self.context.compacted)
        if offset > self.cursor:
            self.settled.add_range(self.cursor, offset)
            self.cursor = offset

    def _forget_cancelled_below(self, end: int) -> None:
        self.cancelled = {offset: None for offset in self.cancelled if offset >= end}

    # --- settling without a consumer -------------------------------------------------------------

    def confirm_dead_letters(self, update: QueueUpdate, at_ms: int) -> None:
        """Settles the dead letters that the update reports as stored or discarded."""
        leaving = self.dead_letters.below(update.dead_lettered_below, update.waiting_letters)
        for row_id, row, bits in list(leaving):
            self.dead_letters.remove(row_id, row, bits)
            self.settled.add(row.base_offset, bits)
            if row.reason == DUE and not row.cause:  # A holding queue has passed them on.
                self.count_acknowledged(0, bits.bit_count())
                continue
            lost = bits & numbered(row, update.discarded_letters)
            self.count_removed(row.cause, row.base_offset, lost, at_ms)
            self.count_removed(row.cause, row.base_offset, bits ^ lost, at_ms, is_dead_letter=True)

    def keep_dead_letters(self, numbers: Sequence[int]) -> None:
        """Applies `QueueUpdate.kept_letters`."""
        letters = self.dead_letters
        for row_id, row in list(letters.rows_from(numbers[0])):
            if row.first_number >= numbers[-1]:
                break
            if bits := numbered(row, numbers):
                letters.remove(row_id, row, bits)
                self.settled.add(row.base_offset, bits)
                self.kept_letters.keep(row, bits, self.context.segments)

    def resume_dead_letters(self, encoded: bytes) -> None:
        """Applies `QueueUpdate.resumed_letters`. Letters that have left since are ignored."""
        kept = self.kept_letters
        for row_id, failure in decode_failures(encoded):
            row = kept.get(row_id)
            if row is not None and (bits := overlap(failure, row.base_offset, row.bits)):
                kept.remove(row_id, row, overlap(row, failure.base_offset, bits))
                kept.resumed_records += bits.bit_count()
                number = self.dead_letters.next_number
                self.dead_letters.add(replace(failure, bits=bits, first_number=number))

    def remove_letters(
        self,
        select: Callable[[Row], int],
        cause: Cause,
        at_ms: int,
        *,
        includes_pending: bool = False,
    ) -> int:
        """Removes and counts the kept letters that `select` returns, and returns how many."""
        removed = self.kept_letters.remove_selected(select)
        if includes_pending:
            removed += self.dead_letters.remove_selected(select)
        offsets = SettledOffsets()
        for base_offset, bits in removed:
            self.has_changed = True
            self.settled.add(base_offset, bits)
            offsets.add(base_offset, bits)
        records = sum(bits.bit_count() for _, bits in removed)
        if records and (account := self.account) is not None:
            self.context.count_removed(self.subscription_id, account, cause, records, at_ms)
            end = max(base_offset + bits.bit_length() for base_offset, bits in removed)
            ranges = (one for one in offsets.ranges() if one[0] < one[1])
            account.history = account.history.added(ranges, end, cause, False, at_ms)
        return records

    def remove_kept_within(
        self, ranges: Sequence[tuple[int, int]], cause: Cause, at_ms: int
    ) -> None:
        """Removes the kept letters in sorted (first, end) ranges, whose records were deleted."""
        if self.kept_letters:
            self.remove_letters(_selector(ranges), cause, at_ms)

    def discard_dead_letters(self, end_number: int) -> int:
        """Settles the pending dead letters below a number, and returns their count."""
        self.has_changed = True
        letters = self.dead_letters
        count_before = letters.records
        # Later rows are cheaper to remove.
        for row_id, row, bits in reversed(list(letters.below(end_number, ()))):
            letters.remove(row_id, row, bits)
            self.settled.add(row.base_offset, bits)
        return count_before - letters.records

    def cancel(self, offsets: tuple[int, ...], *, next_offset: int) -> bytes:
        """Applies CancelRecords. It scans all rows, which is acceptable for a rare request."""
        self.has_changed = True
        self.withdrawals += 1
        taken: dict[int, None] = {}
        for table in (self.leases, self.waiting, self.prepared):
            for base_offset, bits in table.remove_selected(lambda row: among(row, offsets, taken)):
                self.settled.add(base_offset, bits)
        if (group := self.group) is not None:
            taken.update((n, None) for n in offsets if group.pending.remove_range(n, n + 1))
        return bytes(
            SettlementOutcome.SETTLED if offset in taken else self._cancel(offset, next_offset)
            for offset in offsets
        )

    def _cancel(self, offset: int, next_offset: int) -> SettlementOutcome:
        """Cancels a record that is neither leased nor waiting."""
        if offset < self.cursor:
            is_settled = self.settled.holds_all(offset, 1)
            return SettlementOutcome.ALREADY_SETTLED if is_settled else SettlementOutcome.NOT_FOUND
        is_removed = skip_gaps(offset, self.context.holes, self.context.compacted) != offset
        if is_removed or offset in self.cancelled:
            return SettlementOutcome.ALREADY_SETTLED
        if offset >= next_offset:
            return SettlementOutcome.NOT_FOUND
        self.cancelled[offset] = None
        return SettlementOutcome.SETTLED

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
            self.advance(count)

    # --- changing the whole queue ----------------------------------------------------------------

    def skip_ids(self, count: int) -> None:
        """Skips `count` row ids and ends all sessions, whose leases may have been settled in
        entries that this replica lacks."""
        for lease in self._end_sessions():
            self.waiting.add(Waiting(lease.base_offset, lease.bits, lease.history, 0))
            self.context.counts.released_records += lease.bits.bit_count()
        self.next_id += count

    def _end_sessions(self) -> list[Lease]:
        self.has_changed = True
        if self.sessions.had_consumer:  # They have not left, so an auto-delete queue must stay.
            self.sessions.had_consumer = False
            self.sessions.has_changed = True
        return [lease for n in list(self.sessions) for lease in self.leases.end_session(n)]

    def seek(self, position: int, *, is_for_group: bool = False) -> int:
        """Applies SeekQueue. Returns how many skipped records were neither settled nor given up.

        The result is the same as if open transactions had ended first, whatever their outcome.
        """
        passed = max(0, position - self.cursor)
        if passed:
            passed -= self._removed_from(self.cursor) - self._removed_from(position)
        self.sessions.has_changed = True
        self.seeks += 1
        rows: tuple[Row, ...] = (
            *self._end_sessions(),
            *self.waiting.values(),
            *self.prepared.values(),
        )
        passed += sum(below(row, position).bit_count() for row in rows)
        passed -= sum(offset < position for offset in self.cancelled)
        if (group := self.group) is not None:
            held = group.pending.held
            group.pending.let_go(0, position)
            passed += held - group.pending.held
            group.pending.let_go(position, self.cursor)
            if not is_for_group:
                group.reset()
        self.waiting.remove_selected(lambda row: row.bits)
        self.prepared.remove_selected(lambda row: row.bits)
        for letters in (self.dead_letters, self.kept_letters):
            letters.remove_selected(lambda row: row.bits ^ below(row, position))
        if position > self.cursor:
            self._forget_cancelled_below(position)
        else:
            self.cancelled = {}
        self.settled.move(position)
        self.cursor = position
        return passed

    def reschedule(self, now_ms: int, step_ms: int) -> None:
        """Adapts the waiting rows to a wall time that was corrected, by `step_ms` if backward.

        A retry keeps its remaining wait. Records that were never delivered become deferred, so the
        leader derives their due times and expiries again from their corrected append times.
        """
        self.has_changed = True
        if self.group is not None:
            self.group.correct_time(now_ms)
        for row_id, row in list(self.waiting.items()):
            if not row.history.delivery_count and (row.due_at_ms or row.history.expires_at_ms):
                changed = Waiting(row.base_offset, row.bits, _NEVER_DELIVERED, now_ms)
                self.waiting.reschedule(row_id, changed)
            elif row.due_at_ms > now_ms:
                changed = replace(row, due_at_ms=max(now_ms, row.due_at_ms - step_ms))
                self.waiting.reschedule(row_id, changed)

    def purge_ready(self, position: int) -> None:
        """Settles the records below `position` that are neither leased nor given up."""
        self.has_changed = True
        self.withdrawals += 1
        if self.group is not None:
            for row in self.waiting.values():
                self.bypass_group(row, below(row, position))
        for base_offset, bits in self.waiting.remove_selected(lambda row: below(row, position)):
            self.settled.add(base_offset, bits)
        if self.group is not None and position > self.cursor:
            self.group.overtaken(self.cursor, position)
        self.skip_to(position)

    def purge(self, position: int) -> None:
        """Settles all records below `position`. Unlike a trim, it leaves none of them pending."""
        if self.group is not None:
            self.has_changed = True
            self.group.overtaken(0, position)
        self.trim(position)

    def skip_unwanted(self, position: int) -> None:
        """Skips the records up to `position`, which are not meant for this queue."""
        if position > self.cursor:
            backlog = self.backlog_records(position)
            self.skip_to(position)
            self.count_filtered(backlog - self.backlog_records(self.cursor))

    def skip_to(self, position: int) -> None:
        """Settles the records from the cursor to `position`."""
        if position > self.cursor:
            self.settled.add_range(self.cursor, position)
            self.cursor = position
            self._forget_cancelled_below(position)
            self.skip_gap()

    def trim(self, first_offset: int) -> None:
        """Settles all records below an offset. Pending dead letters stay in their table."""
        if first_offset <= self.settled.floor:
            return
        self._withdraw([(0, first_offset)])
        self.cursor = max(self.cursor, first_offset)
        self.settled.raise_to(first_offset)
        self._forget_cancelled_below(first_offset)
        if self.context.compacted:
            self.skip_gap()

    def cut_out(self, holes: Sequence[Hole]) -> None:
        """Settles the records of new holes, which are sorted and contain no pending dead letter.

        The partition may have merged them with their neighbours. Most are settled here already.
        """
        ranges = [(hole.first_offset, hole.next_offset) for hole in holes]
        ranges = [
            offset_range for offset_range in ranges if not self.settled.holds_range(*offset_range)
        ]
        if not ranges:
            return
        self._withdraw(ranges)
        for first, end in ranges:
            if self.cancelled:
                self.cancelled = {n: None for n in self.cancelled if not first <= n < end}
            if first <= self.cursor:
                if self.cursor < end:
                    self.cursor = end = self.context.holes.skip(end)
                self.settled.add_range(first, end)
        if self.context.compacted:
            self.skip_gap()

    def remove_deleted(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Settles the records of sorted (first, end) ranges that were just added to `compacted`."""
        ranges = [
            offset_range for offset_range in ranges if not self.settled.holds_range(*offset_range)
        ]
        behind = [(first, min(end, self.cursor)) for first, end in ranges if first < self.cursor]
        if behind:
            self._withdraw(behind)
            for first, end in behind:
                self.settled.add_range(first, end)
        if self.cancelled:
            for first, end in ranges:
                self.cancelled = {n: None for n in self.cancelled if not first <= n < end}
        if ranges:
            self.has_changed = True
            self.withdrawals += 1
            self.skip_gap()

    def count_trimmed(self, records: int) -> None:
        """Counts pending records that retention has removed."""
        if records:
            self.has_changed = True
            self.dropped.retention += records
            self.context.counts.retention_dropped_records += records

    def _withdraw(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Removes sorted (first, end) ranges from all rows but the dead letters. Each row is
        visited once, because there may be 200,000."""
        self.has_changed = True
        self.withdrawals += 1
        in_ranges = _selector(ranges)
        for table in (self.leases, self.waiting, self.prepared):
            if table:  # A trim visits thousands of abandoned queues.
                table.remove_selected(in_ranges)
        if self.group is not None:
            for first, end in ranges:
                self.group.pending.let_go(max(first, self.settled.floor), end)


def _selector(ranges: Sequence[tuple[int, int]]) -> Callable[[Row], int]:
    """Returns a function that finds the records of a row in sorted (first, end) ranges."""
    firsts = [first for first, _ in ranges]
    ends = [end for _, end in ranges]

    def in_ranges(row: Row) -> int:
        bits = 0
        row_end = row.base_offset + row.bits.bit_length()
        for at in range(bisect_right(ends, row.base_offset), bisect_left(firsts, row_end)):
            bits |= within(row, firsts[at], ends[at] - firsts[at])
        return bits

    return in_ranges

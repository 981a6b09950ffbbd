"""Holds the sessions of one queue and each kind of its rows, in separate tables.

A *row* is a set of records in the same state: bit i of its `bits` stands for the record at
`base_offset` + i. Checkpoints store rows in *blocks* of ROWS_PER_BLOCK consecutive ids.

A table is a dict, so that the queue's leader reads it without a Python call. Change it only through
the methods defined here, which maintain its totals, its indexes and the checkpoint's change marks.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter

from node.partition.offset_bits import BLOCK_OFFSETS, first_bit, range_bits
from node.partition.queues import rows
from node.partition.queues.lease_deadlines import reduced_to
from node.partition.queues.letter_series import INITIAL_SERIES, LetterSeries
from node.partition.queues.update import LetterCopies, LetterRoute

SETTLED_LEASES_KEPT = 1_024


SKIPPED_LETTER_NUMBERS = 1 << 48  # at each promotion of a mirror


class SessionTable(dict[int, rows.Session]):
    """Maps numbers to the open sessions. A number is never reused.

    Invariants:
    - `numbers` maps the id of each open session to its number.
    - `lease_ids` and `held_records` have an entry for each open session, which LeaseTable updates.
    - `presence` has entries only for open sessions that a protocol adapter shares.
    """

    def __init__(self) -> None:
        self.next_number = 1
        self.numbers: dict[str, int] = {}
        self.lease_ids: dict[int, dict[int, None]] = {}
        self.held_records: dict[int, int] = {}
        self.presence: dict[int, rows.SessionPresence] = {}
        self.had_consumer = False
        self.has_changed = True  # since the last checkpoint

    def put(self, session: rows.Session, number: int = 0) -> int:
        """Opens or updates a session and returns its number. Only a restore passes `number`."""
        number = number or self.numbers.get(session.session_id, 0)
        if not number:
            number = self.next_number
            self.next_number += 1
        self[number] = session
        self.numbers[session.session_id] = number
        self.track(number)
        self.has_changed = True
        return number

    def track(self, number: int) -> None:
        """Prepares a session to hold leases. A checkpoint lists leases before their sessions."""
        self.lease_ids.setdefault(number, {})
        self.held_records.setdefault(number, 0)

    def remove(self, number: int) -> None:
        """Removes a session that holds no lease."""
        del self.numbers[self.pop(number).session_id]
        del self.lease_ids[number], self.held_records[number]
        self.presence.pop(number, None)
        self.has_changed = True

    def record_presence(self, column: tuple[int, ...], *, had_consumer: bool) -> None:
        """Applies `QueueUpdate.presence` and `QueueUpdate.had_consumer`. The column has three
        values for each session: its number, how many consumers share it, and whether it is
        exclusive."""
        self.had_consumer |= had_consumer
        self.has_changed = True
        values = iter(column)
        for number, consumers, is_exclusive in zip(values, values, values, strict=True):
            if number in self:
                self.presence[number] = rows.SessionPresence(consumers, bool(is_exclusive))


class RowIds:
    """Allocates the ids of all rows of a queue, and lists the blocks of ids that have changed.

    Ids only increase, and records that move to another table get a new one. A reader, including a
    new leader, therefore finds every new row by scanning from the last id that it has seen.
    """

    __slots__ = ("changed_blocks", "next")

    def __init__(self) -> None:
        self.next = 1
        self.changed_blocks: dict[int, None] = {}  # since the last checkpoint

    def allocate(self) -> int:
        row_id = self.next
        self.next += 1
        self.changed_blocks[row_id // rows.ROWS_PER_BLOCK] = None
        return row_id


class RowTable[R: rows.Row](dict[int, R]):
    """Maps ids to rows, in ascending order. Only a restore passes a `row_id` to `add`.

    Invariants: no row is empty, `records` counts the records of all rows, and every change marks
    the row's block in `ids`.
    """

    __slots__ = ("ids", "records")

    def __init__(self, ids: RowIds) -> None:
        self.ids = ids
        self.records = 0

    @abstractmethod
    def remove(self, row_id: int, row: R, bits: int) -> None:
        """Removes the records in `bits`, and stores any rest of `row` under the same id."""

    def remove_selected(self, select: Callable[[R], int]) -> list[tuple[int, int]]:
        """Removes the bits that `select` returns for each row. Returns them with their bases."""
        removed = []
        for row_id, row in list(self.items()):
            if bits := select(row):
                self.remove(row_id, row, bits)
                removed.append((row.base_offset, bits))
        return removed


class LeaseTable(RowTable[rows.Lease]):
    """Holds the records that consumers are processing.

    Invariants:
    - Each lease belongs to an open session, and is counted in that session's totals.
    - A session without a timeout ends with its last lease.
    - `recently_settled` has the last SETTLED_LEASES_KEPT leases that ended with an acknowledgement,
      so that a repeated acknowledgement without offsets is recognized.
    """

    __slots__ = ("_sessions", "recently_settled")

    def __init__(self, ids: RowIds, sessions: SessionTable) -> None:
        super().__init__(ids)
        self.recently_settled: dict[int, None] = {}
        self._sessions = sessions

    def add(self, lease: rows.Lease, row_id: int = 0) -> int:
        """Adds a lease and returns its number of records."""
        row_id = row_id or self.ids.allocate()
        count = lease.bits.bit_count()
        self[row_id] = lease
        self.records += count
        self._sessions.lease_ids[lease.session][row_id] = None
        self._sessions.held_records[lease.session] += count
        return count

    def remove(self, row_id: int, row: rows.Lease, bits: int) -> None:
        count = bits.bit_count()
        sessions = self._sessions
        self.records -= count
        self.ids.changed_blocks[row_id // rows.ROWS_PER_BLOCK] = None
        sessions.held_records[row.session] -= count
        if rest := row.bits ^ bits:
            self[row_id] = reduced_to(row, rest)
            return
        lease_ids = sessions.lease_ids[row.session]
        del self[row_id], lease_ids[row_id]
        if not lease_ids and not sessions[row.session].timeout_ms:
            sessions.remove(row.session)

    def reschedule(self, row_id: int, lease: rows.Lease) -> None:
        """Replaces a lease with one that differs only in its deadlines."""
        self[row_id] = lease
        self.ids.changed_blocks[row_id // rows.ROWS_PER_BLOCK] = None

    def note_settled(self, row_id: int) -> None:
        self.recently_settled[row_id] = None
        if len(self.recently_settled) > SETTLED_LEASES_KEPT:
            del self.recently_settled[next(iter(self.recently_settled))]

    def end_session(self, number: int) -> list[rows.Lease]:
        """Removes an open session and returns its leases, whose records the caller must place."""
        leases = {row_id: self[row_id] for row_id in self._sessions.lease_ids[number]}
        for row_id, lease in leases.items():
            self.remove(row_id, lease, lease.bits)
        if number in self._sessions:  # It may have ended with its last lease.
            self._sessions.remove(number)
        return list(leases.values())


class WaitingTable(RowTable[rows.Waiting]):
    """Holds the records below the cursor that wait for their first or next lease.

    Invariant: `delayed_records` counts the records of the rows with a due time, even a past one.

    `changes` has the ids of the latest changed rows, for WaitingChanges. It is not replicated.
    """

    __slots__ = ("changes", "delayed_records")

    def __init__(self, ids: RowIds) -> None:
        super().__init__(ids)
        self.delayed_records = 0
        self.changes: list[int] = []

    def note_change(self, row_id: int) -> None:
        """The leader calls this too, when records of a row become due or expire."""
        self.changes.append(row_id)
        if len(self.changes) > len(self):  # It has become cheaper to visit all rows.
            self.changes = []

    def add(self, row: rows.Waiting, row_id: int = 0) -> None:
        row_id = row_id or self.ids.allocate()
        self[row_id] = row
        self.note_change(row_id)
        count = row.bits.bit_count()
        self.records += count
        self.delayed_records += count if row.due_at_ms else 0

    def enlarge(self, row_id: int, row: rows.Waiting, added_records: int) -> None:
        """Replaces a row with one that has more records."""
        self[row_id] = row
        self.note_change(row_id)
        self.records += added_records
        self.delayed_records += added_records if row.due_at_ms else 0
        self.ids.changed_blocks[row_id // rows.ROWS_PER_BLOCK] = None

    def reschedule(self, row_id: int, row: rows.Waiting) -> None:
        """Replaces a row with one that has the same records and a due time."""
        if not self[row_id].due_at_ms:
            self.delayed_records += row.bits.bit_count()
        self.enlarge(row_id, row, 0)

    def remove(self, row_id: int, row: rows.Waiting, bits: int) -> None:
        count = bits.bit_count()
        self.records -= count
        self.delayed_records -= count if row.due_at_ms else 0
        self.ids.changed_blocks[row_id // rows.ROWS_PER_BLOCK] = None
        if row.bits == bits:
            del self[row_id]
        else:
            self[row_id] = rows.Waiting(
                row.base_offset, row.bits ^ bits, row.history, row.due_at_ms
            )
        self.note_change(row_id)


class WaitingChanges:
    """Lets one reader follow a WaitingTable, at a constant average cost for each change."""

    __slots__ = ("_changes", "_position", "_table")

    def __init__(self, table: WaitingTable) -> None:
        self._table = table
        self._changes: list[int] | None = None
        self._position = 0

    def take(self, known: Iterable[int]) -> Sequence[int]:
        """Returns the ids of at least all rows that were added, changed or removed since the last
        call. `known` has the rows about which the reader keeps something."""
        changes = self._table.changes
        is_continued = changes is self._changes
        row_ids = changes[self._position :] if is_continued else [*known, *self._table]
        self._changes = changes
        if row_ids or not is_continued:
            self._position = len(changes)
        return row_ids


class PreparedTable(RowTable[rows.Prepared]):
    """Holds the records whose acknowledgement waits for the outcome of a transaction.

    Invariant: `by_transaction` lists the ids of each transaction's rows in ascending order, and has
    no empty entry.
    """

    __slots__ = ("by_transaction",)

    def __init__(self, ids: RowIds) -> None:
        super().__init__(ids)
        self.by_transaction: dict[int, dict[int, None]] = {}

    def add(self, row: rows.Prepared, row_id: int = 0) -> None:
        row_id = row_id or self.ids.allocate()
        self[row_id] = row
        self.records += row.bits.bit_count()
        self.by_transaction.setdefault(row.transaction, {})[row_id] = None

    def remove(self, row_id: int, row: rows.Prepared, bits: int) -> None:
        self.records -= bits.bit_count()
        self.ids.changed_blocks[row_id // rows.ROWS_PER_BLOCK] = None
        if row.bits != bits:
            self[row_id] = replace(row, bits=row.bits ^ bits)
            return
        row_ids = self.by_transaction[row.transaction]
        del self[row_id], row_ids[row_id]
        if not row_ids:
            del self.by_transaction[row.transaction]


class DeadLetterTable(RowTable[rows.DeadLetters]):
    """Holds the records that were given up and are not yet stored in the dead-letter topic.

    Invariants: each record has a number below `next_number`, by which that topic detects repeats.
    Numbers increase with row ids and never change.

    `route` is the latest exchange that a leader has recorded, and letter_series.py explains
    `series`. Three notes of the leader are not replicated state: the `wait_reason` for those who
    describe the queue, whether the waiting letters `count_as_kept`, and the number below which it
    has `attempted` to move all letters.
    """

    __slots__ = (
        "_base_offset",
        "_row_ids",
        "attempted",
        "count_as_kept",
        "next_number",
        "route",
        "series",
        "wait_reason",
    )

    def __init__(self, ids: RowIds) -> None:
        super().__init__(ids)
        self.next_number = 1
        self.route: LetterRoute | None = None
        self.series: tuple[LetterSeries, ...] = INITIAL_SERIES
        self.wait_reason = ""
        self.count_as_kept = False
        self.attempted = 0
        self._row_ids: list[int] = []  # the keys, for a binary search
        self._base_offset: int | None = None  # None if it must be computed again

    @property
    def first_number(self) -> int:
        """The number of the oldest letter, or `next_number` if there is none."""
        return self[self._row_ids[0]].first_number if self else self.next_number

    @property
    def base_offset(self) -> int:
        """The lowest base offset of the rows, of which there must be one."""
        if self._base_offset is None:
            self._base_offset = min(row.base_offset for row in self.values())
        return self._base_offset

    def rows_from(self, number: int) -> Iterator[tuple[int, rows.DeadLetters]]:
        """Yields the id and the row of the letters with this number or a higher one."""
        row_ids = self._row_ids
        first = bisect_right(row_ids, number, key=lambda row_id: self[row_id].end_number)
        for index in range(first, len(row_ids)):
            yield row_ids[index], self[row_ids[index]]

    def number_from(self, number: int) -> int:
        """Returns the first number from this one on that a letter has, or else `next_number`."""
        for _, row in self.rows_from(number):
            earlier = range_bits(0, first_bit(rows.numbered(row, (number, row.end_number))))
            return row.first_number + ((row.bits | row.gaps) & earlier).bit_count()
        return self.next_number

    def below(
        self, number: int, spared: Sequence[int]
    ) -> Iterator[tuple[int, rows.DeadLetters, int]]:
        """Yields the id, row and bits of the letters below a number. It leaves out the ranges in
        `spared`, which has the first and the end number of each in turn."""
        spares_oldest = spared and spared[0] <= self.first_number
        for row_id, row in self.rows_from(spared[1] if spares_oldest else 0):
            if row.first_number >= number:
                return
            bits = row.bits if row.end_number <= number else rows.numbered(row, (0, number))
            if spared:
                bits &= ~rows.numbered(row, spared)
            if bits:
                yield row_id, row, bits

    def series_of(self, number: int) -> LetterSeries:
        """Returns the series of a letter that is in the table."""
        return self.series[bisect_right(self.series, number, key=attrgetter("first_number")) - 1]

    def occupied_series(self) -> list[LetterSeries]:
        """Returns the series that still have letters."""
        oldest = ((one, self.number_from(one.first_number)) for one in self.series)
        return [one for one, n in oldest if n < self.next_number and self.series_of(n) is one]

    def begin_series(self, number: int) -> None:
        """Begins a series with a letter that has never been sent, and drops the empty ones."""
        if self and number > self.series[-1].first_number:
            occupied = self.occupied_series()
            free_slots = set(range(len(occupied) + 1)) - {one.slot for one in occupied}
            self.series = (*occupied, LetterSeries(number, min(free_slots)))

    def record_copies(self, number: int, copies: Sequence[LetterCopies]) -> None:
        """Applies `QueueUpdate.letter_copies`, unless the first of those letters has left."""
        if self.number_from(number) != number:
            return
        series = self.series_of(number)
        changed = series.with_copies(self.number_from(series.first_number), number, copies)
        self.series = tuple(changed if one is series else one for one in self.series)

    def number_after_rows(self, count: int) -> int:
        """Returns the first number beyond this many of the oldest rows."""
        return self[self._row_ids[count]].first_number if count < len(self) else self.next_number

    @property
    def waiting_below(self) -> int:
        """The number below which letters wait for a destination, or 0 if none does. It leaves
        out those that are about to pass the waiting ones. For the leader only."""
        if not (self and self.wait_reason):
            return 0
        return self.attempted if self.attempted > self.first_number else self.next_number

    @property
    def numbered_records(self) -> int:
        """How many numbers have been given out. The modulo discounts `skip_numbers`."""
        return (self.next_number - 1) % SKIPPED_LETTER_NUMBERS

    def skip_numbers(self, *, includes_pending: bool) -> None:
        """Avoids the numbers that a mirror's source may have used. Afterwards the table can only be
        written to a whole checkpoint."""
        self.next_number += SKIPPED_LETTER_NUMBERS
        if not includes_pending:
            return
        for row in self.values():
            row.first_number += SKIPPED_LETTER_NUMBERS
        if self.series != INITIAL_SERIES:
            self.series = tuple(one.renumbered(SKIPPED_LETTER_NUMBERS) for one in self.series)
        if self.route is not None and self.route.end_number:
            end_number = self.route.end_number + SKIPPED_LETTER_NUMBERS
            self.route = self.route._replace(end_number=end_number)

    def add(self, row: rows.DeadLetters, row_id: int = 0) -> None:
        """Adds a row. Unless it is restored, its `first_number` must be `next_number`."""
        row_id = row_id or self.ids.allocate()
        self[row_id] = row
        self._row_ids.append(row_id)
        if self._base_offset is not None:
            self._base_offset = min(self._base_offset, row.base_offset)
        self.records += row.bits.bit_count()
        self.next_number = max(self.next_number, row.end_number)

    def join_last(self, row: rows.DeadLetters) -> bool:
        """Adds new letters to the last row, whose times they then share, if they are like it and
        follow it closely. Returns whether it did."""
        last_id = self._row_ids[-1]
        last = self[last_id]
        gap = first_bit(row.bits)
        shift = row.base_offset + gap - last.base_offset
        is_near = last.bits.bit_length() <= shift < BLOCK_OFFSETS
        if not (is_near and last.end_number == row.first_number and last.resembles(row)):
            return False
        self[last_id] = replace(last, bits=last.bits | (row.bits >> gap) << shift)
        self.ids.changed_blocks[last_id // rows.ROWS_PER_BLOCK] = None
        self.records += row.bits.bit_count()
        self.next_number = row.end_number
        return True

    def remove(self, row_id: int, row: rows.DeadLetters, bits: int) -> None:
        count = bits.bit_count()
        rest = row.bits ^ bits
        self.records -= count
        self.ids.changed_blocks[row_id // rows.ROWS_PER_BLOCK] = None
        if not rest:
            del self[row_id], self._row_ids[bisect_left(self._row_ids, row_id)]
            if row.base_offset == self._base_offset:
                self._base_offset = None
            if not self:
                self.series = INITIAL_SERIES
            return
        # The remaining letters keep their numbers. Removed ones before them raise `first_number`,
        # and those between them become gaps.
        removed = row.gaps | bits
        removed_before = removed & range_bits(0, first_bit(rest))
        gaps = (removed ^ removed_before) & range_bits(0, rest.bit_length())
        first_number = row.first_number + removed_before.bit_count()
        self[row_id] = replace(row, bits=rest, first_number=first_number, gaps=gaps)

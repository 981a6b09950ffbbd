"""Holds back delayed records and retries until they are due.

Neighbouring future records share one deferred row, whatever their due times, priorities, expiries
and tenants. The row carries only their earliest due time. When that comes, the row is *overdue*.
The leader then reads the individual times into a *timetable*, and *promotes* the due records to
ordinary rows. Bit n of a row stands for `base_offset + n`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import heapify, heappop, heappush

from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.ready_rows import Invalidate
from node.delivery.queue.scheduling.timetable import Timetable
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.store.storage.record_index import RecordRow

TICK_MS = 250
_STALE_MAX = 1_000  # obsolete timers in the heap
_OVERDUE = 0  # in place of a timer's time. No timer is earlier, so none can replace it.


def wall_times_ms(
    appended_ms: int, at_ms: Sequence[int], after_ms: Sequence[int], deltas: Sequence[int]
) -> list[int]:
    """Returns the time of the records at these offset deltas of a batch, or 0 for a record without
    one.

    Each record has an absolute time in `at_ms`, or a time after the append in `after_ms`.
    Times are rounded up to a tick, so that neighbours can share a row and none is early.
    """
    zeros = [0] * len(deltas)
    if not at_ms and not after_ms:
        return zeros
    absolute = [at_ms[delta] for delta in deltas] if at_ms else zeros
    relative = [after_ms[delta] for delta in deltas] if after_ms else zeros
    return [
        -(-(at or appended_ms + after) // TICK_MS) * TICK_MS if at or after else 0
        for at, after in zip(absolute, relative, strict=True)
    ]


def _is_deferred(row: Waiting) -> bool:
    """Returns whether the row's records may be due later than the row."""
    return row.due_at_ms != 0 and not row.history.delivery_count


class DelayPolicy:
    """Tracks when the waiting rows of a queue are due. It implements EligibilityPolicy.

    `track` gives a row a timer, and `advance` fires it. A row of retries is then due as a whole,
    and `invalidate` tells the scheduler to ask `eligible` again. A deferred row becomes overdue
    instead, until `release` has found its due records and set a timer for the rest.
    """

    def __init__(self, queue: Queue, reader: BatchReader, invalidate: Invalidate) -> None:
        self._queue = queue
        self._reader = reader
        self._invalidate = invalidate
        self._now_ms = 0
        self._timers: list[tuple[int, int]] = []  # heap of (wall time, row id)
        # Each row's valid timer, or _OVERDUE. Entries of `_timers` that differ are obsolete.
        self._timer_of: dict[int, int] = {}
        self._overdue: list[tuple[int, int]] = []  # heap of (base offset, row id)
        self._timetables: dict[int, Timetable] = {}
        self.due_retries: dict[int, None] = {}  # rows that keep a due time although it has passed
        self._newly_due = 0

    @property
    def next_at_ms(self) -> int | None:
        return self._timers[0][0] if self._timers else None

    @property
    def overdue_from(self) -> int | None:
        """The lowest offset at which a record may be due but not yet eligible."""
        return self._overdue[0][0] if self._overdue else None

    def track(self, row_id: int, row: Waiting | None) -> None:
        """Notes that a row is new or has changed. None means that it is gone."""
        if row is None:
            self._timer_of.pop(row_id, None)
            self._timetables.pop(row_id, None)
            self.due_retries.pop(row_id, None)
            return
        # A deferred row needs a timer even for a past time, since only a timer makes it overdue.
        needs_timer = row.due_at_ms > self._now_ms or _is_deferred(row)
        is_retry = row.due_at_ms and row.history.delivery_count
        if needs_timer:
            self._set_timer(row_id, row.due_at_ms)
        elif is_retry and row_id not in self.due_retries:
            self.due_retries[row_id] = None
            self._queue.waiting.note_change(row_id)
            self._newly_due += row.bits.bit_count()

    def take_newly_due(self) -> int:
        """Returns how many retries have become due since the last call."""
        records, self._newly_due = self._newly_due, 0
        return records

    def eligible(self, row_id: int, row: Waiting) -> int:
        """Returns the bits of the row's records that may be leased."""
        if _is_deferred(row):
            return 0  # Due records are leased only from the rows to which they are promoted.
        return row.bits if row.due_at_ms <= self._now_ms else 0

    def advance(self, now_ms: int) -> None:
        """Fires timers for one time slice. If some are left, `next_at_ms` is in the past."""
        self._now_ms = now_ms
        has_time = self._reader.budget.time_slice()
        while self._timers and self._timers[0][0] <= now_ms and has_time():
            at_ms, row_id = heappop(self._timers)
            if self._timer_of.get(row_id) != at_ms:
                continue
            row = self._queue.waiting.get(row_id)
            if row is not None and _is_deferred(row):
                self._timer_of[row_id] = _OVERDUE
                heappush(self._overdue, (row.base_offset, row_id))
            else:
                del self._timer_of[row_id]
                self._invalidate(row_id)  # This leads to another call of `track`.

    def release(self, has_time: Callable[[], bool]) -> Iterator[tuple[int, int, int]]:
        """Reads the timetables of overdue rows, and yields what has to be promoted.

        Each item is a row, its due bits and the time at which the rest is due.
        """
        while self._overdue and has_time():
            _, row_id = self._overdue[0]
            if (row := self._queue.waiting.get(row_id)) is not None:
                timetable = self._timetables.setdefault(row_id, Timetable(row))
                if not timetable.read(row, self._reader, self._due_ms, self._now_ms, has_time):
                    return
                timetable.advance(self._now_ms, len(self._timetables))
                next_ms = timetable.next_ms(row)
                rest_due_ms = next_ms if row.bits & ~timetable.passed_bits else 0
                if bits := timetable.passed_bits & row.bits:
                    yield row_id, bits, rest_due_ms
                del self._timer_of[row_id]
                if rest_due_ms:
                    self._set_timer(row_id, rest_due_ms)
            heappop(self._overdue)

    def _set_timer(self, row_id: int, at_ms: int) -> None:
        """Sets the row's timer, unless it has an earlier one."""
        current_ms = self._timer_of.get(row_id)
        if current_ms is None or at_ms < current_ms:
            # A row that expires or is cancelled before it is due leaves its timer in the heap.
            if len(self._timers) > 2 * len(self._timer_of) + _STALE_MAX:
                self._timers = [
                    (due_ms, row) for row, due_ms in self._timer_of.items() if due_ms != _OVERDUE
                ]
                heapify(self._timers)
            self._timer_of[row_id] = at_ms
            heappush(self._timers, (at_ms, row_id))

    def _due_ms(self, stored: RecordRow, deltas: Sequence[int]) -> list[int]:
        appended_ms, columns = self._reader.times(stored)
        return wall_times_ms(appended_ms, columns.deliver_at_ms, columns.delay_ms, deltas)

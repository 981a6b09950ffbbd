"""Reads when the individual records of a waiting row are due, or expire.

A row stores only the earliest such time. The others stay in the record index until that one has
come. Bit n of a row stands for the offset `base_offset + n`.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Sequence

from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.partition.offset_bits import bits_at, offsets_of
from node.partition.queues.rows import Waiting
from node.store.replica.fetching import until_miss
from node.store.storage.record_index import RecordRow

# A whole timetable takes up to 32 KiB. Among more than so many, each keeps only its next times.
WHOLE_TIMETABLES_MAX = 64
TIMES_KEPT = 256
_DELTA_BITS = 17  # enough for the largest batch
_DELTA_MASK = (1 << _DELTA_BITS) - 1
NEVER_MS = (1 << (64 - _DELTA_BITS)) - 1

# Returns the wall times of the records at these positions of a batch.
TimesOf = Callable[[RecordRow, Sequence[int]], Sequence[int]]


class Timetable:
    """Holds the times of one row's records. `passed_bits` has those whose time has come."""

    __slots__ = (
        "_ahead_ms",
        "_entries",
        "_omitted_from_ms",
        "_read_bits",
        "base_offset",
        "passed_bits",
    )

    def __init__(self, row: Waiting) -> None:
        self.base_offset = row.base_offset
        self.passed_bits = 0
        self._read_bits = 0
        # Each is `(time << _DELTA_BITS) | delta`, which takes 8 bytes and sorts by time.
        self._entries = array("Q")
        self._omitted_from_ms = NEVER_MS  # the earliest time that was read but not kept
        self._ahead_ms = 0  # The times are too early once this jump of the clocks is followed.

    def next_ms(self, row: Waiting) -> int:
        """Returns a time before which no further record passes. It is 0 if some are not read."""
        if row.bits & ~self._read_bits:
            return 0
        entries = self._entries
        departed = 0
        for entry in entries:
            bit = 1 << (entry & _DELTA_MASK)
            if row.bits & bit:
                break
            self._read_bits &= ~bit
            departed += 1
        del entries[:departed]
        return min(entries[0] >> _DELTA_BITS if entries else NEVER_MS, self._omitted_from_ms)

    def read(
        self,
        row: Waiting,
        reader: BatchReader,
        times_of: TimesOf,
        now_ms: int,
        has_time: Callable[[], bool],
    ) -> bool:
        """Reads the missing times, and returns whether it is done. Raises as BatchReader does."""
        ahead_ms = reader.store.clock.ignored_jump().least_ahead_ms
        is_outdated = ahead_ms < self._ahead_ms
        self._ahead_ms = ahead_ms
        if is_outdated or self._omitted_from_ms <= now_ms:
            self._omitted_from_ms = NEVER_MS
            self._read_bits = self.passed_bits
            del self._entries[:]
        unread = row.bits & ~self._read_bits
        entries = list[int]()
        for stored, bits in until_miss(reader.split(row.base_offset, unread)):
            shift = row.base_offset - stored.base_offset  # from the row's deltas to the batch's
            deltas = offsets_of(shift, bits)
            entries += [
                (min(at_ms, NEVER_MS) << _DELTA_BITS) | (delta - shift)
                for at_ms, delta in zip(times_of(stored, deltas), deltas, strict=True)
            ]
            unread ^= bits
            if not has_time():
                break
        if entries:
            self._read_bits |= row.bits ^ unread
            self._entries = array("Q", sorted([*self._entries, *entries]))
        return not unread

    def advance(self, now_ms: int, timetable_count: int) -> dict[int, int]:
        """Extends `passed_bits` after a complete `read`. Returns the added times by offset
        delta."""
        entries = self._entries
        count = bisect_left(entries, (now_ms + 1) << _DELTA_BITS)
        passed = {entry & _DELTA_MASK: entry >> _DELTA_BITS for entry in entries[:count]}
        if passed:
            self.passed_bits |= bits_at(list(passed), max(passed) + 1)
        end = len(entries)
        if timetable_count > WHOLE_TIMETABLES_MAX and end > count + TIMES_KEPT:
            end = count + TIMES_KEPT
            self._omitted_from_ms = min(self._omitted_from_ms, entries[end] >> _DELTA_BITS)
        self._entries = entries[count:end]
        return passed

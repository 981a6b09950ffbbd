"""Tracks the log entries that hold no live records, so that they can be deleted. Once a checkpoint
covers their effects, only slightly lagging replicas need them.

Such an entry is *finished*. It either never held records, like an acknowledgement, or has lost them
to a trim.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from node.store.storage.log_sizes import STORED_OVERHEAD_BYTES

_ENTRY_BYTES = 150  # the estimated size of an entry that was applied before a restart
ROWS_AT_ONCE = 5_000  # per call of `find`; a log may keep 200,000, which would block the loop


class FinishedEntries:
    """The finished entries of one replica, as ranges of adjacent indexes.

    The partition store reports entries through `add` and `trimmed`, and each checkpoint calls
    `take` for those to delete. The ranges are only in memory, so the entries that the log kept
    across a restart are `unknown` until `find` has classified them.
    """

    def __init__(self, unknown: range = range(0)) -> None:
        self.unknown = unknown
        # A range is (first index, last index, bytes).
        self._found: list[list[int]] = []  # from `find`, ascending
        self._ranges: list[list[int]] = []  # from `add` and `restored`, ascending
        self._trimmed: list[tuple[int, int, int]] = []  # from `trimmed`, in any order

    def add(self, index: int, size: int) -> None:
        """Records that the entry just applied holds no records."""
        size += STORED_OVERHEAD_BYTES
        if self._ranges:
            first, last, range_size = self._ranges[-1]
            if last == index - 1:
                self._ranges[-1] = [first, index, range_size + size]
                return
        self._ranges.append([index, index, size])

    def find(self, with_records: Iterable[int]) -> None:
        """Classifies the next part of `unknown`. `with_records` yields the indexes of the entries
        that hold records, ascending from the start of `unknown`, and may continue beyond its end.
        """
        expected = self.unknown.start
        end = self.unknown.stop
        self.unknown = range(0)
        found: list[list[int]] = []
        for count, index in enumerate(with_records, 1):
            if index >= end:
                break
            if expected < index:
                found.append([expected, index - 1, (index - expected) * _ENTRY_BYTES])
            expected = index + 1
            if count == ROWS_AT_ONCE:
                self.unknown = range(expected, end)
                break
        if expected < end and not self.unknown:
            found.append([expected, end - 1, (end - expected) * _ENTRY_BYTES])
        self._found.extend(found)

    def trimmed(self, first: int, last: int, size: int) -> None:
        """Records that the entries from `first` to `last` have no live records left. Their deletion
        needs no checkpoint, because the command that trimmed them is committed."""
        self._trimmed.append((first, last, size))

    def restored(
        self, holes: Sequence[tuple[int, int]], stored_bytes: Callable[[int, int], int]
    ) -> None:
        """Adds the holes (deleted ranges) of a restored checkpoint, each as its first and last
        entry.

        Call this before `find`, while `unknown` still covers all entries that the log had itself.
        """
        # Later entries came from a catch-up, which skips holes. Little of them can be stored, so
        # they get a nominal size.
        self._ranges[:0] = ([first, last, 1] for first, last in holes if first >= self.unknown.stop)
        for first, last in reversed(holes):
            if first < self.unknown.stop and (size := stored_bytes(first, last)):
                self.trimmed(first, last, size)

    def bytes_below(self, below: int) -> int:
        """Returns the size of the ranges that `take` would return."""
        ranges = self._found + self._ranges
        total = sum(size for _, last, size in ranges if last < below)
        for first, last, size in self._trimmed:
            if first < below:
                total += _range_bytes_below(first, last, size, below)
        return total

    def take(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        """Removes and returns up to `count_max` ranges below the index `below`.

        A trimmed range has the size 0, which tells the log to subtract all that it has counted for
        the range. Each range is returned once, but trimmed entries may occur in two ranges.
        """
        taken: list[tuple[int, int, int]] = []
        remaining: list[tuple[int, int, int]] = []
        for first, last, size in self._trimmed:
            if first >= below or len(taken) == count_max:
                remaining.append((first, last, size))
                continue
            taken.append((first, min(last, below - 1), 0))
            if last >= below:
                remaining.append((below, last, size - _range_bytes_below(first, last, size, below)))
        self._trimmed = remaining
        for ranges in (self._found, self._ranges):
            done = 0
            for first, last, size in ranges:
                if first >= below or len(taken) >= count_max:
                    break
                if last >= below:  # Take only the lower part of this range.
                    part = _range_bytes_below(first, last, size, below)
                    taken.append((first, below - 1, part))
                    ranges[done] = [below, last, size - part]
                    break
                taken.append((first, last, size))
                done += 1
            del ranges[:done]
        return taken


def _range_bytes_below(first: int, last: int, size: int, below: int) -> int:
    """Estimates the bytes of a range below `below`, assuming entries of equal size."""
    return size * (min(last + 1, below) - first) // (last + 1 - first)

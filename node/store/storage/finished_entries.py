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
    """Holds the finished entries as ascending runs of adjacent indexes.

    `unknown` is the range of entries that the log kept across a restart. `find` must classify them
    before `take` can return them.
    """

    def __init__(self, unknown: range = range(0)) -> None:
        self.unknown = unknown
        self._found: list[list[int]] = []  # [first, last, bytes], found in `unknown`
        self._runs: list[list[int]] = []
        self._trimmed: list[tuple[int, int, int]] = []  # (first, last, bytes), in any order

    def add(self, index: int, size: int) -> None:
        size += STORED_OVERHEAD_BYTES
        if self._runs and self._runs[-1][1] == index - 1:
            run = self._runs[-1]
            run[1] = index
            run[2] += size
        else:
            self._runs.append([index, index, size])

    def find(self, with_records: Iterable[int]) -> None:
        """Classifies the next part of `unknown`. `with_records` yields the indexes of the entries
        that hold records, ascending from the start of `unknown`, and may continue beyond its end.
        """
        (expected, end), self.unknown = (self.unknown.start, self.unknown.stop), range(0)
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
        """Adds the holes of a restored checkpoint, each given by its first and last entry.

        Call this before `find`, while `unknown` still covers all entries that the log had itself.
        Later entries came from a catch-up, which fetched part of a hole only if it was not one yet.
        """
        self._runs[:0] = ([first, last, 1] for first, last in holes if first >= self.unknown.stop)
        for first, last in reversed(holes):
            if first < self.unknown.stop and (size := stored_bytes(first, last)):
                self.trimmed(first, last, size)

    def bytes_below(self, below: int) -> int:
        """Returns the size of the runs that `take` would return."""
        found = sum(run[2] for runs in (self._found, self._runs) for run in runs if run[1] < below)
        return found + sum(_run_bytes_below(*run, below) for run in self._trimmed if run[0] < below)

    def take(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        """Removes and returns runs below `below` as (first, last, bytes), where 0 bytes stands for
        all that is stored. Each run is returned once, but trimmed entries may occur in two runs."""
        taken: list[tuple[int, int, int]] = []
        kept: list[tuple[int, int, int]] = []
        for first, last, size in self._trimmed:
            if first >= below or len(taken) == count_max:
                kept.append((first, last, size))
                continue
            taken.append((first, min(last, below - 1), 0))
            if last >= below:
                kept.append((below, last, size - _run_bytes_below(first, last, size, below)))
        self._trimmed = kept
        for runs in (self._found, self._runs):
            done = 0
            while done < len(runs) and runs[done][0] < below and len(taken) < count_max:
                first, last, size = run = runs[done]
                if last < below:
                    done += 1
                    taken.append((first, last, size))
                    continue
                part = _run_bytes_below(first, last, size, below)
                taken.append((first, below - 1, part))
                run[0] = below
                run[2] = size - part
            del runs[:done]
        return taken


def _run_bytes_below(first: int, last: int, size: int, below: int) -> int:
    """Estimates the bytes of a run below `below`, assuming entries of equal size."""
    return size * (min(last + 1, below) - first) // (last + 1 - first)

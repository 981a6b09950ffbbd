"""Records what a worker of the demo did with each record.

Each offset has a byte in a mapped file, which survives when the process is killed.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path


class Tally:
    """Counts by partition and offset how often this worker has finished a record, by acknowledging
    or dead-lettering it, and how often it has retried one."""

    def __init__(self, path: Path, *, partitions: int, records: int) -> None:
        """`records` is the largest number that a partition can have."""
        with path.open("a+b") as file:
            file.truncate(2 * partitions * records)
            self._mapped = mmap.mmap(file.fileno(), 0)
        whole = memoryview(self._mapped)
        columns = [whole[at : at + records] for at in range(0, len(whole), records)]
        self.finished = columns[:partitions]
        self.retried = columns[partitions:]

    def finished_count(self) -> int:
        return sum(len(column) - bytes(column).count(0) for column in self.finished)


@dataclass(frozen=True, slots=True)
class Work:
    """Sums the tallies.

    `processed` counts the records that some worker has finished. `held_by_another` counts
    deliveries of a record that a live worker held or had finished. `again` counts records that the
    killed worker had finished but not yet acknowledged.
    """

    processed: int
    held_by_another: int
    again: int


def judge(survivors: Sequence[Tally], killed: Iterable[Tally]) -> Work:
    """Sums the tallies. A live worker finishes and retries a record at most once, so a count of
    two means a duplicate delivery."""
    processed = 0
    held_by_another = 0
    again = 0
    dead = list(killed)
    for partition in range(len(survivors[0].finished)):
        finished = _sums([tally.finished[partition] for tally in survivors])
        retried = _sums([tally.retried[partition] for tally in survivors])
        lost = _sums([tally.finished[partition] for tally in dead])
        held_by_another += sum(count - 1 for count in (*finished, *retried) if count > 1)
        for by_survivors, by_killed in zip(finished, lost, strict=False):
            if by_survivors or by_killed:
                processed += 1
            if by_survivors and by_killed:
                again += 1
    return Work(processed, held_by_another, again)


def _sums(columns: Sequence[memoryview]) -> list[int]:
    return list(map(sum, zip(*columns, strict=True)))

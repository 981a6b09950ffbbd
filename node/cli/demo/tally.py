"""What a worker did with each record, written down where it outlives the worker.

A byte for each offset in a mapped file: the kernel keeps it when the process is killed.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path


class Tally:
    """`finished` and `retried`: how often this worker acknowledged, or gave up, the record at an
    offset, and how often it asked to have it again; by partition."""

    def __init__(self, path: Path, *, partitions: int, records: int) -> None:
        """`records`: as many as a partition may have."""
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
    """`processed`: records that some worker finished. `held_by_another`: how often a record came
    to a worker although a live one had it, or was done with it. `again`: records that were finished
    once more after the death of a worker that had not been able to say so."""

    processed: int
    held_by_another: int
    again: int


def judge(survivors: Sequence[Tally], killed: Iterable[Tally]) -> Work:
    """A worker that lives finishes a record once, and asks once to have it again: so twice means
    that it was given out twice."""
    processed = held_by_another = again = 0
    dead = list(killed)
    for partition in range(len(survivors[0].finished)):
        finished = _sums([tally.finished[partition] for tally in survivors])
        retried = _sums([tally.retried[partition] for tally in survivors])
        lost = _sums([tally.finished[partition] for tally in dead])
        held_by_another += sum(count - 1 for count in (*finished, *retried) if count > 1)
        processed += sum(map(bool, map(max, finished, lost)))
        again += sum(map(bool, map(min, finished, lost)))
    return Work(processed, held_by_another, again)


def _sums(columns: Sequence[memoryview]) -> list[int]:
    return list(map(sum, zip(*columns, strict=True)))

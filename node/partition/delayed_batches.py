"""Finds the batches that retention by age must keep because they contain delayed records.

A batch's age counts from its latest due time. Due times do not rise with offsets, so the leader
scans the record index as batches become old by append time, and remembers the exceptions. The
batches around them are removed as holes. A new leader rebuilds this state from the index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, run_bits

# One step stops after this much work, in index rows. A delayed batch costs one more row for every
# _DUE_TIMES_PER_ROW records.
ROWS_PER_STEP = 4_000
_DUE_TIMES_PER_ROW = 32


class BatchDue(NamedTuple):
    """A batch and the latest due time of its records, or 0 if none is delayed."""

    base_offset: int
    next_offset: int
    due_at_ms: int


# Iterates over the batches from the one that contains an offset, or else from the next one.
ScanBatches = Callable[[int], Iterator[BatchDue]]


@dataclass(slots=True)
class _Block:
    """The kept offsets of one block, and the earliest due time among their batches."""

    bits: int
    due_at_ms: int


class DelayedBatches:
    """Tracks the kept batches below `scanned_end`; retention by age must not pass that offset."""

    def __init__(self) -> None:
        self.scanned_end = 0
        self._blocks: dict[int, _Block] = {}
        self._cutoff_ms = 0
        self._rows_left = 0

    def advance(self, scan: ScanBatches, first_offset: int, end: int, cutoff_ms: int) -> None:
        """Scans one step towards `end`, keeping the batches due at or after `cutoff_ms`."""
        if cutoff_ms < self._cutoff_ms:  # a longer retention may keep batches that were passed
            self.scanned_end, self._blocks = 0, {}
        self._cutoff_ms, self._rows_left = cutoff_ms, ROWS_PER_STEP
        self.scanned_end = max(self.scanned_end, first_offset)
        while self.scanned_end < end and self._rows_left > 0:
            number = self.scanned_end // BLOCK_OFFSETS
            stop = min(end, (number + 1) * BLOCK_OFFSETS)
            self._scan(scan, self.scanned_end, stop, self._blocks.get(number))
            self.scanned_end = stop
        for number, block in list(self._blocks.items()):
            stop = min(self.scanned_end, (number + 1) * BLOCK_OFFSETS)
            if stop <= first_offset:
                del self._blocks[number]
            elif block.due_at_ms < cutoff_ms and self._rows_left > 0:
                self._scan(scan, max(first_offset, number * BLOCK_OFFSETS), stop, None)

    def needed(self, machine: PartitionMachine, first_offset: int) -> dict[int, int]:
        """Returns the kept offsets from `first_offset` on, as bits by block number.

        Records that every queue has settled are left out, so that a purge frees their space.
        """
        needed = {}
        for number, block in self._blocks.items():
            skipped = min(BLOCK_OFFSETS, max(0, first_offset - number * BLOCK_OFFSETS))
            bits = block.bits >> skipped << skipped
            settled = bits if len(machine.queues) else 0
            for queue in machine.queues:
                settled &= queue.settled.block(number)
                if not settled:
                    break
            if bits != settled:
                needed[number] = bits ^ settled
        return needed

    def _scan(self, scan: ScanBatches, first: int, end: int, block: _Block | None) -> None:
        """Stores `block` together with the kept offsets of a range that lies in that block."""
        for batch in scan(first):
            self._rows_left -= 1
            if batch.due_at_ms:
                self._rows_left -= (batch.next_offset - batch.base_offset) // _DUE_TIMES_PER_ROW
            if batch.base_offset >= end:
                break
            if batch.due_at_ms and batch.due_at_ms >= self._cutoff_ms:
                begin = max(first, batch.base_offset)
                block = block or _Block(0, batch.due_at_ms)
                block.bits |= run_bits(begin % BLOCK_OFFSETS, min(end, batch.next_offset) - begin)
                block.due_at_ms = min(block.due_at_ms, batch.due_at_ms)
        # Reinserting moves the block to the end, so that rescans take turns.
        self._blocks.pop(first // BLOCK_OFFSETS, None)
        if block is not None:
            self._blocks[first // BLOCK_OFFSETS] = block

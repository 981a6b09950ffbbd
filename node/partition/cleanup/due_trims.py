"""Decides, on a partition's leader, which records retention removes with a Trim command.

A Trim removes a prefix of the partition, and *holes*: ranges of batches between records that stay.
Sets of offsets are bitmaps, one for each *block*: bit i of block `number` stands for the offset
`number` * BLOCK_OFFSETS + i.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from node.partition.cleanup.consumed import ConsumedBatches, RemovableRecords
from node.partition.cleanup.retention import FindBatch, first_offset_by_bytes, first_offset_by_time
from node.partition.cleanup.scattered import ScatteredRecords, has_scattered_letters
from node.partition.commands import Compact, Stamp, Trim
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, by_block, inclusive_ranges

# One step stops after this much work, in index rows. A delayed batch costs one more row for every
# _DUE_TIMES_PER_ROW records.
ROWS_PER_STEP = 1_000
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
    """The kept offsets of one block, and the earliest and latest due time among their batches."""

    bits: int
    due_at_ms: int
    last_due_at_ms: int = 0


class DelayedBatches:
    """Finds the old batches that retention by age must keep, because they have delayed records.

    It has checked the batches below `scanned_end`, so retention by age must not pass that offset.

    A batch's age counts from its latest due time. Due times do not rise with offsets, so the leader
    scans the record index as batches become old by append time, and remembers the exceptions. The
    batches around them are removed as holes. A new leader rebuilds this state from the index.
    """

    def __init__(self) -> None:
        self.scanned_end = 0
        self._blocks: dict[int, _Block] = {}  # by number, in the order of their next rescan
        self._cutoff_ms = 0  # of the latest step
        self._rows_left = 0  # what remains of that step's ROWS_PER_STEP

    def advance(self, scan: ScanBatches, first_offset: int, end: int, cutoff_ms: int) -> None:
        """Scans one step towards `end`, keeping the batches due at or after `cutoff_ms`."""
        if cutoff_ms < self._cutoff_ms:  # a longer retention may keep batches that were passed
            self.scanned_end = 0
            self._blocks = {}
        self._cutoff_ms = cutoff_ms
        self._rows_left = ROWS_PER_STEP
        self.scanned_end = max(self.scanned_end, first_offset)
        if self.scanned_end < end:
            self._scan_ahead(scan, end)
        self._release_expired(scan, first_offset, cutoff_ms)

    def _release_expired(self, scan: ScanBatches, first_offset: int, cutoff_ms: int) -> None:
        """Forgets trimmed and wholly expired blocks, and rescans partly expired ones."""
        for number, block in list(self._blocks.items()):
            stop = min(self.scanned_end, (number + 1) * BLOCK_OFFSETS)
            if stop <= first_offset or block.last_due_at_ms < cutoff_ms:
                del self._blocks[number]
            elif block.due_at_ms < cutoff_ms and self._rows_left > 0:
                self._rescan(scan, max(first_offset, number * BLOCK_OFFSETS), stop)

    def needed(self, machine: PartitionMachine, first_offset: int) -> dict[int, int]:
        """Returns the kept offsets from `first_offset` on, as bits by block number.

        Records that every queue has settled are left out, so that a purge frees their space.
        """
        needed = {}
        for number, block in self._blocks.items():
            skipped = min(BLOCK_OFFSETS, max(0, first_offset - number * BLOCK_OFFSETS))
            bits = (block.bits >> skipped) << skipped  # without the offsets below `first_offset`
            settled = bits if len(machine.queues) else 0
            for queue in machine.queues:
                settled &= queue.settled.block(number)
                if not settled:
                    break
            if bits != settled:
                needed[number] = bits ^ settled
        return needed

    def _scan_ahead(self, scan: ScanBatches, end: int) -> None:
        for batch in takewhile(lambda batch: batch.base_offset < end, scan(self.scanned_end)):
            if self._rows_left <= 0:
                return
            self._check(batch, batch.base_offset, batch.next_offset)
            self.scanned_end = batch.next_offset
        self.scanned_end = max(self.scanned_end, end)

    def _rescan(self, scan: ScanBatches, first: int, end: int) -> None:
        """Rebuilds one block. That moves it behind the others, so rescans take turns."""
        # Read first: a damaged row must not leave the block's records unprotected.
        batches = list(takewhile(lambda batch: batch.base_offset < end, scan(first)))
        del self._blocks[first // BLOCK_OFFSETS]
        for batch in batches:
            self._check(batch, max(first, batch.base_offset), min(end, batch.next_offset))

    def _check(self, batch: BatchDue, first: int, end: int) -> None:
        """Keeps the given range of the batch unless its due time is before the cutoff."""
        self._rows_left -= 1
        if not batch.due_at_ms:
            return
        self._rows_left -= (batch.next_offset - batch.base_offset) // _DUE_TIMES_PER_ROW
        if batch.due_at_ms >= self._cutoff_ms:
            for number, bits in by_block(first, end):
                block = self._blocks.setdefault(number, _Block(0, batch.due_at_ms))
                block.bits |= bits
                block.due_at_ms = min(block.due_at_ms, batch.due_at_ms)
                block.last_due_at_ms = max(block.last_due_at_ms, batch.due_at_ms)


class DueTrims:
    """Combines a partition's retention limits into one Trim at a time.

    Each call of `next` does bounded work, and continues where the previous one stopped.
    `is_partial` means that old batches remain unchecked, so the caller should call again soon.
    `compactions` are due together with the last result, and remove records among kept letters.
    """

    def __init__(self, scan: ScanBatches) -> None:
        self.is_partial = False
        self.compactions: list[Compact] = []
        self._scan = scan
        self._scattered = ScatteredRecords()
        self._consumed = ConsumedBatches()
        self._delayed = DelayedBatches()

    @property
    def is_exhausted(self) -> bool:
        """Whether the last call of `next` has checked the whole partition, and found no hole."""
        return self._consumed.is_exhausted and self._scattered.is_exhausted and not self.is_partial

    def _scan_aged(self, machine: PartitionMachine, batch_at: FindBatch, cutoff_ms: int) -> int:
        """Checks more of the batches that are too old by append time for delayed records.

        Returns the end of those checked so far. Sets `is_partial` if more remain.
        """
        end = first_offset_by_time(
            batch_at,
            first_offset=machine.first_offset,
            next_offset=machine.stable_offset,
            append_time_ms_min=cutoff_ms,
        )
        self._delayed.advance(self._scan, machine.first_offset, end, cutoff_ms)
        self.is_partial = self._delayed.scanned_end < end
        return min(self._delayed.scanned_end, end)

    def next(
        self,
        machine: PartitionMachine,
        stamp: Stamp,
        batch_at: FindBatch,
        *,
        cutoff_ms: int | None,
        retention_bytes: int,
        consumed_by: Sequence[str],
    ) -> Trim | None:
        """Returns the trim that is due, if any. Records from before `cutoff_ms` are too old, and
        a size limit of 0 is disabled. The trim also covers redriven dead letters, and records that
        all subscriptions in `consumed_by` have settled."""
        first_offset = machine.first_offset
        self.is_partial = False
        if retention_bytes > 0:
            first_offset = first_offset_by_bytes(
                batch_at,
                first_offset=first_offset,
                next_offset=machine.stable_offset,
                stored_bytes_ever=machine.stored_bytes_ever,
                bytes_max=retention_bytes,
            )
        if consumed_by:
            first_offset = max(first_offset, min(map(machine.done_below, consumed_by)))
        first_offset = max(first_offset, machine.redrives.departed.floor)
        expired_end = first_offset
        delayed: dict[int, int] = {}
        if cutoff_ms is not None:
            aged_end = self._scan_aged(machine, batch_at, cutoff_ms)
            expired_end = max(expired_end, aged_end)
            # The prefix ends at the first delayed batch. Expired batches beyond it become holes.
            kept_from = expired_end
            delayed = self._delayed.needed(machine, first_offset)
            if delayed:
                kept_from = min(kept_from, _batch_start(batch_at, _lowest_offset(delayed)))
            first_offset = max(first_offset, kept_from)
        for queue in machine.queues:
            if queue.dead_letters:  # Their records have yet to be copied.
                first_offset = min(first_offset, queue.dead_letters_from)
            if queue.kept_letters:
                first_offset = min(first_offset, _lowest_offset(queue.kept_letters.blocks))
        first_offset = max(first_offset, machine.first_offset)
        is_scattered = has_scattered_letters(machine) and not machine.compacted.is_full
        removable = RemovableRecords(
            machine, consumed_by, expired_end, delayed, skips_compacted=is_scattered
        )
        if is_scattered:
            self.compactions = self._scattered.find(machine, removable, stamp, batch_at)
        else:
            self.compactions = []
            self._scattered = ScatteredRecords()
        holes_from = max(first_offset, self._scattered.clean_below)
        holes = self._consumed.find(machine, removable, batch_at, first_offset=holes_from)
        is_due = holes or first_offset > machine.first_offset
        return Trim(stamp, first_offset, holes) if is_due else None


def _lowest_offset(bits_by_block: dict[int, int]) -> int:
    number = min(bits_by_block)
    offset, _ = next(inclusive_ranges(number * BLOCK_OFFSETS, bits_by_block[number]))
    return offset


def _batch_start(batch_at: FindBatch, offset: int) -> int:
    batch = batch_at(offset)
    return offset if batch is None else min(offset, batch.base_offset)

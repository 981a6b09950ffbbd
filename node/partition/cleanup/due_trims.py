"""Decides, on a partition's leader, which records retention removes with a Trim command.

A Trim removes a prefix of the partition, and *holes*: ranges of batches between records that stay.
Sets of offsets are bitmaps, one for each *block*: bit i of block `number` stands for the offset
`number` * BLOCK_OFFSETS + i.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from math import inf
from typing import NamedTuple

from node.partition.cleanup.consumed import ConsumedBatches, RemovableRecords, below
from node.partition.cleanup.retention import FindBatch, first_offset_by_bytes, first_offset_by_time
from node.partition.cleanup.scattered import (
    ScatteredRecords,
    is_too_scattered_for_holes,
    keeps_records,
)
from node.partition.commands import Compact, Stamp, Trim
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, by_block, inclusive_ranges
from node.partition.queues.queue import Queue

# One step stops after this much work, in index rows. A delayed batch costs one more row for every
# _DUE_TIMES_PER_ROW records.
ROWS_PER_STEP = 1_000
_DUE_TIMES_PER_ROW = 32


class BatchDue(NamedTuple):
    """A batch and the latest due time of its records, or 0 if none is delayed.

    Bit i of `bits` is set if the record at `base_offset` + i is due at or after the cutoff of the
    scan, and `first_due_at_ms` is the earliest such time. If only the latest time is known, all
    bits are set and the earliest is 0.
    """

    base_offset: int
    next_offset: int
    due_at_ms: int = 0
    bits: int = 0
    first_due_at_ms: int = 0


# Takes an offset and a cutoff. Iterates over the batches from the one that contains the offset, or
# else from the next one.
ScanBatches = Callable[[int, int], Iterator[BatchDue]]


class RetentionRules(NamedTuple):
    """Says which records a partition removes, apart from the dead letters that were redriven."""

    cutoff_ms: int | None = None  # Earlier records are too old.
    bytes_max: int = 0  # 0 disables the size limit.
    consumed_by: Sequence[str] = ()  # A record goes once all these subscriptions have settled it.
    kept_for: Sequence[str] = ()  # Its age removes no record that one of these still needs.


@dataclass(slots=True)
class _Block:
    """The kept offsets of one block, and the earliest and latest due time among them."""

    bits: int
    due_at_ms: int
    last_due_at_ms: int = 0


class DelayedBatches:
    """Finds the delayed records that retention by age must keep in old batches.

    It has checked the batches below `scanned_end`, so retention by age must not pass that offset.

    A record's age counts from its due time. Due times do not rise with offsets, so the leader scans
    the record index as batches become old by append time, and remembers the exceptions. A new
    leader rebuilds this state from the index.
    """

    def __init__(self) -> None:
        self.scanned_end = 0
        self._blocks: dict[int, _Block] = {}  # by number, in the order of their next rescan
        self._cutoff_ms = 0  # of the latest step
        self._rows_left = 0  # what remains of that step's ROWS_PER_STEP

    def advance(self, scan: ScanBatches, first_offset: int, end: int, cutoff_ms: int) -> None:
        """Scans one step towards `end`, keeping the records due at or after `cutoff_ms`."""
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

    @property
    def first_due_at_ms(self) -> float:
        return min((block.due_at_ms for block in self._blocks.values()), default=inf)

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
        batches = scan(self.scanned_end, self._cutoff_ms)
        for batch in takewhile(lambda batch: batch.base_offset < end, batches):
            if self._rows_left <= 0:
                return
            self._check(batch, batch.base_offset, batch.next_offset)
            self.scanned_end = batch.next_offset
        self.scanned_end = max(self.scanned_end, end)

    def _rescan(self, scan: ScanBatches, first: int, end: int) -> None:
        """Rebuilds one block. That moves it behind the others, so rescans take turns."""
        # Read first: a damaged row must not leave the block's records unprotected.
        batches = list(
            takewhile(lambda batch: batch.base_offset < end, scan(first, self._cutoff_ms))
        )
        del self._blocks[first // BLOCK_OFFSETS]
        for batch in batches:
            self._check(batch, max(first, batch.base_offset), min(end, batch.next_offset))

    def _check(self, batch: BatchDue, first: int, end: int) -> None:
        """Keeps the batch's delayed records within the given range."""
        self._rows_left -= 1
        if not batch.due_at_ms:
            return
        self._rows_left -= (batch.next_offset - batch.base_offset) // _DUE_TIMES_PER_ROW
        for number, in_range in by_block(first, end) if batch.bits else ():
            shift = batch.base_offset - number * BLOCK_OFFSETS
            if bits := in_range & (batch.bits << shift if shift >= 0 else batch.bits >> -shift):
                block = self._blocks.setdefault(number, _Block(0, batch.first_due_at_ms))
                block.bits |= bits
                block.due_at_ms = min(block.due_at_ms, batch.first_due_at_ms)
                block.last_due_at_ms = max(block.last_due_at_ms, batch.due_at_ms)


class Expiry(NamedTuple):
    """Describes the records that a partition's rules remove. All below `first_offset` go."""

    first_offset: int
    removable: RemovableRecords
    removes_singly: bool  # A dead letter or a delayed record may stay among the others.


class DueTrims:
    """Combines a partition's retention limits into one Trim at a time.

    Each call of `next` does bounded work, and continues where the previous one stopped.
    `is_partial` means that old batches remain unchecked, so the caller should call again soon.
    `compactions` are due together with the last result, and remove what it leaves of the batches
    around dead letters and delayed records.
    """

    def __init__(self, scan: ScanBatches) -> None:
        self.is_partial = False
        self.compactions: list[Compact] = []
        self.removes_singly = False
        self.has_more = False  # Single records may be due in the next call, even without a change.
        self.expired_end = 0  # The age and size limits have not reached the records from here on.
        self._scan = scan
        self._scattered = ScatteredRecords()
        self._consumed = ConsumedBatches()
        self._delayed = DelayedBatches()

    @property
    def is_exhausted(self) -> bool:
        """Whether the last call of `next` has checked the whole partition, and found no hole."""
        return self._consumed.is_exhausted and self._scattered.is_exhausted and not self.is_partial

    def oldest_time_ms(self, machine: PartitionMachine, batch_at: FindBatch) -> float:
        """Returns the earliest time from which the age of a record counts. It leaves out the dead
        letters that the last call of `next` has passed."""
        if not self.removes_singly:
            oldest = batch_at(machine.first_offset)
            return inf if oldest is None else oldest.append_time_ms
        oldest = batch_at(max(machine.first_offset, self.expired_end))
        return min(inf if oldest is None else oldest.append_time_ms, self._delayed.first_due_at_ms)

    def next(
        self, machine: PartitionMachine, stamp: Stamp, batch_at: FindBatch, rules: RetentionRules
    ) -> Trim | None:
        """Returns the trim that is due, if any."""
        first_offset, removable, self.removes_singly = self.expiry(machine, batch_at, rules)
        self.expired_end = removable.expired_end
        holes_from = first_offset
        if self.removes_singly and is_too_scattered_for_holes(machine):
            removable.skip_compacted(machine)
            holes_from = max(first_offset, self._scattered.clean_below)
        holes = self._consumed.find(machine, removable, batch_at, first_offset=holes_from)
        trim = Trim(stamp, first_offset, holes)
        is_due = bool(holes) or first_offset > machine.first_offset
        if self.removes_singly:
            self.compactions = self._scattered.find(machine, removable, trim, batch_at)
        else:
            self.compactions = []
            self._scattered = ScatteredRecords()
        self.has_more = self.removes_singly and (is_due or self._scattered.has_more)
        return trim if is_due else None

    def expiry(
        self, machine: PartitionMachine, batch_at: FindBatch, rules: RetentionRules
    ) -> Expiry:
        """Returns what the rules remove. It is complete unless the call sets `is_partial`."""
        self.is_partial = False
        exceeding_end = _end_without_age(machine, batch_at, rules)
        first_offset = exceeding_end
        expired_end = exceeding_end
        delayed: dict[int, int] = {}
        if rules.cutoff_ms is not None:
            aged_end = self._scan_aged(machine, batch_at, rules.cutoff_ms, rules.kept_for)
            expired_end = max(expired_end, aged_end)
            delayed = self._delayed.needed(machine, exceeding_end)
            # The prefix ends at the first batch that stays. Expired batches beyond it become holes.
            needed = list(map(machine.done_below, rules.kept_for))
            if delayed:
                needed.append(_lowest_offset(delayed))
            first_offset = max(first_offset, _before_batches(batch_at, aged_end, needed))
        letters = [_lowest_offset(q.kept_letters.blocks) for q in machine.queues if q.kept_letters]
        first_offset = _before_batches(batch_at, first_offset, letters)
        for queue in machine.queues:
            if queue.dead_letters:  # Their records have yet to be copied.
                first_offset = min(first_offset, queue.dead_letters_from)
        kept_for = list(filter(None, map(machine.queues.get, rules.kept_for)))
        held = partial(_held_despite_age, delayed, kept_for, exceeding_end)
        removable = RemovableRecords(machine, rules.consumed_by, expired_end, held)
        now_ms = machine.wall_time_ms
        has_kept = bool(delayed) or any(keeps_records(queue, now_ms) for queue in machine.queues)
        removes_singly = has_kept and not machine.compacted.is_full
        return Expiry(max(first_offset, machine.first_offset), removable, removes_singly)

    def _scan_aged(
        self,
        machine: PartitionMachine,
        batch_at: FindBatch,
        cutoff_ms: int,
        kept_for: Sequence[str],
    ) -> int:
        """Checks more of the batches that are too old by append time for delayed records.

        Returns the end of those checked so far. Sets `is_partial` if more remain.
        """
        end = first_offset_by_time(
            batch_at,
            first_offset=machine.first_offset,
            next_offset=machine.stable_offset,
            append_time_ms_min=cutoff_ms,
        )
        for subscription_id in kept_for:  # It has settled nothing beyond this offset.
            queue = machine.queues.get(subscription_id)
            end = min(end, machine.done_below(subscription_id) if queue is None else queue.cursor)
        self._delayed.advance(self._scan, machine.first_offset, end, cutoff_ms)
        self.is_partial = self._delayed.scanned_end < end
        return min(self._delayed.scanned_end, end)


def _end_without_age(machine: PartitionMachine, batch_at: FindBatch, rules: RetentionRules) -> int:
    """Returns the end of the prefix that exceeds the size limit, is consumed or was redriven."""
    end = max(machine.first_offset, machine.redrives.departed.floor)
    if rules.bytes_max > 0:
        size_end = first_offset_by_bytes(
            batch_at,
            first_offset=machine.first_offset,
            next_offset=machine.stable_offset,
            stored_bytes_ever=machine.stored_bytes_ever,
            bytes_max=rules.bytes_max,
        )
        end = max(end, size_end)
    return max(end, min(map(machine.done_below, rules.consumed_by), default=0))


def _held_despite_age(
    delayed: dict[int, int], kept_for: list[Queue], first_offset: int, number: int
) -> int:
    """Returns the records of a block, from `first_offset` on, that their age does not remove."""
    held = delayed.get(number, 0)
    for queue in kept_for:
        held |= ~queue.settled.block(number)
    return held & ~below(first_offset, number)


def _lowest_offset(bits_by_block: dict[int, int]) -> int:
    number = min(bits_by_block)
    offset, _ = next(inclusive_ranges(number * BLOCK_OFFSETS, bits_by_block[number]))
    return offset


def _before_batches(batch_at: FindBatch, end: int, offsets: list[int]) -> int:
    """Lowers the end of a prefix so that it spares the batches of these offsets."""
    if not offsets or (lowest := min(offsets)) > end:
        return end
    batch = batch_at(lowest)
    return lowest if batch is None else min(lowest, batch.base_offset)

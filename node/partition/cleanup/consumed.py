"""Finds the batches that no subscription needs although older records remain.

The leader removes them with a Trim command. Records are settled individually, but only whole
batches can be removed. Ranges of settled records are therefore looked up in the record index, the
longest first and a limited number at a time.

Sets of offsets are bitmaps, one for each *block*: bit i of block `number` stands for the offset
`number` * BLOCK_OFFSETS + i. A *hole* is a range of removed batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import nlargest
from itertools import chain, islice

from node.partition.cleanup.compacted import CompactedOffsets
from node.partition.cleanup.holes import Hole
from node.partition.cleanup.retention import FindBatch
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import (
    BLOCK_OFFSETS,
    by_block,
    inclusive_ranges,
    range_bits,
    split_by_block,
)

_RANGES_PER_SCAN = 10_000
_OFFSETS_PER_SCAN = 4_096 * BLOCK_OFFSETS
_LOOKED_UP_AT_ONCE = 200

OffsetRange = tuple[int, int]  # first <= offset < end


class ConsumedBatches:
    """Scans a part of the partition on each call, and starts again after reaching the end."""

    def __init__(self) -> None:
        self.is_exhausted = False  # The last call has covered the partition, and found nothing.
        self._resume_offset = 0  # where the next scan begins; 0 after a scan that reached the end
        self._without_batch: dict[OffsetRange, None] = {}  # ranges known to contain no whole batch

    def find(
        self,
        machine: PartitionMachine,
        removable: RemovableRecords,
        batch_at: FindBatch,
        *,
        first_offset: int,
    ) -> tuple[Hole, ...]:
        """Returns removable batches from `first_offset` on, but never the last batch."""
        end = min(removable.end, machine.stable_offset, machine.next_offset - 1)
        begin = max(first_offset, self._resume_offset)
        removable_ranges = self._scan(machine, removable, begin, end)
        holes = self._look_up(machine, batch_at, removable_ranges)
        has_scanned_all = begin == first_offset and not self._resume_offset
        self.is_exhausted = has_scanned_all and len(self._without_batch) == len(removable_ranges)
        return tuple(sorted(holes))

    def _scan(
        self, machine: PartitionMachine, removable: RemovableRecords, begin: int, end: int
    ) -> list[OffsetRange]:
        """Returns the removable ranges within the limits of one scan, and notes where to resume."""
        self._resume_offset = begin + _OFFSETS_PER_SCAN if end - begin > _OFFSETS_PER_SCAN else 0
        end = min(end, begin + _OFFSETS_PER_SCAN)
        removable_ranges = list(islice(_ranges(machine, removable, begin, end), _RANGES_PER_SCAN))
        if len(removable_ranges) == _RANGES_PER_SCAN:
            _, self._resume_offset = removable_ranges[-1]
        return removable_ranges

    def _look_up(
        self, machine: PartitionMachine, batch_at: FindBatch, removable_ranges: list[OffsetRange]
    ) -> list[Hole]:
        """Returns the whole batches of the longest ranges, and remembers the ranges that have
        none."""
        without_batch = {
            offset_range: None
            for offset_range in removable_ranges
            if offset_range in self._without_batch
        }
        candidates = (
            offset_range
            for offset_range in removable_ranges
            if offset_range not in without_batch and machine.holes.has_room_for(*offset_range)
        )
        holes = []
        for offset_range in nlargest(_LOOKED_UP_AT_ONCE, candidates, key=_length):
            if hole := _whole_batches(machine, batch_at, *offset_range):
                holes.append(hole)
            else:
                without_batch[offset_range] = None
        self._without_batch = without_batch
        return holes


def _length(offset_range: OffsetRange) -> int:
    first, end = offset_range
    return end - first


class RemovableRecords:
    """Lists the records that all the subscriptions have settled, that are too old, or that were
    redriven. All of them lie below `end`.

    Below `expired_end`, only dead letters and the `held` records are needed, which a function
    returns as the bits of a block.
    """

    def __init__(
        self,
        machine: PartitionMachine,
        subscription_ids: Sequence[str],
        expired_end: int,
        held: Callable[[int], int],
    ) -> None:
        self._compacted: CompactedOffsets | None = None
        queue_by_id = {name: machine.queues.get(name) for name in subscription_ids}
        self._queues = [queue for queue in queue_by_id.values() if queue is not None]
        stream_positions = [
            machine.done_below(name) for name, queue in queue_by_id.items() if queue is None
        ]
        ends = stream_positions + [queue.cursor for queue in self._queues]
        # Streams consume in order, so only queues can leave holes.
        self._consumed_end = min(ends) if self._queues else 0
        self._departed = machine.redrives.departed if machine.redrives.is_used else None
        self.expired_end = expired_end
        self._held = held
        self.end = max(self._consumed_end, expired_end)
        if self._departed is not None:
            self.end = machine.next_offset
        self._dead_letters = _dead_letters(machine) if self.end > machine.first_offset else {}

    def skip_compacted(self, machine: PartitionMachine) -> None:
        """Leaves out the records that are already removed, from now on."""
        self._compacted = machine.compacted

    def block(self, number: int) -> int:
        """Returns the removable offsets from number * BLOCK_OFFSETS on."""
        consumed = below(self._consumed_end, number)
        for queue in self._queues:
            consumed &= queue.settled.block(number)
        consumed |= below(self.expired_end, number) & ~self._held(number)
        if self._departed is not None:
            consumed |= self._departed.block(number)
        if self._compacted:
            consumed &= ~self._compacted.bits(number * BLOCK_OFFSETS, BLOCK_OFFSETS)
        return consumed & ~self.letters(number)

    def letters(self, number: int) -> int:
        """Returns the dead letters of a block."""
        return self._dead_letters.get(number, 0)


def below(end: int, number: int) -> int:
    """Returns the bits of a block's offsets below `end`."""
    return range_bits(0, min(BLOCK_OFFSETS, max(0, end - number * BLOCK_OFFSETS)))


def _ranges(
    machine: PartitionMachine, removable: RemovableRecords, begin: int, end: int
) -> Iterator[OffsetRange]:
    """Yields the maximal ranges of removable records that are still stored."""
    for stored_first, stored_end in _between_holes(machine, begin, end):
        first = stop = stored_first  # the range so far, which may continue in the next block
        for number, bits in by_block(stored_first, stored_end):
            for range_first, range_last in inclusive_ranges(
                number * BLOCK_OFFSETS, bits & removable.block(number)
            ):
                if range_first != stop:
                    if first < stop:
                        yield first, stop
                    first = range_first
                stop = range_last + 1
        if first < stop:
            yield first, stop


def _between_holes(machine: PartitionMachine, begin: int, end: int) -> Iterator[OffsetRange]:
    position = machine.live_offset(begin)
    for hole in machine.holes.within(position, end):
        yield position, hole.first_offset
        position = hole.next_offset
    yield position, end


def _dead_letters(machine: PartitionMachine) -> dict[int, int]:
    """Returns, by block, the dead letters that would otherwise be removed because they are too
    old or settled."""
    bits_by_block: dict[int, int] = {}
    for queue in machine.queues:
        pending = ((row.base_offset, row.bits) for row in queue.dead_letters.values())
        for base_offset, letters in chain(pending, queue.kept_letters.offsets()):
            for number, bits in split_by_block(base_offset, letters):
                bits_by_block[number] = bits_by_block.get(number, 0) | bits
    return bits_by_block


def _whole_batches(
    machine: PartitionMachine, batch_at: FindBatch, first: int, end: int
) -> Hole | None:
    """Returns the batches that lie entirely within first <= offset < end."""
    first_batch = batch_at(first)
    last_batch = batch_at(end - 1)
    if first_batch is None or last_batch is None:
        return None
    first_offset = first_batch.base_offset
    start_bytes = first_batch.start_bytes
    first_index = first_batch.entry_index
    if first_offset < first:  # The first batch begins before the range, so it stays.
        first_offset = first_batch.next_offset
        start_bytes += first_batch.stored_bytes
        first_index += 1
    elif first_offset > first and (preceding := machine.holes.within(first - 1, first)):
        # Batches without survivors lie in between, and would keep the two holes from merging.
        first_offset = first
        first_index = preceding[0].last_index + 1
    next_offset = min(
        last_batch.base_offset, end
    )  # compaction may have emptied the batches before it
    end_bytes = last_batch.start_bytes
    last_index = last_batch.entry_index - 1
    if last_batch.next_offset <= end:  # The last batch ends within the range, so it goes too.
        next_offset = last_batch.next_offset
        end_bytes += last_batch.stored_bytes
        last_index += 1
    if first_offset >= next_offset or first_index > last_index:
        return None
    return Hole(first_offset, next_offset, max(0, end_bytes - start_bytes), first_index, last_index)

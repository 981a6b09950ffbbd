"""Finds the records that nobody needs among many kept dead letters.

Holes do not free these: their number is limited, and one letter holds its whole batch. The leader
therefore removes them one by one, with the command of key compaction (compacted.py).
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from node.partition.cleanup.compacted import CHUNK_OFFSETS
from node.partition.cleanup.consumed import RemovableRecords
from node.partition.cleanup.retention import FindBatch
from node.partition.commands import Compact, Stamp
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, range_bits, ranges_of

# Holes suffice for fewer letters. They are cheaper, since no replica has to rewrite a batch.
KEPT_LETTERS_MIN = 10_000
# The limits of one call.
_CHUNKS_SCANNED_MAX = 64
_CHUNKS_CHECKED_MAX = 16
_RANGES_MAX = 1_000


def has_scattered_letters(machine: PartitionMachine) -> bool:
    kept = sum(queue.kept_letters.records for queue in machine.queues)
    return kept >= KEPT_LETTERS_MIN or (kept > 0 and machine.holes.is_full)


class ScatteredRecords:
    """Scans a part of the partition on each call, and starts again after reaching the end.

    Only dead letters are left below `clean_below`, so scans begin there until a letter leaves.
    """

    def __init__(self) -> None:
        self.clean_below = 0
        self.is_exhausted = True  # The last call has covered the partition, and found nothing.
        self._resume_offset = 0  # where the next scan begins; 0 after a scan that reached the end
        self._departed_letters = 0

    def find(
        self,
        machine: PartitionMachine,
        removable: RemovableRecords,
        stamp: Stamp,
        batch_at: FindBatch,
    ) -> list[Compact]:
        """Returns commands for some of the records that are `removable` and still stored."""
        self._review_clean_prefix(machine)
        begin = max(self.clean_below, self._resume_offset)
        is_from_start = begin == self.clean_below
        commands = []
        ranges_left = _RANGES_MAX
        checks_left = _CHUNKS_CHECKED_MAX
        self._resume_offset = 0
        for count, base in enumerate(range(begin, removable.end, CHUNK_OFFSETS)):
            if count == _CHUNKS_SCANNED_MAX or not checks_left:
                self._resume_offset = base
                break
            others = machine.stored_bits(base, CHUNK_OFFSETS) & ~_chunk(removable.letters, base)
            if not others and base == self.clean_below <= machine.stable_offset - CHUNK_OFFSETS:
                self.clean_below += CHUNK_OFFSETS
            if not (bits := others and others & _chunk(removable.block, base)):
                continue
            checks_left -= 1
            bits = machine.removable(base, bits)
            if ranges := list(islice(ranges_of(base, bits), ranges_left)):
                _, end = ranges[-1]
                size = sum(_stored_bytes(batch_at, *offset_range) for offset_range in ranges)
                bits &= range_bits(0, end - base)
                commands.append(Compact(stamp, base, bits, size, is_retention=True))
                ranges_left -= len(ranges)
            if not ranges_left:
                self._resume_offset = base
                break
        self.is_exhausted = is_from_start and not (self._resume_offset or commands)
        return commands

    def _review_clean_prefix(self, machine: PartitionMachine) -> None:
        queues = machine.queues
        departed = sum(queue.given_up_records - queue.dead_letter_records for queue in queues)
        if departed != self._departed_letters:
            self._departed_letters = departed
            self.clean_below = 0
        first_base = machine.first_offset - machine.first_offset % CHUNK_OFFSETS
        self.clean_below = max(self.clean_below, first_base)


def _chunk(block: Callable[[int], int], base: int) -> int:
    """Joins the bitmaps of the blocks in the chunk that begins at `base`."""
    shifts = range(0, CHUNK_OFFSETS, BLOCK_OFFSETS)
    return sum(block((base + shift) // BLOCK_OFFSETS) << shift for shift in shifts)


def _stored_bytes(batch_at: FindBatch, first: int, end: int) -> int:
    """Estimates the size of a range. The records of one batch count as equally large."""
    first_batch = batch_at(first)
    if first_batch is None:
        return 0
    last_batch = first_batch if end <= first_batch.next_offset else batch_at(end - 1)
    if last_batch is None:
        return 0
    return max(0, last_batch.bytes_below(end) - first_batch.bytes_below(first))

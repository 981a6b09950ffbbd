"""Finds the records that retention must remove one by one, so that a kept dead letter or a delayed
record keeps only itself.

A Trim leaves such a record's whole batch, and the partition's last batch, and its number of holes
is limited. The leader removes what remains with the command of key compaction (compacted.py). That
costs more, because every replica rewrites the batches, so other partitions never use it.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from node.partition.cleanup.compacted import CHUNK_OFFSETS
from node.partition.cleanup.consumed import RemovableRecords
from node.partition.cleanup.retention import FindBatch
from node.partition.commands import Compact, Trim
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, range_bits, ranges_of
from node.partition.queues.queue import Queue

# Among this many letters, the search for holes ignores the records that are already removed.
KEPT_LETTERS_MIN = 10_000
# A queue's record that is due sooner keeps its batch, as one that a consumer holds does.
_SHORT_DELAY_MS = 60_000
# The limits of one call.
_WAITING_ROWS_MAX = 10_000
_CHUNKS_SCANNED_MAX = 64
_CHUNKS_CHECKED_MAX = 16
_RANGES_MAX = 1_000


def keeps_records(queue: Queue, now_ms: int) -> bool:
    """Returns whether the queue has dead letters or delayed records that may stay for long."""
    if queue.kept_letters or (queue.dead_letters and queue.dead_letters.wait_reason):
        return True
    rows = islice(queue.waiting.values(), _WAITING_ROWS_MAX if queue.delayed_records else 0)
    return any(row.due_at_ms > now_ms + _SHORT_DELAY_MS for row in rows)


def is_too_scattered_for_holes(machine: PartitionMachine) -> bool:
    kept = sum(queue.kept_letters.records for queue in machine.queues)
    return kept >= KEPT_LETTERS_MIN or machine.holes.is_full


class ScatteredRecords:
    """Scans a part of the partition on each call, and starts again after reaching the end.

    Only dead letters are left below `clean_below`, so scans begin there until a letter leaves.
    A scan ends where the removable records ended in the call before. The batches that consumers
    are working on thus have time to become holes.
    """

    def __init__(self) -> None:
        self.clean_below = 0
        self.has_more = False  # Another call may find records, even if nothing changes.
        self.is_exhausted = True  # The last call has covered the partition, and found nothing.
        self._resume_offset = 0  # where the next scan begins; 0 after a scan that reached the end
        self._former_end = 0
        self._departed_letters = 0

    def find(
        self,
        machine: PartitionMachine,
        removable: RemovableRecords,
        trim: Trim,
        batch_at: FindBatch,
    ) -> list[Compact]:
        """Returns commands for some of the `removable` records that are stored after `trim`."""
        self._review_clean_prefix(machine)
        is_from_start = self._resume_offset <= self.clean_below
        end = min(self._former_end, removable.end)
        self._former_end = removable.end
        commands = self._scan(machine, removable, trim, batch_at, end)
        self.has_more = bool(self._resume_offset or commands) or end < removable.end
        self.is_exhausted = is_from_start and not self.has_more
        return commands

    def _scan(
        self,
        machine: PartitionMachine,
        removable: RemovableRecords,
        trim: Trim,
        batch_at: FindBatch,
        end: int,
    ) -> list[Compact]:
        commands: list[Compact] = []
        ranges_left = _RANGES_MAX
        checks_left = _CHUNKS_CHECKED_MAX
        base = max(self.clean_below, self._resume_offset)
        for _ in range(_CHUNKS_SCANNED_MAX):
            if base >= end or not checks_left:
                break
            others = machine.stored_bits(base, CHUNK_OFFSETS) & ~_chunk(removable.letters, base)
            bits = others & _offsets_within(base, trim.first_offset, end)
            if bits := bits and bits & _chunk(removable.block, base) & ~_holes_of(trim, base):
                checks_left -= 1
                bits = machine.removable(base, bits, is_retention=True)
            if ranges := list(islice(ranges_of(base, bits), ranges_left)):
                _, ranges_end = ranges[-1]
                size = sum(_stored_bytes(batch_at, *offset_range) for offset_range in ranges)
                bits &= _offsets_within(base, base, ranges_end)
                commands.append(Compact(trim.stamp, base, bits, size, is_retention=True))
                ranges_left -= len(ranges)
                if not ranges_left:
                    break
            next_base = _chunk_base(machine.live_offset(base + CHUNK_OFFSETS))
            if not others and base == self.clean_below:
                self.clean_below = min(next_base, _chunk_base(machine.stable_offset))
            base = next_base
        self._resume_offset = base if base < end else 0
        return commands

    def _review_clean_prefix(self, machine: PartitionMachine) -> None:
        queues = machine.queues
        departed = sum(queue.given_up_records - queue.dead_letter_records for queue in queues)
        if departed != self._departed_letters:
            self._departed_letters = departed
            self.clean_below = 0
        self.clean_below = max(self.clean_below, _chunk_base(machine.first_offset))


def _chunk_base(offset: int) -> int:
    return offset - offset % CHUNK_OFFSETS


def _offsets_within(base: int, first: int, end: int) -> int:
    """Returns the bits of first <= offset < end in the chunk that begins at `base`."""
    first = max(first, base)
    end = min(end, base + CHUNK_OFFSETS)
    return range_bits(first - base, end - first) if first < end else 0


def _holes_of(trim: Trim, base: int) -> int:
    return sum(_offsets_within(base, hole.first_offset, hole.next_offset) for hole in trim.holes)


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

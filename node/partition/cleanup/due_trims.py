"""Decides, on a partition's leader, which records retention removes with a Trim command."""

from __future__ import annotations

from collections.abc import Sequence

from node.partition.cleanup.consumed import ConsumedBatches
from node.partition.cleanup.delayed_batches import DelayedBatches, ScanBatches
from node.partition.cleanup.retention import FindBatch, first_offset_by_bytes, first_offset_by_time
from node.partition.commands import Stamp, Trim
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, runs


class DueTrims:
    """Scans incrementally: each call continues where the previous one stopped."""

    def __init__(self, scan: ScanBatches) -> None:
        self.is_partial = False
        self._scan = scan
        self._consumed = ConsumedBatches()
        self._delayed = DelayedBatches()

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
        first_offset, self.is_partial = machine.first_offset, False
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
        expired_end = first_offset = max(first_offset, machine.redrives.departed.floor)
        delayed: dict[int, int] = {}
        if cutoff_ms is not None:
            aged_end = self._scan_aged(machine, batch_at, cutoff_ms)
            expired_end = kept_from = max(expired_end, aged_end)
            if delayed := self._delayed.needed(machine, first_offset):
                number = min(delayed)
                offset, _ = next(runs(number * BLOCK_OFFSETS, delayed[number]))
                kept_from = min(kept_from, _batch_start(batch_at, offset))
            first_offset = max(first_offset, kept_from)
        for queue in machine.queues:
            if queue.dead_letters:  # Their records have yet to be copied.
                first_offset = min(first_offset, queue.dead_letters_from)
        first_offset = max(first_offset, machine.first_offset)
        holes = self._consumed.find(
            machine,
            consumed_by,
            batch_at,
            first_offset=first_offset,
            expired_end=expired_end,
            delayed=delayed,
        )
        is_due = holes or first_offset > machine.first_offset
        return Trim(stamp, first_offset, holes) if is_due else None


def _batch_start(batch_at: FindBatch, offset: int) -> int:
    batch = batch_at(offset)
    return offset if batch is None else min(offset, batch.base_offset)

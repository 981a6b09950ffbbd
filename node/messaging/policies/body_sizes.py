"""Estimates the size of a backlog's uncompressed bodies, which is what `length_bytes_max` limits.

Stored sizes are known without reading, but they include keys and headers, and may be compressed.
"""

from __future__ import annotations

import asyncio
from fractions import Fraction

from cluster.interfaces import CorruptEntry
from node.base.records.compression import decompressed
from node.base.work.steps import slices
from node.store.replica.store import PartitionStore
from node.store.storage.record_index import RecordRow
from quorumq.v1.records_pb2 import RecordBatch

BATCHES_MAX = 16
_RECORDS_PER_STEP = 5_000


async def mean_body_size(store: PartitionStore, first: int) -> Fraction | None:
    """Estimates the mean body size of the records from offset `first` on.

    It samples evenly spaced local batches, and extrapolates from each to the unread records before
    the next. Returns None if there is no batch, or if one is damaged. Raises CorruptRow.
    """
    machine = store.machine
    offset = first
    end = machine.next_offset
    total = Fraction()
    records = 0
    for batches_left in range(BATCHES_MAX, 0, -1):
        offset = max(offset, machine.first_offset, machine.local_offset)
        row = next(store.live_rows(offset), None) if offset < end else None
        if row is None:
            break
        next_sample = _batch_start(store, offset + (end - offset) // batches_left)
        next_sample = max(next_sample, row.next_offset)
        unread_records = live_records(store, row.next_offset, next_sample)
        later_bytes = store.stored_bytes(row.next_offset)
        read_bytes = max(1, store.stored_bytes(row.base_offset) - later_bytes)
        unread_bytes = later_bytes - store.stored_bytes(next_sample)
        sampled_records = live_records(store, max(offset, row.base_offset), row.next_offset)
        try:
            sizes = await _body_sizes(store, row)
        except CorruptEntry:
            return None
        # Stored sizes differ from body sizes by a factor (compression) or by an amount per record
        # (headers). Both are tried, and the larger estimate is the safer one.
        body_bytes = sum(sizes)
        scaled = Fraction(unread_bytes * body_bytes, read_bytes)
        shifted = unread_bytes - Fraction(
            unread_records * (read_bytes - body_bytes), max(1, len(sizes))
        )
        total += sum(sizes[len(sizes) - sampled_records :]) + max(scaled, shifted)
        records += sampled_records + unread_records
        offset = next_sample
    return total / records if records else None


def _batch_start(store: PartitionStore, offset: int) -> int:
    row = next(store.live_rows(offset), None)
    return offset if row is None else row.base_offset


async def _body_sizes(store: PartitionStore, row: RecordRow) -> list[int]:
    batch = RecordBatch.FromString(decompressed(store.batch(row)))
    sizes: list[int] = []
    for some in slices(batch.records.records, _RECORDS_PER_STEP):
        await asyncio.sleep(0)
        sizes += [len(record.value) for record in some]
    return sizes


def live_records(store: PartitionStore, first: int, end: int) -> int:
    """Returns how many of these offsets still have their records."""
    if end <= first:
        return 0
    machine = store.machine
    in_holes = machine.holes.above(first)[0] - machine.holes.above(end)[0]
    return max(0, end - first - in_holes - machine.compacted.count(first, end))

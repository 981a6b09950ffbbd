"""Sizes and builds the batch that delivers a lease's records to its consumer."""

from __future__ import annotations

from node.base.records.batches import RECORD_OVERHEAD_BYTES, records_of
from node.base.records.compression import COMPRESSED, decompressed
from node.base.work.budget import BYTES_PER_US, LARGE_BYTES
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.log.read.request import ReceiveLimits
from node.partition.queues.rows import Lease
from node.store.replica.store import row_features
from node.store.storage.record_index import RecordRow

# This covers the fields of a delivery besides its batch.
ENVELOPE_BYTES = 4_096


def fits_whole(size: int, record_count: int, limits: ReceiveLimits) -> bool:
    """Returns whether a batch that is sent as `size` bytes fits into one message."""
    size += record_count * limits.receipt_bytes
    return size + ENVELOPE_BYTES <= limits.message_bytes_max


def record_sizes(batch: bytes) -> list[int]:
    """Returns the encoded size of each record of a stored batch."""
    records = records_of(batch)
    return [len(record) + RECORD_OVERHEAD_BYTES for record in records]


def leased_batch(
    lease: Lease,
    runs: list[tuple[int, int]],
    row: RecordRow,
    reader: BatchReader,
    limits: ReceiveLimits,
) -> tuple[int, bytes]:
    """Returns the base offset and the batch to send. That is the whole stored batch if at least
    half of its records are leased, and otherwise only the lease's `runs` of offsets."""
    base_offset, is_whole = row.base_offset, 2 * lease.bits.bit_count() >= row.record_count
    batch = reader.batch(row) if is_whole else b""
    if is_whole and row_features(row) & COMPRESSED and not limits.accepts_zstd:
        batch = decompressed(batch)
    if not (is_whole and fits_whole(len(batch), row.record_count, limits)):
        places = [n - base_offset for first, last in runs for n in range(first, last + 1)]
        batch = reader.select(row, places)
        base_offset = runs[0][0]
    if len(batch) >= LARGE_BYTES:
        reader.budget.spend(len(batch) // BYTES_PER_US)
    return base_offset, batch

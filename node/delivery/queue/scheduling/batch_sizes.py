"""Measures stored batches as they are sent to a consumer.

If the consumer does not accept zstd, the stored size says nothing: 70 bytes may become a megabyte.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.base.records.compression import COMPRESSED
from node.base.records.ingest import parse
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.messages import ENVELOPE_BYTES, record_sizes
from node.log.read.request import ReceiveLimits
from node.store.replica.store import row_bytes, row_features
from node.store.storage.record_index import RecordRow
from node.v1 import wire_pb2 as wire

# A turn of a queue reads this much, and finishes the batch that exceeds it.
LOOKED_BYTES_MAX = 1 << 20
_BATCH_COST_BYTES = 4 << 10  # the fixed cost of reading a batch, expressed in bytes
_KNOWN_MAX = 1_000  # batches
_COPY_DIVISOR = 4  # Copying a batch costs that much less than looking into it.


class BatchSizes:
    """Measures batches for one queue, and counts in `read_bytes` what that has cost. The scheduler
    resets the count, and postpones further leases when it exceeds LOOKED_BYTES_MAX."""

    def __init__(self, reader: BatchReader) -> None:
        self.read_bytes = 0
        self._reader = reader
        self._decompressed: dict[int, int] = {}  # bytes, by base offset
        # The base offset and record sizes of one batch, which may become hundreds of leases.
        self._measured: tuple[int, Sequence[int]] = -1, ()

    def load(self, stored: RecordRow) -> None:
        """Precedes every lease, which would count as an attempt even if the store is down."""
        self.read_bytes += self._reader.load(stored) // _COPY_DIVISOR

    def whole(self, stored: RecordRow, limits: ReceiveLimits) -> int:
        """Returns the size of the batch as this consumer receives it."""
        if limits.accepts_zstd or not row_features(stored) & COMPRESSED:
            return row_bytes(stored)
        size = self._decompressed.get(stored.base_offset)
        if size is None:
            size = decompressed_bytes(self._reader.batch(stored))
            self.read_bytes += _BATCH_COST_BYTES + row_bytes(stored)
            if len(self._decompressed) >= _KNOWN_MAX:
                del self._decompressed[next(iter(self._decompressed))]
            self._decompressed[stored.base_offset] = size
        return size

    def estimate(self, stored: RecordRow, limits: ReceiveLimits) -> int:
        """Returns that size for accounting, or the stored size once too much has been read."""
        is_exhausted = self.read_bytes > LOOKED_BYTES_MAX
        return row_bytes(stored) if is_exhausted else self.whole(stored, limits)

    def fitting(self, stored: RecordRow, offset: int, count: int, limits: ReceiveLimits) -> int:
        """Returns how many records from `offset` on, at most `count`, fit into one message."""
        if self._measured[0] != stored.base_offset:
            sizes = record_sizes(self._reader.batch(stored))
            self.read_bytes += sum(sizes)
            self._measured = stored.base_offset, sizes
        left, place = limits.message_bytes_max - ENVELOPE_BYTES, offset - stored.base_offset
        for number in range(count):
            left -= self._measured[1][place + number] + limits.receipt_bytes
            if left < 0:
                return number
        return count


def decompressed_bytes(batch: bytes | memoryview) -> int:
    """Returns the uncompressed size of a compressed batch, without decompressing it."""
    envelope = parse(wire.OpaqueRecordBatch, batch)
    return len(batch) - len(envelope.compressed) + envelope.uncompressed_bytes

"""What stored batches take when they are sent to a consumer.

For one that takes no zstd, that has nothing to do with what is stored: a megabyte may be 70 bytes.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.consume.queue.scheduling.messages import fits_whole, fitting_records, record_sizes
from node.read.request import Taken
from node.records.compression import COMPRESSED
from node.records.ingest import parse
from node.replica.store import PartitionStore, row_bytes, row_features
from node.storage.record_index import RecordRow
from node.v1 import wire_pb2 as wire

# Looked at in one turn of a queue; the batch that exceeds it is still looked at.
LOOKED_BYTES_MAX = 1 << 20
_LOOK_BYTES = 4 << 10  # what a look at a small batch costs, in bytes of a large one
_KNOWN_MAX = 1_000  # batches


class BatchSizes:
    """Of a partition, for one of its queues. `looked_bytes`: what was read and decompressed to know
    them; whoever decides sets it to 0, and goes on later when it is above LOOKED_BYTES_MAX."""

    def __init__(self, store: PartitionStore) -> None:
        self.looked_bytes = 0
        self._store = store
        self._decompressed: dict[int, int] = {}  # bytes, by base offset
        # Of one batch, which may become hundreds of leases: its base offset, sizes of its records.
        self._measured: tuple[int, Sequence[int]] = -1, ()

    def whole(self, stored: RecordRow, taken: Taken) -> int:
        """Bytes of the batch as this consumer takes it."""
        if taken.accepts_zstd or not row_features(stored) & COMPRESSED:
            return row_bytes(stored)
        size = self._decompressed.get(stored.base_offset)
        if size is None:
            size = decompressed_bytes(self._store.batch(stored))
            self.looked_bytes += _LOOK_BYTES + row_bytes(stored)
            if len(self._decompressed) >= _KNOWN_MAX:
                del self._decompressed[next(iter(self._decompressed))]
            self._decompressed[stored.base_offset] = size
        return size

    def about(self, stored: RecordRow, taken: Taken) -> int:
        """The same for accounts, which may be wrong where too much would have to be looked at."""
        is_enough = self.looked_bytes > LOOKED_BYTES_MAX
        return row_bytes(stored) if is_enough else self.whole(stored, taken)

    def fits_whole(self, stored: RecordRow, taken: Taken) -> bool:
        """Whether any part of the batch fits into one message."""
        return fits_whole(self.whole(stored, taken), stored.record_count, taken)

    def fitting(self, stored: RecordRow, offset: int, count: int, taken: Taken) -> int:
        """How many records from `offset` on, at most `count`, fit into one message."""
        if self._measured[0] != stored.base_offset:
            sizes = record_sizes(self._store.batch(stored))
            self.looked_bytes += sum(sizes)
            self._measured = stored.base_offset, sizes
        return fitting_records(self._measured[1], offset - stored.base_offset, count, taken)


def decompressed_bytes(batch: bytes | memoryview) -> int:
    """Of a compressed batch. Decompresses nothing."""
    envelope = parse(wire.OpaqueRecordBatch, batch)
    return len(batch) - len(envelope.compressed) + envelope.uncompressed_bytes

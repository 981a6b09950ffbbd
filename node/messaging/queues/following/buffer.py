"""Holds the records that a `TopicCursor` (readers.py) has read ahead, and counts their memory."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from node.base.counters import NodeCounters
from node.base.records.compression import decompressed
from node.messaging.queues.following.replay import Positions
from node.v1 import wire_pb2 as wire
from quorumq.v1.records_pb2 import Record, RecordBatch, RecordList

# These estimate what parsing adds to the encoded size.
_BATCH_BYTES = 512
_RECORD_BYTES = 128


@dataclass(slots=True, eq=False)
class ReadBatch:
    """The records of one delivery with their offsets. All cursors of a reader share it."""

    partition: int
    append_time_ms: int
    size_bytes: int  # in memory
    offsets: Sequence[int]
    records: Sequence[Record]
    holders: int = 0  # the number of buffers that have it

    @classmethod
    def of(cls, delivery: wire.Delivery, first_offset: int) -> ReadBatch:
        data = decompressed(delivery.batch)
        batch = RecordBatch.FromString(data)
        base = delivery.base_offset
        records: Sequence[Record] = batch.records.records
        offsets: Sequence[int] = [base + delta for delta in batch.offset_deltas]
        if not offsets:  # A batch without gaps has no deltas.
            offsets = range(base, base + len(records))
        size = _BATCH_BYTES + len(data) + _RECORD_BYTES * len(records)
        if first := bisect_left(offsets, first_offset):
            offsets = offsets[first:]
            records = records[first:]
        return cls(delivery.partition, delivery.append_time_ms, size, offsets, records)

    def part(self, first: int, bytes_max: int, *, records_min: int) -> ReadBatch:
        """Returns the records from index `first` on that fit into `bytes_max`. They are copied,
        because a parsed record would keep its whole batch in memory."""
        size = _BATCH_BYTES
        end = first
        while end < len(self.records):
            record_bytes = _RECORD_BYTES + self.records[end].ByteSize()
            if size + record_bytes > bytes_max and end - first >= records_min:
                break
            size += record_bytes
            end += 1
        encoded = RecordList(records=self.records[first:end]).SerializeToString()
        records = RecordList.FromString(encoded).records
        return ReadBatch(
            self.partition, self.append_time_ms, size, self.offsets[first:end], records
        )


class CursorBuffer:
    """A queue of batches. The node counts a batch once, however many buffers hold it."""

    def __init__(self, counters: NodeCounters) -> None:
        self.batches: deque[ReadBatch] = deque()
        self.record_index = 0  # of the next record in the first batch
        self.size_bytes = 0
        self._counters = counters

    @property
    def record_count(self) -> int:
        return sum(len(batch.records) for batch in self.batches) - self.record_index

    def append(self, batch: ReadBatch) -> None:
        self.batches.append(batch)
        self.size_bytes += batch.size_bytes
        if not batch.holders:
            self._counters.read_ahead_bytes_now += batch.size_bytes
        batch.holders += 1

    def drop_first(self) -> None:
        batch = self.batches.popleft()
        self.record_index = 0
        self.size_bytes -= batch.size_bytes
        batch.holders -= 1
        if not batch.holders:
            self._counters.read_ahead_bytes_now -= batch.size_bytes

    def clear(self) -> None:
        while self.batches:
            self.drop_first()

    def first_positions(self, end: Positions) -> Positions:
        """Returns the first buffered offset of each partition, or else its offset in `end`."""
        positions = list(end)
        for batch in reversed(self.batches):
            record_index = self.record_index if batch is self.batches[0] else 0
            positions[batch.partition] = batch.offsets[record_index]
        return tuple(positions)

    def truncate(self, bytes_max: int, end: Positions, *, records_min: int) -> Positions:
        """Keeps only the first records that fit. Returns the offsets at which reading must resume,
        which are `end` if no record was dropped."""
        kept: list[ReadBatch] = []
        while self.batches:
            batch = self.batches[0]
            part = batch.part(self.record_index, bytes_max, records_min=0 if kept else records_min)
            if part.records:
                kept.append(part)
            bytes_max -= part.size_bytes
            self.record_index += len(part.records)
            if self.record_index < len(batch.records):
                break
            self.drop_first()
        positions = self.first_positions(end)
        self.clear()
        for part in kept:
            self.append(part)
        return positions

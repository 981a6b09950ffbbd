"""Topics of the broker in memory: every record a row, and what producers have done."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count, groupby, islice
from typing import NamedTuple

import grpc
from google.protobuf.any_pb2 import Any as PackedAny
from google.rpc import status_pb2  # type: ignore[import-untyped]

from quorumq.channel import CallFailed
from quorumq.records import decompressed
from quorumq.v1 import admin_pb2, errors_pb2, records_pb2
from quorumq.v1 import messaging_pb2 as pb


class BrokerRefusal(Exception):
    """A typed error of the contract."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.error = errors_pb2.Error(
            reason=f"REASON_{reason}", message=message, outcome_known=True
        )


def status_of(error: Exception) -> CallFailed:
    """As a call fails with it."""
    if not isinstance(error, BrokerRefusal):
        return CallFailed(grpc.StatusCode.INTERNAL, f"the broker in memory failed: {error!r}")
    packed = PackedAny()
    packed.Pack(error.error)
    status = status_pb2.Status(details=[packed]).SerializeToString()
    trailers = (("grpc-status-details-bin", status),)
    return CallFailed(grpc.StatusCode.FAILED_PRECONDITION, error.error.message, trailers)


class MemoryClock:
    """The time of the loop, so that tests on virtual time get along, and news of the tables."""

    def __init__(self) -> None:
        self.now = asyncio.get_running_loop().time
        self._wall_s = time.time() - self.now()
        self._news = asyncio.Event()
        self._ids = count(1)

    def new_id(self) -> int:
        return next(self._ids)

    def now_ms(self) -> int:
        """Since 1970."""
        return int((self._wall_s + self.now()) * 1000)

    def at(self, wall_ms: int) -> float:
        """The loop's time then."""
        return wall_ms / 1000 - self._wall_s

    def tell(self) -> None:
        """Something has changed."""
        self._news.set()
        self._news.clear()

    async def wait(self, until: float) -> None:
        """For news, or this time."""
        try:
            async with asyncio.timeout_at(until):
                await self._news.wait()
        except TimeoutError:
            pass


class StoredRecord(NamedTuple):
    """A row. `base_offset`: of the batch that it was stored with."""

    record: records_pb2.Record
    base_offset: int
    append_time_ms: int


@dataclass(slots=True)
class ProducerTable:
    """What a partition knows of a producer. `batches`: offset and time by base_sequence."""

    epoch: int = 0
    next_sequence: int = 0
    last_offset: int = 0
    batches: dict[int, tuple[int, int]] = field(default_factory=dict)


class MemoryPartition:
    """Offsets are places in `rows`; nothing is trimmed."""

    def __init__(self, topic_id: str, number: int) -> None:
        self.topic_id = topic_id
        self.number = number
        self.rows: list[StoredRecord] = []
        self.producers: dict[int, ProducerTable] = {}
        self.dedup_ids: dict[str, int] = {}  # offsets

    def append(self, records: Sequence[records_pb2.Record], now_ms: int) -> int:
        """Gives the first one's offset."""
        base = len(self.rows)
        self.rows += [StoredRecord(record, base, now_ms) for record in records]
        return base

    def produce(self, request: pb.ProduceRequest, now_ms: int) -> pb.ProduceResponse:
        """What the client library sends: sequences without gaps, or dedup ids."""
        records, response = records_in(request.batch), pb.ProduceResponse(partition=self.number)
        response.record_count, response.append_time_ms = len(records), now_ms
        if records[0].dedup_id:
            response.results.extend(self._produce_once(record, now_ms) for record in records)
            response.base_offset = response.results[0].offset
            return response
        if not request.HasField("producer"):
            response.base_offset = self.append(records, now_ms)
            return response
        known, sequence = (
            self.producers[request.producer.producer_id],
            request.producer.base_sequence,
        )
        if request.producer.epoch != known.epoch:
            message = f"epoch {request.producer.epoch} of a producer that is at {known.epoch}"
            raise BrokerRefusal("PRODUCER_FENCED", message)
        response.duplicate = sequence in known.batches
        if not response.duplicate:
            known.batches[sequence] = self.append(records, now_ms), now_ms
            known.next_sequence = sequence + len(records)
            known.last_offset = len(self.rows) - 1
        response.base_offset, response.append_time_ms = known.batches[sequence]
        return response

    def _produce_once(self, record: records_pb2.Record, now_ms: int) -> pb.ProduceResult:
        is_repeat = record.dedup_id in self.dedup_ids
        if not is_repeat:
            self.dedup_ids[record.dedup_id] = self.append([record], now_ms)
        offset = self.dedup_ids[record.dedup_id]
        at = self.rows[offset].append_time_ms
        return pb.ProduceResult(
            partition=self.number, offset=offset, append_time_ms=at, duplicate=is_repeat
        )

    def find(self, start: pb.StartPosition) -> int:
        """The offset of a place."""
        place = start.WhichOneof("at")
        if place == "offset":
            return min(start.offset, len(self.rows))
        if place == "time_ms":
            return bisect_left(self.rows, start.time_ms, key=lambda row: row.append_time_ms)
        return 0 if place == "earliest" else len(self.rows)

    def batch_end(self, offset: int) -> int:
        """Behind the batch that the record there was stored with; `offset` itself at the end."""
        bases = (row.base_offset for row in islice(self.rows, offset, None))
        return offset + next((len(list(batch)) for _, batch in groupby(bases)), 0)

    def delivery(self, offsets: Sequence[int]) -> pb.Delivery:
        """Rising ones of one batch."""
        rows, base = [self.rows[offset] for offset in offsets], offsets[0]
        batch = records_pb2.RecordBatch(
            record_count=len(rows),
            records=records_pb2.RecordList(records=[row.record for row in rows]),
            offset_deltas=[offset - base for offset in offsets],
        )
        return pb.Delivery(
            partition=self.number,
            base_offset=base,
            next_offset=offsets[-1] + 1,
            append_time_ms=rows[0].append_time_ms,
            batch=batch,
            topic_id=self.topic_id,
        )


class MemoryTopic(NamedTuple):
    info: admin_pb2.TopicInfo
    partitions: Sequence[MemoryPartition]


def records_in(batch: records_pb2.RecordBatch) -> Sequence[records_pb2.Record]:
    if not batch.HasField("compressed"):
        return batch.records.records
    plain = decompressed(batch.compressed, uncompressed_bytes=batch.uncompressed_bytes)
    return records_pb2.RecordList.FromString(plain).records

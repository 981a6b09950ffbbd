"""Putting a record into a topic whose consumers share the work, as one process of a workload does
it."""

from __future__ import annotations

from typing import Protocol

import quorumq
from jepsen.clients.stubs import NUMBER_HEADER, Stubs
from quorumq.v1 import messaging_pb2, records_pb2

TIMEOUT_S = 10.0


class Enqueuer(Protocol):
    """Of one process. Errors are QuorumqError."""

    async def enqueue(
        self, value: int, *, key: int | None, delay_ms: int, is_tombstone: bool = False
    ) -> tuple[int, int | None]:
        """Its partition and, if known, its offset. Nobody may have it before `delay_ms` are
        over."""


class LibraryEnqueuer:
    """By a producer of the Python client library, which has to be started."""

    def __init__(self, producer: quorumq.Producer) -> None:
        self._producer = producer

    async def enqueue(
        self, value: int, *, key: int | None, delay_ms: int, is_tombstone: bool = False
    ) -> tuple[int, int]:
        stored = await self._producer.send_and_wait(
            None if is_tombstone else b"%d" % value,
            headers=[(NUMBER_HEADER, b"%d" % value)] if is_tombstone else (),
            key=None if key is None else b"%d" % key,
            options=quorumq.RecordOptions(delay_ms=delay_ms) if delay_ms else None,
        )
        return stored.partition, stored.offset


class StubsEnqueuer:
    """By generated stubs. The node chooses the partition."""

    def __init__(self, stubs: Stubs, topic: str) -> None:
        self._stubs = stubs
        self._topic = topic

    async def enqueue(
        self, value: int, *, key: int | None, delay_ms: int, is_tombstone: bool = False
    ) -> tuple[int, int]:
        assert not is_tombstone, "the compaction workload does not use stubs"
        record = records_pb2.Record(value=b"%d" % value)
        if key is not None:
            record.key = b"%d" % key
        if delay_ms:
            record.delay_ms = delay_ms
        batch = records_pb2.RecordBatch(
            record_count=1, records=records_pb2.RecordList(records=[record])
        )
        request = messaging_pb2.ProduceRequest(topic=self._topic, batch=batch)
        answer = await self._stubs.call("Produce", request, timeout_s=TIMEOUT_S)
        (result,) = answer.results
        if result.HasField("error"):
            error = result.error
            raise quorumq.QuorumqError(error.message, outcome_known=error.outcome_known)
        return result.partition, result.offset

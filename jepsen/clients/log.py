"""Sending to partitions and polling them, as one process of a workload does it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Protocol

import quorumq
from jepsen.clients.stubs import Stubs, record_batch, records_of
from quorumq.v1 import messaging_pb2

SEND_TIMEOUT_S = 10.0
POLL_TIMEOUT_S = 1.0
MORE_TIMEOUT_S = 0.02
POLLED_MAX = 500

Found = dict[int, list[tuple[int, bytes]]]  # by partition: offset and value


class LogClient(Protocol):
    """Of one process. Errors are QuorumqError, which say whether the outcome is known."""

    async def begin_sending(self) -> None:
        """Before the first `send`."""

    async def send(self, partition: int, value: bytes) -> int | None:
        """Its offset, if the client learned it."""

    async def assign(self, starts: Mapping[int, int]) -> None:
        """`poll` goes on there, by partition."""

    async def poll(self) -> Found:
        """What is there, or nothing after a while."""

    async def close(self) -> None: ...


class LibraryLogClient:
    """By the Python client library."""

    def __init__(self, client: quorumq.Client, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._producer: quorumq.Producer | None = None
        self._reader: quorumq.Reader | None = None

    async def begin_sending(self) -> None:
        timeout_ms = int(SEND_TIMEOUT_S * 1000)
        self._producer = self._client.producer(
            self._topic, delivery_timeout_ms=timeout_ms, open_timeout_ms=timeout_ms
        )
        await self._producer.start()

    async def send(self, partition: int, value: bytes) -> int:
        assert self._producer is not None, "begin_sending comes first"
        return (await self._producer.send_and_wait(value, partition=partition)).offset

    async def assign(self, starts: Mapping[int, int]) -> None:
        if self._reader is not None:
            await self._reader.close()
        self._reader = self._client.reader(self._topic, start=dict(starts), partitions=list(starts))

    async def poll(self) -> Found:
        assert self._reader is not None, "assign comes first"
        records: list[quorumq.Record] = []
        with suppress(TimeoutError):
            # A piece at a time comes, as it was stored. More are likely to be there.
            while len(records) < POLLED_MAX:
                async with asyncio.timeout(MORE_TIMEOUT_S if records else POLL_TIMEOUT_S):
                    records += await self._reader.getmany()
        found: Found = {}
        for record in records:
            found.setdefault(record.partition, []).append((record.offset, record.value or b""))
        return found

    async def close(self) -> None:
        if self._producer is not None:
            self._producer.abort()
        if self._reader is not None:
            await self._reader.close()


class StubsLogClient:
    """By generated stubs: no identity, no repeats, no knowledge of leaders."""

    def __init__(self, stubs: Stubs, topic: str) -> None:
        self._stubs = stubs
        self._topic = topic
        self._next: dict[int, int] = {}

    async def begin_sending(self) -> None:
        """There is nothing to begin."""

    async def send(self, partition: int, value: bytes) -> int:
        request = messaging_pb2.ProduceRequest(
            topic=self._topic, partition=partition, batch=record_batch([value])
        )
        answer = await self._stubs.call("Produce", request, timeout_s=SEND_TIMEOUT_S)
        return int(answer.base_offset)

    async def assign(self, starts: Mapping[int, int]) -> None:
        self._next = dict(starts)

    async def poll(self) -> Found:
        """One Read of what is there: it ends at the end of each partition."""
        request = messaging_pb2.ReadRequest(
            topic=self._topic,
            partitions=[
                messaging_pb2.ReadPartition(
                    partition=partition, start=messaging_pb2.StartPosition(offset=offset)
                )
                for partition, offset in self._next.items()
            ],
            max_records=POLLED_MAX,
        )
        found: Found = {}
        next_offsets = {}
        async for delivery in self._stubs.read(request, timeout_s=SEND_TIMEOUT_S):
            found.setdefault(delivery.partition, []).extend(records_of(delivery))
            next_offsets[delivery.partition] = delivery.next_offset
        self._next |= next_offsets  # only now: what an error cut off was not told to anybody
        return found

    async def close(self) -> None:
        await self._stubs.close()


def is_known(error: BaseException) -> bool:
    """Whether it says that certainly nothing was done."""
    return isinstance(error, quorumq.QuorumqError) and error.outcome_known

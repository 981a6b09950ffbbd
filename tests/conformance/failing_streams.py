"""A stream subscription with bad records, and a consumer whose handler fails on them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Container
from typing import Any, Self

import quorumq
from quorumq.v1 import admin_pb2
from tests.conformance.stream_readers import STREAM, TOPIC

LETTERS = "failed-events"
BAD = b"bad"


async def set_up(client: quorumq.Client, partitions: int = 1, **settings: Any) -> None:
    await client.admin.create_topic(TOPIC, partitions=partitions)
    await client.admin.create_topic(LETTERS, partitions=1)
    config = admin_pb2.SubscriptionConfig(**settings)
    await client.admin.create_subscription(TOPIC, STREAM, kind="stream", config=config)


async def fill(
    client: quorumq.Client, partition: int, records: int, bad: Container[int] = ()
) -> None:
    async with client.producer(TOPIC) as producer:
        for number in range(records):
            value = BAD if number in bad else b"good"
            producer.send(value, key=b"%d" % (number % 3), partition=partition)


async def positions(client: quorumq.Client) -> list[int]:
    told = await client.admin.positions(TOPIC, STREAM)
    return [told[partition].position for partition in sorted(told)]


async def until_positions(client: quorumq.Client, wanted: list[int], within_s: float = 60) -> None:
    deadline = asyncio.get_running_loop().time() + within_s
    while (found := await positions(client)) != wanted:
        assert asyncio.get_running_loop().time() < deadline, found
        await asyncio.sleep(0.2)


async def until(condition: Callable[[], object], within_s: float = 60) -> None:
    async with asyncio.timeout(within_s):
        while not condition():  # noqa: ASYNC110  virtual time
            await asyncio.sleep(0.05)


async def letters(client: quorumq.Client) -> list[quorumq.Record]:
    async with client.reader(LETTERS, start="earliest", follow=False) as reader:
        return [record async for record in reader]


async def cancel(client: quorumq.Client, offset: int) -> int:
    """Returns the outcome for a record of partition 0."""
    (result,) = await client.admin.cancel_records(TOPIC, STREAM, [(0, offset)])
    return result.outcome


class Worker:
    """Runs a handler for the duration of an `async with` block, and counts by partition and offset
    what it has `handled` and its `failures`. `failed_attempts` lists what the bad records said."""

    def __init__(
        self,
        client: quorumq.Client,
        *,
        concurrency: int = 1,
        is_transactional: bool = False,
        failure_s: float = 0.0,
        **options: Any,
    ) -> None:
        self.handled = Counter[tuple[int, int]]()
        self.failures = Counter[tuple[int, int]]()
        self.failed_attempts: list[int] = []
        self.is_repaired = False
        self._client = client
        self._concurrency = concurrency
        self._is_transactional = is_transactional
        self._failure_s = failure_s
        self._consumer = client.consumer(TOPIC, STREAM, **options)

    async def __aenter__(self) -> Self:
        running = self._consumer.run(
            self._handle, concurrency=self._concurrency, on_error=lambda *_: None
        )
        self._running = asyncio.ensure_future(running)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._consumer.stop()
        await self._running
        await self._consumer.close()

    async def _handle(self, record: quorumq.ConsumedRecord) -> None:
        if self._is_transactional:
            async with self._client.transaction() as transaction:
                transaction.ack(record)
                await self._process(record)
        else:
            await self._process(record)
        self.handled[record.partition, record.offset] += 1

    async def _process(self, record: quorumq.ConsumedRecord) -> None:
        if record.value == BAD and not self.is_repaired:
            self.failures[record.partition, record.offset] += 1
            self.failed_attempts.append(record.failed_attempts)
            await asyncio.sleep(self._failure_s)
            raise ValueError("it is bad")

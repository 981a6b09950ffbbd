"""The workload of the soak scenario: the same light traffic and turnover in every round."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from time import perf_counter
from typing import Any

from bench.cluster import ClusterFailed
from quorumq import Client, Consumer, Producer

EVENTS, JOBS = "bench-soak-events", "bench-soak-jobs"
# Disk use rises and falls with each compaction. With smaller records that cycle is longer than a
# tenth of the run, and two tenths would differ by their phase in it.
RECORD_BYTES = 2_000
_PARTITIONS = 3
_SUBSCRIPTION = "workers"
_BATCHES_PER_ROUND = 15  # to each permanent topic
_BATCH_RECORDS = 10
_RETENTION_MS = 10_000
_ROUND_TIMEOUT_S = 120


class SoakTraffic:
    """Produces and consumes on three kinds of topic, and checks that every record arrives.

    EVENTS is a stream that is trimmed by age, with one producer and one consumer for the whole run.
    JOBS is a queue that is trimmed as it is consumed, with a new connection, producer and consumer
    in every round. Each round also creates, uses and deletes a topic.
    """

    def __init__(self, client: Client, replication_factor: int) -> None:
        self.records = 0  # produced and consumed so far
        self._client = client
        self._replication_factor = replication_factor
        self._random = Random(0)
        self._rounds = 0
        self._events: tuple[Producer, Consumer]

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        """Creates the permanent topics, and keeps the clients of EVENTS open."""
        client = self._client
        await self._create_topic(EVENTS, retention_ms=_RETENTION_MS)
        await client.admin.create_subscription(EVENTS, _SUBSCRIPTION, kind="stream")
        await self._create_topic(JOBS, retention_consumed=True)
        await client.admin.create_subscription(JOBS, _SUBSCRIPTION, kind="queue")
        async with (
            client.producer(EVENTS) as producer,
            client.consumer(EVENTS, _SUBSCRIPTION) as consumer,
        ):
            self._events = producer, consumer
            yield

    async def round(self, visitor: Client, seconds: float) -> None:
        """Runs one round, spread over `seconds` or longer. Raises ClusterFailed if it stalls."""
        self._rounds += 1
        try:
            async with asyncio.timeout(seconds + _ROUND_TIMEOUT_S), asyncio.TaskGroup() as tasks:
                tasks.create_task(self._exchange(*self._events, _BATCHES_PER_ROUND, seconds))
                tasks.create_task(self._visit(visitor, JOBS, _BATCHES_PER_ROUND, seconds))
                tasks.create_task(self._use_temporary_topic(visitor))
        except TimeoutError:
            raise ClusterFailed(f"round {self._rounds} did not deliver all its records") from None

    async def _create_topic(self, name: str, **settings: Any) -> None:
        await self._client.admin.create_topic(
            name, partitions=_PARTITIONS, replication_factor=self._replication_factor, **settings
        )

    async def _use_temporary_topic(self, client: Client) -> None:
        topic = f"bench-soak-{self._rounds}"
        await self._create_topic(topic)
        await client.admin.create_subscription(topic, _SUBSCRIPTION, kind="queue")
        await self._visit(client, topic, _PARTITIONS, 0)
        await self._client.admin.delete_topic(topic)

    async def _visit(self, client: Client, topic: str, batches: int, seconds: float) -> None:
        async with (
            client.producer(topic) as producer,
            client.consumer(topic, _SUBSCRIPTION) as consumer,
        ):
            await self._exchange(producer, consumer, batches, seconds)

    async def _exchange(
        self, producer: Producer, consumer: Consumer, batches: int, seconds: float
    ) -> None:
        """Sends one batch at a time, so that the work per record does not depend on the load."""
        began = perf_counter()
        for number in range(1, batches + 1):
            values = [self._random.randbytes(RECORD_BYTES) for _ in range(_BATCH_RECORDS)]
            for value in values:
                producer.send(value, partition=number % _PARTITIONS)
            await producer.flush()
            missing: set[bytes | None] = set(values)
            while missing:
                for record in await consumer.getmany(_BATCH_RECORDS):
                    missing.discard(record.value)
                    record.ack()
            self.records += len(values)
            await asyncio.sleep(began + seconds * number / batches - perf_counter())

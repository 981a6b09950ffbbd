"""Drives quorumq through its Python client."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from bench.cluster import MeasuredCluster
from bench.compare.driver import NODES, ConfirmedPublisher
from bench.consuming import SUBSCRIPTION
from bench.health import whole
from bench.usage import CpuMeter
from quorumq import Consumer, Producer, RecordFuture, connect


class QuorumqDriver:
    name = "quorumq"

    def __init__(self, cluster: MeasuredCluster, *, subscribed: bool = True) -> None:
        self.cpu = CpuMeter(cluster.pids.values)
        self._servers = cluster.servers
        self._subscribed = subscribed

    @asynccontextmanager
    async def publisher(self, queue: str, *, linger_ms: int) -> AsyncIterator[ConfirmedPublisher]:
        async with await connect(self._servers) as client:
            await client.admin.create_topic(queue, partitions=1, replication_factor=NODES)
            # A RabbitMQ queue is always ready to deliver, so producing pays for a queue here too.
            if self._subscribed:
                await client.admin.create_subscription(
                    queue, SUBSCRIPTION, kind="queue", start="earliest"
                )
            await whole(client, queue)
            async with client.producer(queue, linger_ms=linger_ms) as producer:
                yield _Publisher(producer)
                await producer.flush()  # Raises if any record failed.
            await client.admin.delete_topic(queue)

    @asynccontextmanager
    async def workers(
        self, queue: str, count: int, prefetch: int | None, on_job: Callable[[], None]
    ) -> AsyncIterator[None]:
        async def work(consumer: Consumer) -> None:
            async with consumer:
                async for record in consumer:
                    record.ack()
                    on_job()

        window: dict[str, Any] = {} if prefetch is None else {"window_records": prefetch}
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            clients = [
                await stack.enter_async_context(await connect(self._servers)) for _ in range(count)
            ]
            tasks = [
                group.create_task(work(client.consumer(queue, SUBSCRIPTION, **window)))
                for client in clients
            ]
            yield
            for task in tasks:
                task.cancel()


class _Publisher:
    """Awaits only the last record of each burst, because a partition confirms in order."""

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self._bursts: deque[tuple[int, RecordFuture]] = deque()
        self._unconfirmed = 0

    def send(self, body: bytes, count: int) -> None:
        for _ in range(count - 1):
            self._producer.send(body)
        self._bursts.append((count, self._producer.send(body)))
        self._unconfirmed += count

    async def wait(self, unconfirmed_max: int) -> None:
        while self._unconfirmed > unconfirmed_max:
            count, last = self._bursts.popleft()
            await last
            self._unconfirmed -= count

"""Drives RabbitMQ quorum queues through pika's asyncio adapter."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pika
from pika.adapters.asyncio_connection import AsyncioConnection

from bench.cluster import ClusterFailed
from bench.compare.driver import NODES, ConfirmedPublisher
from bench.usage import CpuMeter

_USUAL_PREFETCH = 100
_PERSISTENT = pika.BasicProperties(delivery_mode=2)
_QUEUE_ARGUMENTS = {
    "x-queue-type": "quorum",
    "x-quorum-initial-group-size": NODES,
    "x-queue-leader-locator": "client-local",
}


class RabbitmqDriver:
    """Connects every client to the queue's leader, so that RabbitMQ forwards nothing."""

    name = "RabbitMQ"

    def __init__(self, port: int, cpu: CpuMeter) -> None:
        self.cpu = cpu
        self._port = port

    @asynccontextmanager
    async def publisher(self, queue: str, *, linger_ms: int) -> AsyncIterator[ConfirmedPublisher]:
        """Ignores `linger_ms`, because AMQP 0-9-1 has no batches."""
        async with _Link(self._port) as link:
            channel, publisher = link.channel, _Publisher(link, queue)
            await link.call(channel.queue_declare, queue, durable=True, arguments=_QUEUE_ARGUMENTS)
            await link.call(channel.confirm_delivery, link.events.put_nowait)
            yield publisher
            await link.call(channel.queue_delete, queue)

    @asynccontextmanager
    async def workers(
        self, queue: str, count: int, prefetch: int | None, on_job: Callable[[], None]
    ) -> AsyncIterator[None]:
        def work(channel: Any, method: Any, _properties: object, _body: bytes) -> None:
            channel.basic_ack(method.delivery_tag)
            on_job()

        async with AsyncExitStack() as stack:
            links = [await stack.enter_async_context(_Link(self._port)) for _ in range(count)]
            for link in links:
                await link.call(link.channel.basic_qos, prefetch_count=prefetch or _USUAL_PREFETCH)
            await asyncio.gather(
                *(link.call(link.channel.basic_consume, queue, work) for link in links)
            )
            yield


class _Link:
    """Holds a connection with one channel, and turns their callbacks into a queue of events."""

    def __init__(self, port: int) -> None:
        self.events: asyncio.Queue[Any] = asyncio.Queue()
        self._closed = asyncio.Event()
        self._connection = AsyncioConnection(
            pika.ConnectionParameters("127.0.0.1", port),
            on_open_callback=self.events.put_nowait,
            on_open_error_callback=self._on_close,
            on_close_callback=self._on_close,
            custom_ioloop=asyncio.get_running_loop(),
        )

    async def __aenter__(self) -> _Link:
        await self.next_event()
        self.channel = self._connection.channel(on_open_callback=self.events.put_nowait)
        self.channel.add_on_close_callback(self._on_close)
        await self.next_event()
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        if self._connection.is_open:
            self._connection.close()
            if kind is None:
                await self._closed.wait()

    async def call(self, method: Callable[..., object], *arguments: object, **named: Any) -> None:
        method(*arguments, **named, callback=self.events.put_nowait)
        await self.next_event()

    async def next_event(self) -> Any:
        event = await self.events.get()
        if isinstance(event, Exception):
            raise ClusterFailed(f"RabbitMQ: {event!r}")
        return event

    def _on_close(self, source: object, reason: BaseException) -> None:
        self.events.put_nowait(reason)
        if source is self._connection:
            self._closed.set()


class _Publisher:
    def __init__(self, link: _Link, queue: str) -> None:
        self._link = link
        self._queue = queue
        self._sent = 0
        self._confirmed_through = 0
        self._unconfirmed: set[int] = set()

    def send(self, body: bytes, count: int) -> None:
        for _ in range(count):
            self._link.channel.basic_publish("", self._queue, body, _PERSISTENT)
        self._unconfirmed.update(range(self._sent + 1, self._sent + count + 1))
        self._sent += count

    async def wait(self, unconfirmed_max: int) -> None:
        while len(self._unconfirmed) > unconfirmed_max:
            confirm = (await self._link.next_event()).method
            if not isinstance(confirm, pika.spec.Basic.Ack):
                raise ClusterFailed(f"RabbitMQ rejected a record: {confirm}")
            tag = confirm.delivery_tag
            self._unconfirmed.discard(tag)
            if confirm.multiple:
                self._unconfirmed.difference_update(range(self._confirmed_through, tag))
                self._confirmed_through = tag

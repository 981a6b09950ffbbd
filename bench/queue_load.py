"""Creates and fills many AMQP queues or Redis streams, with as little work as possible."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Protocol
from urllib.parse import urlsplit

from bench.cluster import ClusterFailed
from bench.compare.redis_client import keys_client

CONNECTIONS = 64

_BODY = b"0123456789" * 10
_FRAME, _METHOD = struct.Struct(">BHI"), struct.Struct(">HH")
_START, _TUNE, _OPEN_OK, _CHANNEL_OPEN_OK = (10, 10), (10, 30), (10, 41), (20, 11)
_SELECT_OK, _DECLARE_OK, _DELETE_OK, _ACK = (85, 11), (50, 11), (50, 41), (60, 80)
_PASSIVE, _DURABLE = b"\x01", b"\x02"


class QueueClient(Protocol):
    """Has one request under way. A method returns once its change is flushed on a quorum, and
    raises ClusterFailed if it is refused."""

    async def create(self, name: bytes) -> None:
        """Creates a queue with its first message."""

    async def send(self, name: bytes) -> None: ...
    async def length(self, name: bytes) -> int: ...
    async def delete(self, name: bytes) -> None: ...


Connect = Callable[[], AbstractAsyncContextManager[QueueClient]]


def _frame(kind: int, channel: int, payload: bytes) -> bytes:
    return b"%b%b\xce" % (_FRAME.pack(kind, channel, len(payload)), payload)


def _method(channel: int, class_id: int, method_id: int, *fields: bytes) -> bytes:
    return _frame(1, channel, _METHOD.pack(class_id, method_id) + b"".join(fields))


def _short(text: bytes) -> bytes:
    return len(text).to_bytes(1) + text


def _long(text: bytes) -> bytes:
    return len(text).to_bytes(4) + text


_QUORUM = _long(_short(b"x-queue-type") + b"S" + _long(b"quorum"))
_PERSISTENT = struct.pack(">HHQHB", 60, 0, len(_BODY), 1 << 12, 2)
_CONTENT = _frame(2, 1, _PERSISTENT) + _frame(3, 1, _BODY)
_CRASH = struct.pack(">HHH", 10, 50, 541) + _short(b"INTERNAL_ERROR")


class _ChannelCrashed(ClusterFailed):
    """RabbitMQ has closed the connection, as it sometimes does under concurrent declarations."""


class AmqpQueueClient:
    """Declares quorum queues, and publishes mandatory messages with confirms."""

    def __init__(self, url: str) -> None:
        self._url = urlsplit(url)

    async def connect(self) -> None:
        url = self._url
        self._reader, self._writer = await asyncio.open_connection(url.hostname, url.port)
        try:
            await self._log_in(url.username or "guest", url.password or "guest")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._writer.transport.abort()

    async def _log_in(self, user: str, password: str) -> None:
        await self._call(b"AMQP\0\0\x09\x01", _START)
        login = _short(b"PLAIN"), _long(f"\0{user}\0{password}".encode()), _short(b"en_US")
        limits = await self._call(_method(0, 10, 11, _long(b""), *login), _TUNE)
        no_heartbeats = _method(0, 10, 31, limits[:6], b"\0\0")
        await self._call(no_heartbeats + _method(0, 10, 40, _short(b"/"), b"\0\0"), _OPEN_OK)
        await self._call(_method(1, 20, 10, b"\0"), _CHANNEL_OPEN_OK)
        await self._call(_method(1, 85, 10, b"\0"), _SELECT_OK)

    async def create(self, name: bytes) -> None:
        try:
            await self._declare(name, _DURABLE)
        except _ChannelCrashed:
            self.close()
            await self.connect()
            await self._declare(name, _DURABLE)
        await self.send(name)

    async def send(self, name: bytes) -> None:
        await self.publish(b"", name)

    async def publish(self, exchange: bytes, key: bytes) -> None:
        method = _method(1, 60, 40, b"\0\0", _short(exchange), _short(key), b"\x01")
        await self._call(method + _CONTENT, _ACK)

    async def length(self, name: bytes) -> int:
        return int.from_bytes((await self._declare(name, _PASSIVE))[-8:-4])

    async def delete(self, name: bytes) -> None:
        await self._call(_method(1, 50, 40, b"\0\0", _short(name), b"\0"), _DELETE_OK)

    def _declare(self, name: bytes, flags: bytes) -> Awaitable[bytes]:
        return self._call(_method(1, 50, 10, b"\0\0", _short(name), flags, _QUORUM), _DECLARE_OK)

    async def _call(self, request: bytes, expected: tuple[int, int]) -> bytes:
        """Returns the fields of the answer."""
        self._writer.write(request)
        try:
            _, _, size = _FRAME.unpack(await self._reader.readexactly(_FRAME.size))
            payload = (await self._reader.readexactly(size + 1))[:-1]
        except asyncio.IncompleteReadError, ConnectionError:
            raise ClusterFailed("the broker closed the connection") from None
        if payload[: _METHOD.size] != _METHOD.pack(*expected):
            error = _ChannelCrashed if payload.startswith(_CRASH) else ClusterFailed
            raise error(f"the broker sent {payload!r} instead of the method {expected}")
        return payload[_METHOD.size :]


@asynccontextmanager
async def amqp_client(url: str) -> AsyncIterator[AmqpQueueClient]:
    client = AmqpQueueClient(url)
    await client.connect()
    try:
        yield client
    finally:
        client.close()


def connector(protocol: str, address: str, *, needs_wait: bool = False) -> Connect:
    """Takes the URL of an AMQP broker, or the endpoint of a Redis server."""
    if protocol == "amqp":
        return lambda: amqp_client(address)
    return lambda: keys_client(address, needs_wait=needs_wait)


@asynccontextmanager
async def connected(nodes: Sequence[Connect]) -> AsyncIterator[list[QueueClient]]:
    """Spreads CONNECTIONS clients evenly over the nodes."""
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(nodes[n % len(nodes)]()) for n in range(CONNECTIONS)]


async def for_each(
    calls: Iterable[Callable[[bytes], Awaitable[object]]], names: Iterable[bytes]
) -> None:
    """Passes each name to the first of the calls that is free."""
    left = iter(names)

    async def work(call: Callable[[bytes], Awaitable[object]]) -> None:
        for name in left:
            await call(name)

    try:
        async with asyncio.TaskGroup() as tasks:
            for call in calls:
                tasks.create_task(work(call))
    except* ClusterFailed as failures:
        raise failures.exceptions[0] from None

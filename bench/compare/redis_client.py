"""Generates load over the Redis protocol with as little work as possible in the client.

Requests are encoded once, and replies are delimited by counting lines instead of being parsed.
This is exact because no key, field or value of the benchmark contains a line break.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.cluster import ClusterFailed

GROUP = b"workers"
_FIELD, _VALUE = b"body", b"0123456789" * 10
_ADD_LINES, _INTEGER_LINES, _WAIT_LINES = 2, 1, 4
_READ_HEADER_LINES, _ENTRY_LINES = 5, 8
_ENTRY_ID = re.compile(rb"\n\*2\r\n(\$\d+\r\n\d+-\d+\r\n)")


def command(*words: bytes) -> bytes:
    return b"*%d\r\n%b" % (len(words), _bulk_strings(*words))


def _bulk_strings(*words: bytes) -> bytes:
    return b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


# The primary and one of its two replicas must have flushed, which is the quorum of quorumq.
# A replica answers the first request for its offset before it flushes, and would report the flush
# only with its next heartbeat, up to a second later. With WAIT in front, WAITAOF asks it again.
_WAIT_FOR_QUORUM = command(b"WAIT", b"1", b"0") + command(b"WAITAOF", b"1", b"1", b"0")
_ADD_TO_KEY = b"*5\r\n$4\r\nXADD\r\n$%d\r\n%b\r\n" + _bulk_strings(b"*", _FIELD, _VALUE)


class LineReceiver(asyncio.Protocol):
    """Collects the replies to one request at a time."""

    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        self._lines = self._wanted = 0
        self._waiter: asyncio.Future[None] | None = None
        self._failure = ""

    def clear(self) -> None:
        self.chunks, self._lines = [], 0

    async def wait(self, lines: int) -> None:
        """Waits until this many lines have arrived. Raises ClusterFailed on an error reply."""
        if self._lines < lines and not self._failure:
            self._wanted, self._waiter = lines, asyncio.get_running_loop().create_future()
            await self._waiter
        if self._failure:
            raise ClusterFailed(self._failure)

    def data_received(self, data: bytes) -> None:
        previous = self.chunks[-1][-1:] if self.chunks else b"\n"
        self.chunks.append(data)
        self._lines += data.count(b"\n")
        if (at := (previous + data).find(b"\n-")) >= 0:
            self._failure = f"the server replied {data[at:].splitlines()[0]!r}"
        if self._lines >= self._wanted or self._failure:
            self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._failure = self._failure or "the server closed the connection"
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class _Connection:
    """Every request returns once its change is flushed on a quorum, for which Redis needs WAITAOF
    in the same round trip."""

    def __init__(
        self, transport: asyncio.Transport, replies: LineReceiver, needs_wait: bool
    ) -> None:
        self._transport, self._replies = transport, replies
        self._wait = _WAIT_FOR_QUORUM if needs_wait else b""
        self._wait_lines = _WAIT_LINES if needs_wait else 0

    async def _integer(self, request: bytes) -> int:
        await self._exchange(request, _INTEGER_LINES)
        return int(b"".join(self._replies.chunks).split()[0][1:])

    async def _exchange(self, request: bytes, lines: int) -> None:
        self._replies.clear()
        self._transport.write(request + self._wait)
        await self._replies.wait(lines + self._wait_lines)


class KeysClient(_Connection):
    """Works on any stream, as a QueueClient."""

    async def send(self, name: bytes) -> None:
        await self._exchange(_ADD_TO_KEY % (len(name), name), _ADD_LINES)

    create = send

    async def length(self, name: bytes) -> int:
        return await self._integer(command(b"XLEN", name))

    async def delete(self, name: bytes) -> None:
        await self._integer(command(b"DEL", name))

    async def expire(self, name: bytes, at_ms: int) -> None:
        if not await self._integer(command(b"PEXPIREAT", name, b"%d" % at_ms)):
            raise ClusterFailed(f"the stream {name.decode()} does not exist")


class StreamClient(_Connection):
    """Works on one stream."""

    def __init__(
        self, transport: asyncio.Transport, replies: LineReceiver, key: bytes, needs_wait: bool
    ) -> None:
        super().__init__(transport, replies, needs_wait)
        self._key = key
        self._add = command(b"XADD", key, b"*", _FIELD, _VALUE)
        self._ack = _bulk_strings(b"XACK", key, GROUP)

    async def add(self, count: int) -> None:
        """Sends a pipeline of XADDs."""
        await self._exchange(self._add * count, _ADD_LINES * count)

    async def create_group(self) -> None:
        await self._exchange(command(b"XGROUP", b"CREATE", self._key, GROUP, b"0"), 1)

    async def read_group(self, count: int) -> list[bytes]:
        """Returns the encoded ids of exactly `count` new entries, which must exist."""
        options = (b"GROUP", GROUP, b"worker", b"COUNT", b"%d" % count)
        request = command(b"XREADGROUP", *options, b"STREAMS", self._key, b">")
        await self._exchange(request, _READ_HEADER_LINES + _ENTRY_LINES * count)
        return _ENTRY_ID.findall(b"".join(self._replies.chunks))

    async def acknowledge(self, ids: list[bytes]) -> None:
        request = b"*%d\r\n%b%b" % (3 + len(ids), self._ack, b"".join(ids))
        if (count := await self._integer(request)) != len(ids):
            raise ClusterFailed(f"XACK found {count} of {len(ids)} entries pending")

    async def length(self) -> int:
        return await self._integer(command(b"XLEN", self._key))

    async def delete(self) -> None:
        await self._integer(command(b"DEL", self._key))


@asynccontextmanager
async def stream_client(
    endpoint: str, key: str, *, needs_wait: bool
) -> AsyncIterator[StreamClient]:
    async with _connection(endpoint) as (transport, replies):
        yield StreamClient(transport, replies, key.encode(), needs_wait)


@asynccontextmanager
async def keys_client(endpoint: str, *, needs_wait: bool) -> AsyncIterator[KeysClient]:
    async with _connection(endpoint) as (transport, replies):
        yield KeysClient(transport, replies, needs_wait)


@asynccontextmanager
async def _connection(endpoint: str) -> AsyncIterator[tuple[asyncio.Transport, LineReceiver]]:
    host, _, port = endpoint.rpartition(":")
    loop = asyncio.get_running_loop()
    transport, replies = await loop.create_connection(LineReceiver, host, int(port))
    try:
        yield transport, replies
    finally:
        transport.abort()

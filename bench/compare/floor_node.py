"""Replicates flushed writes with quorumq's libraries, but without Raft or a broker.

`python floor_node.py FOLDER [FOLLOWER_PORT ...]` runs a leader if it is given ports,
and a follower otherwise. It prints its own port. The leader answers each message of a gRPC stream
when it and one follower have flushed the message. It serves one stream at a time.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread
from typing import Any, cast

import grpc
import grpc.aio
import uvloop
from rocksdict import Options, Rdict

SERVICE, METHOD = "bench.Floor", "Write"
READY = "Listening on port"
_LENGTH_BYTES = 4
_FLUSHED = b"."


class FlushedLog:
    """Writes on the event loop and flushes in a thread, as a node does."""

    def __init__(self, folder: str, on_flushed: Callable[[], object]) -> None:
        self.length = 0
        self._database = Rdict(folder, Options(raw_mode=True))
        self._unflushed: SimpleQueue[int] = SimpleQueue()
        arguments = (asyncio.get_running_loop(), on_flushed)
        Thread(target=self._flush_each, args=arguments, daemon=True).start()

    def append(self, value: bytes) -> None:
        self.length += 1
        self._database[self.length.to_bytes(8)] = value
        self._unflushed.put(self.length)

    def _flush_each(self, loop: asyncio.AbstractEventLoop, report: Callable[[], object]) -> None:
        while True:
            self._unflushed.get()
            self._database.flush_wal(True)
            loop.call_soon_threadsafe(report)


class FloorFollower(asyncio.Protocol):
    """Stores values that are prefixed with their length, and answers each with one byte."""

    def __init__(self, folder: str) -> None:
        self._log = FlushedLog(folder, lambda: self._leader.write(_FLUSHED))
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._leader = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        while len(data) >= (end := _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])):
            self._log.append(data[_LENGTH_BYTES:end])
            data = data[end:]
        self._received = data


class _FollowerLink(asyncio.Protocol):
    def __init__(self, on_flushed: Callable[[int], None]) -> None:
        self._on_flushed = on_flushed
        self._flushed = 0

    def data_received(self, data: bytes) -> None:
        self._flushed += len(data)
        self._on_flushed(self._flushed)


class FloorLeader:
    def __init__(self, folder: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._log = FlushedLog(folder, self._on_own_flush)
        self._followers: list[asyncio.Transport] = []
        self._flushed = self._replicated = 0
        self._committed: asyncio.Future[None] = self._loop.create_future()

    async def connect(self, port: int) -> None:
        transport, _ = await self._loop.create_connection(
            lambda: _FollowerLink(self._on_follower_flush), "127.0.0.1", port
        )
        self._followers.append(transport)

    async def serve(self, _requests: object, stream: Any) -> None:
        while (value := await stream.read()) is not grpc.aio.EOF:
            self._committed = self._loop.create_future()
            frame = len(value).to_bytes(_LENGTH_BYTES) + value
            for follower in self._followers:
                follower.write(frame)
            self._log.append(value)
            await self._committed
            await stream.write(_FLUSHED)

    def _on_own_flush(self) -> None:
        self._flushed += 1
        self._commit()

    def _on_follower_flush(self, flushed: int) -> None:
        self._replicated = max(self._replicated, flushed)
        self._commit()

    def _commit(self) -> None:
        if self._flushed == self._replicated == self._log.length and not self._committed.done():
            self._committed.set_result(None)


async def _lead(folder: str, follower_ports: list[str]) -> None:
    leader = FloorLeader(folder)
    for follower_port in follower_ports:
        await leader.connect(int(follower_port))
    handlers: dict[str, Any] = {METHOD: grpc.stream_stream_rpc_method_handler(leader.serve)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(READY, port, flush=True)
    await server.wait_for_termination()


async def _follow(folder: str) -> None:
    follower = FloorFollower(folder)
    server = await asyncio.get_running_loop().create_server(lambda: follower, "127.0.0.1", 0)
    print(READY, server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    _, _folder, *_ports = sys.argv
    uvloop.run(_lead(_folder, _ports) if _ports else _follow(_folder))

"""Forwards TCP connections with a delay, which stands for the distance between two sites."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

_READ_BYTES = 256 << 10


class DistantServers:
    """`endpoints` lead to the servers. `forwarded_bytes` shows that they were used."""

    def __init__(self, round_trip_s: float) -> None:
        self.endpoints: list[str] = []
        self.forwarded_bytes = 0
        self._delay_s = round_trip_s / 2
        self._writers: list[asyncio.StreamWriter] = []

    @asynccontextmanager
    async def serving(self, servers: Sequence[str]) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for server in servers:
                proxy = await asyncio.start_server(partial(self._serve, server), "127.0.0.1", 0)
                stack.callback(proxy.close)
                self.endpoints.append(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
            try:
                yield
            finally:
                for writer in self._writers:
                    writer.close()

    async def _serve(
        self, server: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        host, _, port = server.rpartition(":")
        far_reader, far_writer = await asyncio.open_connection(host, int(port))
        self._writers += writer, far_writer
        await asyncio.gather(self._forward(reader, far_writer), self._forward(far_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop, delayed = asyncio.get_running_loop(), asyncio.Queue[tuple[float, bytes]]()

        async def receive() -> None:
            with suppress(ConnectionError):
                while data := await reader.read(_READ_BYTES):
                    delayed.put_nowait((loop.time() + self._delay_s, data))
            delayed.put_nowait((0, b""))

        async def send() -> None:
            while (item := await delayed.get())[1] and not writer.is_closing():
                await asyncio.sleep(item[0] - loop.time())
                self.forwarded_bytes += len(item[1])
                with suppress(RuntimeError):  # uvloop refuses a write after the close.
                    writer.write(item[1])
            writer.close()

        await asyncio.gather(receive(), send())

"""Starts and drives the floor: the least that a replicated, flushed write costs in Python."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc.aio

from bench.compare import floor_node
from bench.compare.driver import NODES, ConfirmedPublisher
from bench.compare.floor_node import METHOD, READY, SERVICE
from bench.compare.processes import spawned
from bench.usage import CpuMeter


class FloorDriver:
    name = "gRPC floor"

    def __init__(self, port: int, cpu: CpuMeter) -> None:
        self.cpu = cpu
        self._address = f"127.0.0.1:{port}"

    @asynccontextmanager
    async def publisher(self, queue: str, *, linger_ms: int) -> AsyncIterator[ConfirmedPublisher]:
        """Ignores its arguments, because the floor has one log and no batches."""
        options = (("grpc.enable_http_proxy", 0),)
        async with grpc.aio.insecure_channel(self._address, options) as channel:
            stream: Any = channel.stream_stream(f"/{SERVICE}/{METHOD}")()
            yield _Publisher(stream)
            await stream.done_writing()
            await stream.read()


class _Publisher:
    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._unsent: list[bytes] = []

    def send(self, body: bytes, count: int) -> None:
        self._unsent += [body] * count

    async def wait(self, unconfirmed_max: int) -> None:
        while len(self._unsent) > unconfirmed_max:
            await self._stream.write(self._unsent.pop(0))
            await self._stream.read()


@asynccontextmanager
async def floor_cluster(folder: Path) -> AsyncIterator[FloorDriver]:
    tuning = {name: value for name, value in os.environ.items() if name.startswith("GRPC_")}
    pids: list[int] = []
    with ExitStack() as stack:

        async def start(name: str, *follower_ports: str) -> str:
            command = [sys.executable, "-P", floor_node.__file__, str(folder / name)]
            log = folder / f"{name}.log"
            node = stack.enter_context(spawned([*command, *follower_ports], log, tuning))
            pids.append(node.process.pid)
            await node.logged(READY)
            return log.read_text().partition(READY)[2].split()[0]

        ports = [await start(f"follower-{index}") for index in range(1, NODES)]
        yield FloorDriver(int(await start("leader", *ports)), CpuMeter(pids.copy))

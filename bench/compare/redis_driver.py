"""Drives Redis, or quorumq's Redis listener, through the client in `redis_client.py`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from uuid import uuid4

from bench import queue_load
from bench.cluster import MeasuredCluster
from bench.compare.driver import NODES
from bench.compare.processes import unused_ports
from bench.compare.redis_client import StreamClient, stream_client
from bench.compare.redis_server import redis_server
from bench.health import whole
from bench.usage import CpuMeter

Connect = Callable[[], AbstractAsyncContextManager[StreamClient]]
_DURABLE = ("--appendonly", "yes", "--appendfsync", "always")
# Rewriting the log would take CPU time from Redis during a measurement.
_UNDISTURBED = ("--auto-aof-rewrite-percentage", "0", "--repl-diskless-sync-delay", "0")


class StreamDriver(ABC):
    """Connects every client to the stream's leader, so that neither server forwards anything."""

    name: str
    cpu: CpuMeter

    @abstractmethod
    async def create(self, key: str) -> Connect:
        """Creates a stream that has one entry, and returns a function that connects to it."""

    @abstractmethod
    def writable_nodes(self) -> list[queue_load.Connect]:
        """Returns a function for each node that can create a stream."""

    @asynccontextmanager
    async def stream(self) -> AsyncIterator[Connect]:
        """Creates a stream as `create` does, and deletes it on exit."""
        connect = await self.create(uuid4().hex)
        yield connect
        async with connect() as client:
            await client.delete()


class RedisDriver(StreamDriver):
    name = "Redis"

    def __init__(self, primary: str, cpu: CpuMeter) -> None:
        self.cpu = cpu
        self._primary = primary

    def writable_nodes(self) -> list[queue_load.Connect]:
        return [queue_load.connector("redis", self._primary, needs_wait=True)]

    async def create(self, key: str) -> Connect:
        connect = partial(stream_client, self._primary, key, needs_wait=True)
        async with connect() as client:
            await client.add(1)
        return connect


class ListenerDriver(StreamDriver):
    name = "quorumq"

    def __init__(self, cluster: MeasuredCluster) -> None:
        self.cpu = CpuMeter(cluster.pids.values)
        self._cluster = cluster

    def writable_nodes(self) -> list[queue_load.Connect]:
        endpoints = self._cluster.redis_endpoints.values()
        return [queue_load.connector("redis", endpoint) for endpoint in endpoints]

    async def create(self, key: str) -> Connect:
        endpoints = self._cluster.redis_endpoints
        async with stream_client(min(endpoints.values()), key, needs_wait=False) as client:
            await client.add(1)
        async with await self._cluster.access.connect(self._cluster.servers) as native:
            await whole(native, key)
            (partition,) = (await native.admin.metadata(key)).topics[0].partitions
        return partial(stream_client, endpoints[partition.leader.node_id], key, needs_wait=False)


@asynccontextmanager
async def replicated_redis(cache: Path, folder: Path) -> AsyncIterator[RedisDriver]:
    """Runs a primary and two replicas, each of which flushes every write."""
    async with AsyncExitStack() as servers:
        primary = 0
        pids = []
        for number in range(NODES):
            port, home = unused_ports(1)[0], folder / str(number)
            home.mkdir()
            role = ("--replicaof", "127.0.0.1", str(primary)) if primary else ()
            server = await servers.enter_async_context(
                redis_server(cache, home, port, *_DURABLE, *_UNDISTURBED, *role)
            )
            pids.append(server.process.pid)
            if primary:
                await server.logged("Background AOF rewrite finished successfully")
            primary = primary or port
        yield RedisDriver(f"127.0.0.1:{primary}", CpuMeter(pids.copy))

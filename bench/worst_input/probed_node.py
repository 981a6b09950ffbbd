"""Starts the node that receives the inputs, and reads its probe."""

from __future__ import annotations

import asyncio
import json
import os
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from bench.cluster import LaunchedCluster
from quorumq import Client

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]

_PORTS = {
    "grpc": "client_endpoint",
    "http": "http_url",
    "sqs": "sqs_url",
    "kafka": "kafka_endpoint",
    "amqp": "amqp_url",
    "redis": "redis_url",
    "openwire": "openwire_url",
    "stomp": "stomp_endpoint",
    "stomp_websocket": "stomp_websocket_url",
    "mqtt": "mqtt_url",
}
_READER_BYTES_MAX = 64 << 20


class ProbedNode:
    """Gives an input access to a node that serves every protocol in plaintext."""

    def __init__(self, cluster: LaunchedCluster, folder: Path) -> None:
        self.pid = cluster.pids[1]
        self._cluster = cluster
        self._folder = folder
        self._writers: list[asyncio.StreamWriter] = []

    def endpoint(self, port: str) -> str:
        """Returns `host:port` of one of _PORTS."""
        address = self._cluster.node_status(1)[_PORTS[port]]
        return urlsplit(address).netloc if "://" in address else str(address)

    async def connect(self, port: str) -> Stream:
        """Opens a connection, which is closed when the input ends."""
        host, _, number = self.endpoint(port).rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(number), limit=_READER_BYTES_MAX)
        self._writers.append(writer)
        return reader, writer

    @asynccontextmanager
    async def client(self) -> AsyncIterator[Client]:
        async with await self._cluster.access.connect(self._cluster.servers) as client:
            yield client

    def disconnect(self) -> None:
        while self._writers:
            self._writers.pop().transport.abort()

    async def longest_hold(self) -> dict[str, Any]:
        """Returns the longest iteration of the event loop since the last call."""
        reader, writer = await asyncio.open_unix_connection(self._folder / f"{self.pid}.socket")
        try:
            return dict(json.loads(await reader.read()))
        finally:
            writer.close()


@asynccontextmanager
async def probed_node(settings: Mapping[str, str]) -> AsyncIterator[ProbedNode]:
    with tempfile.TemporaryDirectory(prefix="quorumq-probe-") as folder:
        path = (str(Path(__file__).parent / "startup"), os.environ.get("PYTHONPATH"))
        environment = {
            "PYTHONPATH": os.pathsep.join(filter(None, path)),
            "BENCH_PROBE_FOLDER": folder,
        }
        async with LaunchedCluster(
            nodes=1,
            settings=settings,
            environment=environment,
            http=True,
            sqs=True,
            kafka=True,
            amqp=True,
            redis=True,
            activemq=True,
            mqtt=True,
        ) as cluster:
            yield ProbedNode(cluster, Path(folder))

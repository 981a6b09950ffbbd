"""Drives RabbitMQ, or quorumq's AMQP listener, through the Go program in `amqp_client/`."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
from uuid import uuid4

from bench.cluster import ClusterFailed, MeasuredCluster
from bench.compare.driver import NODES
from bench.compare.rabbitmq_cluster import (
    check_rabbitmq_value,
    rabbitmq_cluster,
    rabbitmq_data_dirs,
    rabbitmq_pids,
    start_rabbitmq_nodes,
)
from bench.health import whole
from bench.queue_load import Connect, connector
from bench.usage import CpuMeter, peak_rss_mb


@dataclass(frozen=True)
class ClientReport:
    """Holds the output of the program. `cpu_s` covers its whole run, not only the timed part."""

    messages: int
    seconds: float
    p50_ms: float
    cpu_s: float

    @property
    def rate(self) -> float:
        return self.messages / self.seconds


class AmqpNodes(Protocol):
    """Locates and controls the nodes of a cluster that serves AMQP 0-9-1."""

    @property
    def name(self) -> str: ...

    @property
    def pids(self) -> Mapping[int, int]: ...

    @property
    def urls(self) -> list[str]: ...

    @property
    def data_dirs(self) -> list[str]: ...

    async def leader_url(self, queue: str) -> str:
        """Returns the URL of the node that leads a queue that was declared at the first."""

    async def kill(self, url: str) -> None: ...

    async def restart(self, url: str) -> None:
        """Returns when the node serves again."""

    async def recovered(self, queue: str) -> None:
        """Waits until the restarted former leader of a queue has recovered its replica."""


@dataclass(frozen=True)
class RabbitmqAmqpNodes:
    port: int
    installation: Path
    folder: Path
    restarted: ExitStack
    name: str = "RabbitMQ"

    @property
    def pids(self) -> Mapping[int, int]:
        return rabbitmq_pids(self.folder)

    @property
    def urls(self) -> list[str]:
        return [f"amqp://guest:guest@127.0.0.1:{self.port + n}/" for n in range(NODES)]

    @property
    def data_dirs(self) -> list[str]:
        return rabbitmq_data_dirs(self.folder)

    async def leader_url(self, queue: str) -> str:
        return self.urls[0]  # The declaration asks for a leader on the client's node.

    async def kill(self, url: str) -> None:
        os.kill(self.pids[self.urls.index(url)], signal.SIGKILL)

    async def restart(self, url: str) -> None:
        indexes = [self.urls.index(url)]
        await start_rabbitmq_nodes(self.installation, self.folder, indexes, self.restarted)

    async def recovered(self, queue: str) -> None:
        # A replica answers no query while it replays its log.
        query = f"ra:local_query({{'%2F_{queue}', node()}}, fun erlang:is_tuple/1, infinity)"
        await check_rabbitmq_value(self.installation, self.folder, f"element(1, {query})", "ok")


@asynccontextmanager
async def rabbitmq_nodes(
    installation: Path, folder: Path, variables: Mapping[str, str] | None = None
) -> AsyncIterator[RabbitmqAmqpNodes]:
    async with rabbitmq_cluster(installation, folder, variables=variables) as port:
        with ExitStack() as restarted:
            yield RabbitmqAmqpNodes(port, installation, folder, restarted)


@dataclass(frozen=True)
class QuorumqAmqpNodes:
    cluster: MeasuredCluster
    name: str = "quorumq"

    @property
    def pids(self) -> Mapping[int, int]:
        return self.cluster.pids

    @property
    def urls(self) -> list[str]:
        return list(self.cluster.amqp_urls.values())

    @property
    def data_dirs(self) -> list[str]:
        return list(self.cluster.data_dirs.values())

    async def leader_url(self, queue: str) -> str:
        async with await self.cluster.access.connect(self.cluster.servers) as client:
            await whole(client, queue)
            (partition,) = (await client.admin.metadata(queue)).topics[0].partitions
        return self.cluster.amqp_urls[partition.leader.node_id]

    async def kill(self, url: str) -> None:
        await self.cluster.kill(self._node_id(url))

    async def restart(self, url: str) -> None:
        await self.cluster.start(self._node_id(url))
        await self.cluster.ready(self._node_id(url))

    async def recovered(self, queue: str) -> None:
        async with await self.cluster.access.connect(self.cluster.servers) as client:
            await whole(client, queue)

    def _node_id(self, url: str) -> int:
        return list(self.cluster.amqp_urls)[self.urls.index(url)]


@dataclass(frozen=True)
class DrivenQueue:
    """Runs the client program on one queue or exchange, through one node."""

    program: Path
    broker: str
    url: str
    name: str

    async def run(self, command: str, **flags: float | str) -> ClientReport:
        """Raises ClusterFailed if a message was refused, lost or duplicated."""
        arguments = [f"-{flag}={value}" for flag, value in flags.items()]
        process = await asyncio.create_subprocess_exec(
            self.program,
            *(f"-url={self.url}", f"-queue={self.name}", *arguments, command),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            output, errors = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode:
            raise ClusterFailed(f"{self.broker}: {command}: {errors.decode().strip()}")
        return ClientReport(**json.loads(output))


class AmqpDriver:
    """Connects every client to the queue's leader, so that neither broker forwards anything."""

    def __init__(self, program: Path, nodes: AmqpNodes) -> None:
        self.name = nodes.name
        self.nodes = nodes
        self.cpu = CpuMeter(lambda: nodes.pids.values())
        self._program = program

    @property
    def peak_rss_mb(self) -> float:
        return max(map(peak_rss_mb, self.nodes.pids.values()))

    def writable_nodes(self) -> list[Connect]:
        return [connector("amqp", url) for url in self.nodes.urls]

    @asynccontextmanager
    async def queue(self, *, kind: str = "", other: str = "") -> AsyncIterator[DrivenQueue]:
        """Declares a quorum queue with three replicas, and deletes it on exit. `kind` selects
        further arguments from `queueKinds` in main.go, and `other` names a dead-letter queue."""
        name = uuid4().hex
        anywhere = DrivenQueue(self._program, self.name, self.nodes.urls[0], name)
        await anywhere.run("declare", kind=kind, other=other)
        queue = DrivenQueue(self._program, self.name, await self.nodes.leader_url(name), name)
        yield queue
        await queue.run("delete")

    @asynccontextmanager
    async def exchange(self, queues: int) -> AsyncIterator[DrivenQueue]:
        """Declares a fanout exchange with this many quorum queues, and deletes them on exit."""
        exchange = DrivenQueue(self._program, self.name, self.nodes.urls[0], uuid4().hex)
        await exchange.run("declare-bound", queues=queues)
        yield exchange
        await exchange.run("delete-bound", queues=queues)

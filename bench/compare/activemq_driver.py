"""Drives ActiveMQ, or quorumq's OpenWire listener, through `activemq/src/JmsLoad.java`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

from bench.cluster import ClusterFailed, MeasuredCluster
from bench.compare.activemq_server import activemq_server, install_activemq
from bench.compare.processes import unused_ports
from bench.health import whole
from bench.usage import CpuMeter, peak_rss_mb

_JAVA = ("java", "-Xmx1G", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn")
_COMMAND_S_MAX = 600


@dataclass(frozen=True)
class JmsQueue:
    """Runs the client's commands on one queue, through one node."""

    client: asyncio.subprocess.Process
    url: str
    name: str

    async def run(self, command: str, *numbers: int) -> tuple[int, float]:
        """Returns a number of messages and the seconds that they took."""
        assert self.client.stdin is not None
        assert self.client.stdout is not None
        line = " ".join((command, self.url, self.name, *map(str, numbers)))
        self.client.stdin.write(f"{line}\n".encode())
        try:
            async with asyncio.timeout(_COMMAND_S_MAX):
                answer = await self.client.stdout.readline()
        except TimeoutError:
            raise ClusterFailed(f"the JMS client did not finish `{line}`") from None
        if not answer:
            raise ClusterFailed(f"the JMS client failed in `{line}`")
        messages, nanoseconds = map(int, answer.split())
        return messages, nanoseconds / 1e9


@dataclass
class JmsDriver:
    name: str
    client: asyncio.subprocess.Process
    url: str
    pids: Collection[int]
    cpu: CpuMeter = field(init=False)

    def __post_init__(self) -> None:
        self.cpu = CpuMeter(lambda: self.pids)

    @property
    def peak_rss_mb(self) -> float:
        return max(map(peak_rss_mb, self.pids))

    @asynccontextmanager
    async def queue(self) -> AsyncIterator[JmsQueue]:
        """Creates a queue, and deletes it on exit."""
        name = uuid4().hex
        await JmsQueue(self.client, self.url, name).run("create")
        queue = JmsQueue(self.client, await self.url_for(name), name)
        yield queue
        await queue.run("delete")

    async def url_for(self, queue: str) -> str:
        return self.url


@dataclass
class QuorumqJmsDriver(JmsDriver):
    """Connects every client to the queue's leader, so that no node forwards anything."""

    cluster: MeasuredCluster

    async def url_for(self, queue: str) -> str:
        async with await self.cluster.access.connect(self.cluster.servers) as native:
            await whole(native, queue)
            (partition,) = (await native.admin.metadata(queue)).topics[0].partitions
        return self.cluster.openwire_urls[partition.leader.node_id]


@asynccontextmanager
async def jms_drivers(
    cluster: MeasuredCluster, cache: Path, folder: Path
) -> AsyncIterator[tuple[JmsDriver, JmsDriver]]:
    """Starts ActiveMQ and one client process, and yields the drivers of quorumq and ActiveMQ."""
    async with activemq_server(cache, folder, unused_ports(2)) as server:
        client = await asyncio.create_subprocess_exec(
            *(*_JAVA, "-cp", install_activemq(cache), "JmsLoad"),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            url = min(cluster.openwire_urls.values())
            yield (
                QuorumqJmsDriver("quorumq", client, url, cluster.pids.values(), cluster),
                JmsDriver("ActiveMQ", client, server.openwire_url, [server.peer.process.pid]),
            )
        finally:
            if client.returncode is None:
                client.kill()
            await client.wait()

"""Fills a queue with messages that have TTLs and priorities, restarts its leader and drains it."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter

from bench.cluster import ClusterFailed, LaunchedCluster
from bench.compare.amqp_driver import (
    AmqpDriver,
    AmqpNodes,
    DrivenQueue,
    QuorumqAmqpNodes,
    rabbitmq_nodes,
)
from bench.compare.driver import NODES
from bench.compare.install import AMQP_PROTOCOL, amqp_client_program, broker_folder
from bench.usage import cpu_s, disk_bytes, machine_cpu_s, peak_rss_mb

_BODY_BYTES = 1_000
_UNCONFIRMED_MAX = 4_000
_PREFETCH = 2_000
_ACK_BATCH = 500
_SAMPLE_EVERY_S = 10
_FAILOVER_S_MAX = 300


@dataclass
class BacklogFigures:
    """Memory and disk are those of the largest node. CPU time is that of all nodes together."""

    fill_s: float = 0
    failover_s: float = 0
    restart_s: float = 0
    drain_s: float = 0
    cpu_s: float = 0
    peak_rss_mb: float = 0
    peak_disk_mb: float = 0
    drained_disk_mb: float = 0
    others_cpu_percent: float = 0  # of one core, without the nodes and the client


async def measure_quorumq(
    cache: Path, messages: int, environment: Mapping[str, str]
) -> BacklogFigures:
    async with LaunchedCluster(nodes=NODES, amqp=True, environment=environment) as cluster:
        return await _BacklogRun(QuorumqAmqpNodes(cluster)).measure(cache, messages)


async def measure_rabbitmq(cache: Path, messages: int) -> BacklogFigures:
    with TemporaryDirectory(prefix="bench-backlog-") as folder:
        async with rabbitmq_nodes(broker_folder(AMQP_PROTOCOL, cache), Path(folder)) as nodes:
            return await _BacklogRun(nodes).measure(cache, messages)


class _BacklogRun:
    def __init__(self, nodes: AmqpNodes) -> None:
        self._nodes = nodes
        self._figures = BacklogFigures()
        self._cpu_s_by_pid: dict[int, float] = {}  # It includes the killed node.

    async def measure(self, cache: Path, messages: int) -> BacklogFigures:
        figures = self._figures
        async with AmqpDriver(amqp_client_program(cache), self._nodes).queue() as queue:
            startup_cpu_s = sum(map(cpu_s, self._nodes.pids.values()))
            machine_before_s = machine_cpu_s()
            began = perf_counter()
            async with self._sampled(queue):
                filled = await queue.run(
                    "publish",
                    messages=messages,
                    bytes=_BODY_BYTES,
                    window=_UNCONFIRMED_MAX,
                    varied=True,
                )
                figures.fill_s = filled.seconds
            await self._fail_over(queue)
            await self._restart(queue)
            async with self._sampled(queue):
                drain_began = perf_counter()
                drained = await queue.run(
                    "consume",
                    messages=messages,
                    bytes=_BODY_BYTES,
                    prefetch=_PREFETCH,
                    batch=_ACK_BATCH,
                )
                figures.drain_s = perf_counter() - drain_began
            figures.drained_disk_mb = self._disk_mb()
            figures.cpu_s = sum(self._cpu_s_by_pid.values()) - startup_cpu_s
            own_s = figures.cpu_s + filled.cpu_s + drained.cpu_s
            others_s = max(0, machine_cpu_s() - machine_before_s - own_s)
            figures.others_cpu_percent = 100 * others_s / (perf_counter() - began)
        return figures

    async def _fail_over(self, queue: DrivenQueue) -> None:
        """Kills the leader, and waits until another node delivers a message."""
        follower = replace(queue, url=next(url for url in self._nodes.urls if url != queue.url))
        began = perf_counter()
        await self._nodes.kill(queue.url)
        while True:
            try:
                await follower.run("peek")
                break
            except ClusterFailed:
                if perf_counter() - began > _FAILOVER_S_MAX:
                    raise
                await asyncio.sleep(0.05)
        self._figures.failover_s = perf_counter() - began
        self._log(f"another node delivered after {self._figures.failover_s:.1f} s")

    async def _restart(self, queue: DrivenQueue) -> None:
        began = perf_counter()
        await self._nodes.restart(queue.url)
        await self._nodes.recovered(queue.name)
        self._figures.restart_s = perf_counter() - began
        self._log(f"the killed node recovered in {self._figures.restart_s:.1f} s")

    @asynccontextmanager
    async def _sampled(self, queue: DrivenQueue) -> AsyncIterator[None]:
        """Samples the nodes during the block and at its end."""
        async with asyncio.TaskGroup() as tasks:
            watcher = tasks.create_task(self._watch(queue))
            yield
            watcher.cancel()
        self._sample()

    async def _watch(self, queue: DrivenQueue) -> None:
        while True:
            await asyncio.sleep(_SAMPLE_EVERY_S)
            self._sample()
            with suppress(ClusterFailed):  # Only the progress report needs the count.
                ready = (await queue.run("count")).messages
                memory = f"peak RSS {self._figures.peak_rss_mb:,.0f} MB"
                self._log(f"{ready:,} messages, {memory}, disk {self._disk_mb():,.0f} MB")

    def _sample(self) -> None:
        figures = self._figures
        figures.peak_disk_mb = max(figures.peak_disk_mb, self._disk_mb())
        for pid in self._nodes.pids.values():
            figures.peak_rss_mb = max(figures.peak_rss_mb, peak_rss_mb(pid))
            self._cpu_s_by_pid[pid] = cpu_s(pid)

    def _disk_mb(self) -> float:
        return max(map(disk_bytes, self._nodes.data_dirs)) / 1e6

    def _log(self, text: str) -> None:
        print(f"Backlog: {self._nodes.name}: {text}", file=sys.stderr)

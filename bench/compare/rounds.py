"""Starts quorumq beside a peer and alternates the load between them."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.cluster import ClusterFailed, LaunchedCluster
from bench.compare.driver import NODES, BrokerDriver
from bench.compare.install import broker_folder, client_folder
from bench.compare.kafka_cluster import kafka_cluster
from bench.compare.native_driver import QuorumqDriver
from bench.compare.rabbitmq_cluster import rabbitmq_cluster
from bench.compare.report import ComparisonRow
from bench.compare.workloads import ComparedWorkload, workloads_for


async def compare_with(
    peer: str, cache: Path, *, rounds: int, seconds: float, warmup_s: float
) -> list[ComparisonRow]:
    """Measures every workload that an installed peer supports."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGTERM, signal.SIGHUP):  # Cancellation stops the nodes.
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    rows = []
    async with LaunchedCluster(nodes=NODES) as cluster, _peer_drivers(peer, cache) as peers:
        drivers = [QuorumqDriver(cluster.servers), *peers]
        for workload in workloads_for(peers[0]):
            if warmup_s:
                for driver in drivers:
                    await _measure(workload, driver, warmup_s, "warm-up")
            ours, *others = await alternate(workload, drivers, rounds, seconds)
            rows += [
                ComparisonRow(workload.title, workload.unit, driver.name, ours, theirs)
                for driver, theirs in zip(peers, others, strict=True)
            ]
    return rows


async def alternate(
    workload: ComparedWorkload, drivers: Sequence[BrokerDriver], rounds: int, seconds: float
) -> list[list[float]]:
    """Returns each driver's figures. The order reverses after each round to cancel drift."""
    figures: list[list[float]] = [[] for _ in drivers]
    order = list(zip(drivers, figures, strict=True))
    for index in range(rounds):
        for driver, results in order:
            results.append(await _measure(workload, driver, seconds, f"round {index + 1}"))
        order.reverse()
    return figures


async def _measure(
    workload: ComparedWorkload, driver: BrokerDriver, seconds: float, phase: str
) -> float:
    label = f"{workload.title}: {phase}: {driver.name}"
    try:
        async with asyncio.timeout(60 + 30 * seconds):
            figure = await workload.measure(driver, seconds)
    except TimeoutError:
        raise ClusterFailed(f"{label}: timed out") from None
    print(f"{label}: {figure:,.2f} {workload.unit}", file=sys.stderr)
    return figure


@asynccontextmanager
async def _peer_drivers(peer: str, cache: Path) -> AsyncIterator[list[BrokerDriver]]:
    # The drivers are imported late because their client libraries exist only in the cache.
    sys.path.insert(0, str(client_folder(peer, cache)))
    with TemporaryDirectory(prefix=f"bench-{peer}-") as folder:
        if peer == "rabbitmq":
            from bench.compare.rabbitmq_driver import RabbitmqDriver

            async with rabbitmq_cluster(broker_folder(peer, cache), Path(folder)) as port:
                yield [RabbitmqDriver(port)]
        else:
            from bench.compare.kafka_driver import KafkaDriver

            async with kafka_cluster(broker_folder(peer, cache), Path(folder)) as servers:
                yield [KafkaDriver(servers, fsync=False), KafkaDriver(servers, fsync=True)]

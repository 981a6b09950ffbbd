"""Stores jobs, and loses the consumer that holds them."""

from __future__ import annotations

from tests.simulation.cluster import SimCluster
from tests.simulation.consuming_harness import SimConsumer
from tests.simulation.reading_harness import batch_of, record, store


async def store_jobs(cluster: SimCluster, count: int, partition: int = 0) -> None:
    jobs = [record(b"job", key=b"%d" % (number % 5)) for number in range(count)]
    await store(cluster, batch_of(jobs), partition=partition)


async def lose_jobs(cluster: SimCluster, count: int) -> None:
    """Leases new jobs of partition 0 to a consumer that dies. Its session lasts five seconds."""
    async with SimConsumer(cluster, 1, window_records=count, session_timeout_ms=5_000) as doomed:
        await store_jobs(cluster, count)
        await doomed.until(count)

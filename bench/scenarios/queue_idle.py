"""Measures the nodes' CPU time per job with 1,000 idle workers, relative to 10.

Each worker has a window of one record. A job is sent when the previous one has been received, so
jobs are not batched and almost every worker is idle.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import cycle
from time import perf_counter
from typing import Any

from bench.cluster import ClusterFailed
from bench.consuming import SUBSCRIPTION
from bench.health import whole
from bench.latencies import back_to_back
from bench.scenarios.produce import PARTITIONS, RECORD_BYTES
from bench.setup import Result, Setup
from bench.usage import cpu_s
from quorumq import Client

_FEW_WORKERS = 10
_MANY_WORKERS = 1_000
_CONCURRENT_OPENS = 50
_JOB_TIMEOUT_S = 60


async def run(setup: Setup) -> Result:
    workers = max(_FEW_WORKERS, round(_MANY_WORKERS * setup.scale))
    few = await _measure(setup, "bench-few-workers", _FEW_WORKERS)
    figures = await _measure(setup, "bench-many-workers", workers)
    if reference := few.get("job_cpu_ms"):
        figures["few_workers_job_cpu_ms"] = reference
        figures["ratio"] = round(figures["job_cpu_ms"] / reference, 3)
    config = {
        "workers": workers,
        "few_workers": _FEW_WORKERS,
        "partitions": PARTITIONS,
        "replication_factor": setup.replication_factor,
    }
    return Result(setup.seconds, figures, config)


async def _measure(setup: Setup, topic: str, workers: int) -> dict[str, Any]:
    def nodes_cpu_s() -> float:
        return sum(map(cpu_s, setup.cluster.pids.values()))

    async with setup.client() as client:
        await client.admin.create_topic(
            topic, partitions=PARTITIONS, replication_factor=setup.replication_factor
        )
        await client.admin.create_subscription(topic, SUBSCRIPTION, kind="queue", start="earliest")
        await whole(client, topic)
        async with _idle_workers(client, topic, workers) as run_job:
            await back_to_back(run_job, setup.warmup_s)
            before, began = nodes_cpu_s(), perf_counter()
            await asyncio.sleep(setup.reference_s)
            idle_cores = (nodes_cpu_s() - before) / (perf_counter() - began)
            async with setup.measured() as usage:
                before = nodes_cpu_s()
                latencies = await back_to_back(run_job, setup.seconds / 2)
                used_s = nodes_cpu_s() - before
        await client.admin.delete_topic(topic)
    figures = {"jobs": len(latencies), **latencies.figures(), **usage}
    if setup.cluster.pids:
        figures["job_cpu_ms"] = round(1000 * used_s / len(latencies), 3)
        figures["idle_cluster_cpu_percent"] = round(100 * idle_cores, 1)
    return figures


@asynccontextmanager
async def _idle_workers(
    client: Client, topic: str, count: int
) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Yields a function that sends one job and waits until a worker has received it."""
    body, partitions = os.urandom(RECORD_BYTES), cycle(range(PARTITIONS))
    opened, received = asyncio.Semaphore(0), asyncio.Semaphore(0)

    async def work() -> None:
        async with client.consumer(topic, SUBSCRIPTION, window_records=1) as consumer:
            opened.release()
            async for record in consumer:
                record.ack()
                received.release()

    async def run_job() -> None:
        await producer.send_and_wait(body, partition=next(partitions))
        try:
            async with asyncio.timeout(_JOB_TIMEOUT_S):
                await received.acquire()
        except TimeoutError:
            raise ClusterFailed(f"no worker received a job within {_JOB_TIMEOUT_S} s") from None

    async with client.producer(topic, linger_ms=0) as producer, asyncio.TaskGroup() as group:
        tasks = []
        for first in range(0, count, _CONCURRENT_OPENS):
            batch = range(min(_CONCURRENT_OPENS, count - first))
            tasks += [group.create_task(work()) for _ in batch]
            for _ in batch:
                await opened.acquire()
        yield run_job
        for task in tasks:
            task.cancel()

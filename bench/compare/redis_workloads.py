"""Defines the workloads of `bench compare redis-protocol`."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass
from time import perf_counter

from bench.cluster import ClusterFailed
from bench.compare.creation import Creation
from bench.compare.driver import NamedDriver
from bench.compare.redis_client import StreamClient
from bench.compare.redis_driver import StreamDriver
from bench.compare.workloads import ComparedWorkload, WorkerDrain

PIPELINE = 1_000
READ_COUNT = 100


@dataclass
class StreamAdding:
    """Each connection sends a pipeline to the same stream, and waits for all of its replies."""

    name: str
    title: str
    connections: int
    pipeline: int
    unit: str = "entries/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, StreamDriver)
        async with driver.stream() as connect, AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(connect()) for _ in range(self.connections)]
            before, began = await clients[0].length(), perf_counter()
            driver.cpu.start()
            added = sum(await asyncio.gather(*(self._add(c, began + seconds) for c in clients)))
            driver.cpu.stop(added)
            took_s = perf_counter() - began
            if (stored := await clients[0].length() - before) != added:
                raise ClusterFailed(f"{driver.name} stored {stored} of {added} entries")
        return added / took_s

    async def _add(self, client: StreamClient, until: float) -> int:
        added = 0
        while perf_counter() < until:
            await client.add(self.pipeline)
            added += self.pipeline
        return added


class GroupDrain(WorkerDrain):
    """One consumer reads a hundred entries and then acknowledges them with one command."""

    def backlog_for(self, rate: float, seconds: float) -> int:
        return READ_COUNT * max(1, round(rate * seconds / READ_COUNT))

    async def timed_drain(self, driver: NamedDriver, jobs: int) -> tuple[int, float]:
        assert isinstance(driver, StreamDriver)
        async with driver.stream() as connect, connect() as client:
            await add_entries(client, jobs)
            await client.create_group()
            driver.cpu.start()
            began = perf_counter()
            for _ in range(jobs // READ_COUNT):
                await client.acknowledge(await client.read_group(READ_COUNT))
            driver.cpu.stop(jobs)
            return jobs, perf_counter() - began


async def add_entries(client: StreamClient, count: int) -> None:
    for added in range(0, count, PIPELINE):
        await client.add(min(PIPELINE, count - added))


def redis_workloads() -> list[ComparedWorkload]:
    reading = f"XREADGROUP and XACK, {READ_COUNT} at a time"
    return [
        StreamAdding("bulk", f"XADD in pipelines of {PIPELINE:,}", 1, PIPELINE),
        StreamAdding("64-connections", "XADD from 64 connections", 64, 1),
        GroupDrain("read-group", reading, 1, READ_COUNT, "entries/s"),
        Creation("streams"),
    ]

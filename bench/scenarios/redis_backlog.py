"""Measures the peak memory of a node while a stream grows to 10 million entries, and while a
consumer reads 1 million of them without acknowledging any."""

from __future__ import annotations

from time import perf_counter

from bench.compare.redis_driver import ListenerDriver
from bench.compare.redis_workloads import READ_COUNT, add_entries
from bench.setup import Result, Setup
from bench.usage import peak_rss_mb

KEY = "bench-redis-backlog"
ENTRIES, PENDING = 10_000_000, 1_000_000


async def run(setup: Setup) -> Result:
    entries, reads = round(ENTRIES * setup.scale), round(PENDING * setup.scale / READ_COUNT)
    connect = await ListenerDriver(setup.cluster).create(KEY)
    pending: set[bytes] = set()
    async with connect() as client, setup.measured() as usage:
        began = perf_counter()
        await add_entries(client, entries - await client.length())
        added_at, adding_rss_mb = perf_counter(), _peak_rss_mb(setup)
        await client.create_group()
        for _ in range(reads):
            pending.update(await client.read_group(READ_COUNT))
        ended = perf_counter()
        failures = abs(await client.length() - entries) + reads * READ_COUNT - len(pending)
    figures = {
        "added_per_s": round(entries / (added_at - began)),
        "read_per_s": round(len(pending) / (ended - added_at)),
        **usage,
        "adding_rss_mb": adding_rss_mb,
        "rss_mb": _peak_rss_mb(setup),
    }
    return Result(ended - began, figures, {"entries": entries, "pending": len(pending)}, failures)


def _peak_rss_mb(setup: Setup) -> float:
    return max(map(peak_rss_mb, setup.cluster.pids.values()))

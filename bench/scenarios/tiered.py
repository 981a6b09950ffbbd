"""tiered: three nodes keep 20 GB of incompressible records in an S3 store, and 1 GB on each disk.

A node is replaced when the store has a tenth of the data, and again when it has all. Every record
is then read and compared, and a steady producer is measured beside readers of either part.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import random
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cache
from statistics import median
from time import perf_counter

import uvloop

from bench.access import BenchAccess
from bench.cluster import ClusterFailed, MeasuredCluster
from bench.health import whole
from bench.load import SteadyLoad, latencies_of
from bench.scenarios.catch_up import begin_anew
from bench.setup import Result, Setup
from bench.usage import disk_bytes, peak_rss_mb
from quorumq import Client

TOPIC, LIVE_TOPIC = "bench-tiered", "bench-live"
PARTITIONS = 4
REMOTE_BYTES, LOCAL_BYTES = 20_000_000_000, 1_000_000_000
RECORD_BYTES = 16_000
LIVE_RECORDS_PER_S = 200
_REPLACEMENTS = 3
_SENDS_A_TURN = 64
_SAMPLE_S = 1.0
_STALLED_S = 60.0  # Offloading has failed if it makes no progress for this long.
_RESTING_S = 3.0
_NOISE_BYTES = 64 << 20


class _Values:
    """Derives each record's value from its number. No compressor sees a byte twice, because a
    value repeats a part of an earlier one only after 64 MiB."""

    def __init__(self) -> None:
        self._noise = memoryview(random.Random(0).randbytes(_NOISE_BYTES + RECORD_BYTES))

    def of(self, number: int) -> bytes:
        start = number * RECORD_BYTES % _NOISE_BYTES
        return number.to_bytes(8) + self._noise[start : start + RECORD_BYTES - 8]


@dataclass(slots=True)
class _Peaks:
    """Keeps the highest memory and disk use of each node, in MB, through all its processes."""

    cluster: MeasuredCluster
    rss_mb: dict[int, float] = field(default_factory=dict)
    disk_mb: dict[int, float] = field(default_factory=dict)

    async def sample(self) -> dict[int, float]:
        """Returns the present disk use."""
        for node_id, pid in self.cluster.pids.items():
            self.rss_mb[node_id] = max(self.rss_mb.get(node_id, 0.0), peak_rss_mb(pid))
        used = {}
        for node_id, folder in self.cluster.data_dirs.items():
            used[node_id] = await asyncio.to_thread(disk_bytes, folder) / 1e6
            self.disk_mb[node_id] = max(self.disk_mb.get(node_id, 0.0), used[node_id])
        return used

    @asynccontextmanager
    async def sampling(self) -> AsyncIterator[None]:
        async def repeat() -> None:
            while True:
                await self.sample()
                await asyncio.sleep(_SAMPLE_S)

        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(repeat())
            yield
            task.cancel()


async def run(setup: Setup) -> Result:
    began, values, peaks = perf_counter(), _Values(), _Peaks(setup.cluster)
    local, remote = round(LOCAL_BYTES * setup.scale), round(REMOTE_BYTES * setup.scale)
    tenth, records = (
        (local + size) // (RECORD_BYTES * PARTITIONS) * PARTITIONS
        for size in (remote // 10, remote)
    )
    factor, kept = setup.replication_factor, local // PARTITIONS
    async with setup.client() as client, peaks.sampling():
        await client.admin.create_topic(LIVE_TOPIC, replication_factor=factor)
        await client.admin.create_topic(
            TOPIC, partitions=PARTITIONS, replication_factor=factor, local_retention_bytes=kept
        )
        await _store(client, values, range(tenth))
        _, first_remote = await _offloaded(client, kept)
        first_s = await _replace_nodes(setup, client)
        async with setup.measured() as storing:
            stored_s = await _store(client, values, range(tenth, records))
        boundaries, last_remote = await _offloaded(client, kept)
        remote_rate, local_rate = await _verify(client, values, boundaries, records // PARTITIONS)
        latencies, failures = await _live_latencies(setup, client, boundaries)
        final_disk_mb = await peaks.sample()  # A replaced node would have no garbage.
        last_s = await _replace_nodes(setup, client)
        await peaks.sample()
    figures = {
        **storing,
        "rss_mb": round(max(peaks.rss_mb.values()), 1),
        "peak_rss_mb": _by_node(peaks.rss_mb),
        "peak_disk_mb": _by_node(peaks.disk_mb),
        "final_disk_mb": _by_node(final_disk_mb),
        "stored_mb_per_s": round((records - tenth) * RECORD_BYTES / stored_s / 1e6, 1),
        "verified_records": records,
        "remote_read_mb_per_s": round(remote_rate / 1e6, 1),
        "local_read_mb_per_s": round(local_rate / 1e6, 1),
        "read_ratio": round(remote_rate / local_rate, 3),
        **latencies,
        "remote_mb": [round(first_remote / 1e6), round(last_remote / 1e6)],
        "replacement_s": [first_s, last_s],
        "replacement_ratio": round(median(last_s) / median(first_s), 3),
    }
    config = {
        "stored_mb": round(records * RECORD_BYTES / 1e6),
        "local_retention_mb": round(local / 1e6),
        "record_bytes": RECORD_BYTES,
        "partitions": PARTITIONS,
        "replication_factor": factor,
    }
    return Result(perf_counter() - began, figures, config, failures)


def _by_node(figures: Mapping[int, float]) -> dict[str, int]:
    return {f"node-{node_id}": round(value) for node_id, value in figures.items()}


async def _store(client: Client, values: _Values, numbers: range) -> float:
    """Returns the seconds that it took. The partitions take turns."""
    began = perf_counter()
    async with client.producer(TOPIC, batch_bytes_max=256 << 10) as producer:
        for number in numbers:
            producer.send(values.of(number), partition=number % PARTITIONS)
            if number % _SENDS_A_TURN == 0:
                await producer.ready()
    return perf_counter() - began


async def _offloaded(client: Client, kept_bytes: int) -> tuple[dict[int, int], int]:
    """Waits until the uploads end. Returns each partition's first local offset, and the bytes of
    all remote records."""
    remote_bytes, changed_at = 0, perf_counter()
    while True:
        partitions = (await client.admin.describe_topic(TOPIC)).partitions
        if remote_bytes != (remote_bytes := sum(one.remote_bytes for one in partitions)):
            changed_at = perf_counter()
        # An upload waits until it can fill an object.
        is_near = all(one.stored_bytes - one.remote_bytes < 2 * kept_bytes for one in partitions)
        unchanged_s = perf_counter() - changed_at
        if is_near and remote_bytes and unchanged_s > _RESTING_S:
            return {one.partition: one.local_offset for one in partitions}, remote_bytes
        if unchanged_s > _STALLED_S:
            raise ClusterFailed(f"offloading has stopped after {remote_bytes} bytes")
        await asyncio.sleep(0.2)


async def _replace_nodes(setup: Setup, client: Client) -> list[float]:
    """Returns the seconds from each kill until an empty node has caught up in its place."""
    node_ids, times = sorted(setup.cluster.pids), []
    for number in range(setup.kills or _REPLACEMENTS):
        began = perf_counter()
        await begin_anew(setup, node_ids[number % len(node_ids)])
        for topic in (TOPIC, LIVE_TOPIC):
            await whole(client, topic)
        times.append(round(perf_counter() - began, 2))
    return times


async def _verify(
    client: Client, values: _Values, boundaries: Mapping[int, int], end: int
) -> tuple[float, float]:
    """Reads one partition after the other. Returns the bytes per second of its remote and its local
    records, which are thereby measured in turns."""
    remote_s = local_s = 0.0
    for partition, boundary in boundaries.items():
        offset, began = 0, perf_counter()
        crossed_at = began
        async with client.reader(TOPIC, partitions=[partition], follow=False) as reader:
            async for batch in reader.batches():
                for found, value in zip(batch.offsets, batch.values(), strict=True):
                    if found != offset or value != values.of(offset * PARTITIONS + partition):
                        raise ClusterFailed(f"offset {offset} of partition {partition} is wrong")
                    offset += 1
                if offset <= boundary:
                    crossed_at = perf_counter()
        if offset != end:
            raise ClusterFailed(f"partition {partition} has {offset} records, not {end}")
        remote_s += crossed_at - began
        local_s += perf_counter() - crossed_at
    remote = sum(boundaries.values())
    return remote * RECORD_BYTES / remote_s, (end * PARTITIONS - remote) * RECORD_BYTES / local_s


async def _live_latencies(
    setup: Setup, client: Client, boundaries: Mapping[int, int]
) -> tuple[dict[str, float], int]:
    """Returns the p99 of a steady producer, and its failures. The reader has its own process, so
    that it does not delay the producer's event loop."""
    figures, failures = {}, 0
    readers = {
        "alone": {},
        "beside_local": boundaries,
        "beside_remote": dict.fromkeys(boundaries, 0),
    }
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        await _read_in(process, setup, boundaries, 0.1)  # This starts the process.
        async with client.producer(LIVE_TOPIC, linger_ms=0) as producer:
            for name, starts in readers.items():
                interval_s, seconds = 1 / LIVE_RECORDS_PER_S, setup.seconds / len(readers)
                load = SteadyLoad(producer, partitions=1, interval_s=interval_s, record_bytes=100)
                async with load.running():
                    if starts:
                        await _read_in(process, setup, starts, seconds)
                    else:
                        await asyncio.sleep(seconds)
                figures[f"p99_{name}_ms"] = latencies_of(load.samples).figures()["p99_ms"]
                failures += load.failures
    return figures, failures


async def _read_in(
    process: Executor, setup: Setup, starts: Mapping[int, int], seconds: float
) -> None:
    arguments = setup.cluster.access, setup.cluster.servers, starts, seconds
    await asyncio.get_running_loop().run_in_executor(process, _read_for, *arguments)


def _read_for(access: BenchAccess, servers: str, starts: Mapping[int, int], seconds: float) -> None:
    """Reads the partitions in turn, as fast as it can, from these offsets to their ends."""

    async def read() -> None:
        async with await access.connect(servers) as client:
            end = perf_counter() + seconds
            while True:
                for number, start in starts.items():
                    reader = client.reader(TOPIC, start=start, partitions=[number], follow=False)
                    async with reader:
                        async for _ in reader.batches():
                            if perf_counter() > end:
                                return

    _reader_loop().run_until_complete(read())


@cache
def _reader_loop() -> asyncio.AbstractEventLoop:
    """gRPC keeps using the first event loop of a process."""
    return uvloop.new_event_loop()

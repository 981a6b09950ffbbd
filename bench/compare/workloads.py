"""Generates and times the load, with the same code for every broker."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from time import perf_counter
from typing import Protocol, runtime_checkable
from uuid import uuid4

from bench.compare.driver import (
    BrokerDriver,
    ConfirmedPublisher,
    KafkaProtocolDriver,
    NamedDriver,
    WorkQueueDriver,
)
from bench.compare.install import FLOOR, KAFKA_PROTOCOL
from bench.compare.steady_traffic import SteadyFigures
from bench.latencies import Latencies, back_to_back

_BODY = os.urandom(100)
_BODIES_BY_KB = {size_kb: os.urandom(size_kb * 1000) for size_kb in (1, 100)}
_BURST_RECORDS = 250
_BURST_BYTES_MAX = 1_000_000
_UNCONFIRMED_MAX = 10_000
_UNCONFIRMED_BYTES_MAX = 10_000_000
_FETCHED_BYTES_PER_S = 50_000_000
_LINGER_MS = 5
_BACKLOG_GROWTH_MAX = 50
_FETCHED_PER_S, _FETCHED_MAX = 250_000, 2_000_000
_TRANSFORMED_PER_S, _COMMIT_INTERVAL_S = 150_000, 0.1
_SHARED_PER_S, _SHARE_CONSUMERS = 150_000, 16
_PIPELINE_PER_S = 100_000
_PIPELINE_READERS = 3
BEFORE_KILL_RECORDS = 20


class ComparedWorkload(Protocol):
    name: str  # for --workload and the targets
    title: str
    unit: str

    async def measure(self, driver: NamedDriver, seconds: float) -> float | SteadyFigures:
        """Runs on a new queue for about `seconds` and returns a figure in `unit`.

        It runs `driver.cpu` during the load, without the preparation.
        """


@runtime_checkable
class HasOwnClient(Protocol):
    """A workload that drives both brokers with another client than the rest of its comparison."""

    client: str


@dataclass
class BulkProduce:
    name: str = "bulk"
    title: str = "Bulk produce"
    body: bytes = _BODY
    unit: str = "records/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, BrokerDriver)
        async with self.prepared(driver) as publisher:
            return await self.produce_rate(driver, publisher, seconds)

    @asynccontextmanager
    async def prepared(self, driver: BrokerDriver) -> AsyncIterator[ConfirmedPublisher]:
        async with driver.publisher(uuid4().hex, linger_ms=_LINGER_MS) as publisher:
            await _send_one(publisher)  # Finding the leader is not part of the measurement.
            yield publisher

    async def produce_rate(
        self, driver: NamedDriver, publisher: ConfirmedPublisher, seconds: float
    ) -> float:
        driver.cpu.start()
        records, began = 0, perf_counter()
        while perf_counter() - began < seconds:
            records += await _send_burst(publisher, self.body, _BURST_RECORDS)
        await publisher.wait(0)
        driver.cpu.stop(records)
        return records / (perf_counter() - began)


class SingleProduce:
    name = "single"
    title = "One produce at a time, p50"
    unit = "ms"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, BrokerDriver)
        async with driver.publisher(uuid4().hex, linger_ms=0) as publisher:
            await _send_one(publisher)
            driver.cpu.start()
            latencies = await back_to_back(lambda: _send_one(publisher), seconds)
            driver.cpu.stop(len(latencies))
            return latencies.figures()["p50_ms"]


@dataclass
class BacklogFetch:
    """Reads each record once, from a backlog that has the same size for every broker."""

    name: str = "fetch"
    title: str = "Fetch"
    body: bytes = _BODY
    unit: str = "records/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, KafkaProtocolDriver)
        per_s = min(_FETCHED_PER_S, _FETCHED_BYTES_PER_S / len(self.body))
        records = min(ceil(per_s * seconds), _FETCHED_MAX)
        async with backlog(driver, records, self.body) as topic:
            driver.cpu.start()
            rate = await driver.fetch_rate(topic, records)
            driver.cpu.stop(records)
            return rate


@dataclass
class CompressedPipeline:
    """Times the producer of a compressed topic, or else its `readers`, one after the other."""

    name: str
    title: str
    codec: str
    readers: int = 0
    unit: str = "records/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, KafkaProtocolDriver)
        records = min(ceil(_PIPELINE_PER_S * seconds), _FETCHED_MAX)
        async with driver.pipeline(self.codec) as pipeline:
            if self.readers:
                await pipeline.produce(records)
            passes = [pipeline.fetch] * self.readers or [pipeline.produce]
            driver.cpu.start()
            began = perf_counter()
            for one_pass in passes:
                await one_pass(records)
            driver.cpu.stop(records * len(passes))
            return records * len(passes) / (perf_counter() - began)


@dataclass
class SingleTransaction:
    """Times transactions of one record from their beginning to the end of their commit.

    Kafka answers a commit before it has written the markers, and makes the next transaction retry
    until it has. With a pause between transactions, that work is not part of the measurement.
    """

    name: str
    title: str
    pause_s: float
    unit: str = "ms"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, KafkaProtocolDriver)
        async with driver.transactions(linger_ms=0) as writer:
            writer.commit_one(_BODY)
            driver.cpu.start()
            latencies, end = Latencies(), perf_counter() + seconds
            while not latencies or perf_counter() < end:
                await asyncio.sleep(self.pause_s)
                began = perf_counter()
                writer.commit_one(_BODY)
                latencies.add(perf_counter() - began)
            driver.cpu.stop(len(latencies))
            return latencies.figures()["p50_ms"]


class Transform:
    """Processes a backlog exactly once. It has the same size for every broker."""

    name = "transform"
    title = "Consume, transform and produce, commit every 100 ms"
    unit = "records/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, KafkaProtocolDriver)
        records = min(round(_TRANSFORMED_PER_S * seconds), _FETCHED_MAX)
        async with (
            backlog(driver, records) as source,
            driver.transactions(linger_ms=_LINGER_MS) as writer,
        ):
            return writer.transform_rate(source, records, _COMMIT_INTERVAL_S)


class ShareDrain:
    """Accepts each record of a backlog that has the same size for every broker."""

    name = "shares"
    title = f"{_SHARE_CONSUMERS} share consumers"
    unit = "records/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, KafkaProtocolDriver)
        records, topic = min(round(_SHARED_PER_S * seconds), _FETCHED_MAX), uuid4().hex
        async with driver.publisher(topic, linger_ms=_LINGER_MS) as publisher:
            send = partial(_send_all, publisher)
            return await driver.share_rate(topic, _SHARE_CONSUMERS, send, records)


class LeaderKill:
    """Times one record that an open producer sends right after its leader is killed."""

    name = "leader-kill"
    title = "Writes resume after a leader kill"
    unit = "ms"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, KafkaProtocolDriver)
        topic = uuid4().hex
        async with driver.publisher(topic, linger_ms=0) as publisher:
            leader = await driver.leader(topic)
            for _ in range(BEFORE_KILL_RECORDS):
                await _send_one(publisher)
            began = perf_counter()
            await driver.nodes.kill(leader)
            await _send_one(publisher)
            outage_ms = 1000 * (perf_counter() - began)
            await driver.nodes.restart(leader)
            await driver.leader(topic)
        return outage_ms


class DrainTimer:
    """Times the middle 80% of a backlog, which excludes the workers' start and uneven finish."""

    def __init__(self, jobs: int) -> None:
        self._remaining = jobs
        self._marks = (jobs - jobs // 10, jobs // 10)
        self._times: list[float] = []
        self.timed_jobs = self._marks[0] - self._marks[1]
        self.drained = asyncio.Event()

    def count_job(self) -> None:
        self._remaining -= 1
        if self._remaining in self._marks:
            self._times.append(perf_counter())
        elif not self._remaining:
            self.drained.set()

    @property
    def seconds(self) -> float:
        return self._times[1] - self._times[0]


@dataclass
class WorkerDrain:
    """Drains a backlog whose size is derived from the broker's previous rate."""

    name: str
    title: str
    workers: int
    prefetch: int | None
    unit: str = "jobs/s"
    body: bytes = _BODY
    _rates: dict[str, float] = field(default_factory=dict)

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        while True:
            rate = self._rates.get(driver.name, 200.0 * self.workers)
            jobs, took_s = await self.timed_drain(driver, self.backlog_for(rate, seconds))
            measured = jobs / took_s
            # A backlog that fits into the prefetch windows yields a rate that is far too high.
            self._rates[driver.name] = min(measured, rate * _BACKLOG_GROWTH_MAX)
            if took_s >= seconds / 3:
                return measured

    def backlog_for(self, rate: float, seconds: float) -> int:
        return max(10 * self.workers, round(rate * seconds))

    async def timed_drain(self, driver: NamedDriver, jobs: int) -> tuple[int, float]:
        """Returns the number of jobs that were timed, and the seconds that they took."""
        assert isinstance(driver, WorkQueueDriver)
        timer = DrainTimer(jobs)
        async with backlog(driver, jobs, self.body) as queue:
            driver.cpu.start()
            async with driver.workers(queue, self.workers, self.prefetch, timer.count_job):
                await timer.drained.wait()
                driver.cpu.stop(jobs)
        return timer.timed_jobs, timer.seconds


@asynccontextmanager
async def backlog(driver: BrokerDriver, records: int, body: bytes = _BODY) -> AsyncIterator[str]:
    """Yields the name of a new queue or topic that holds this many records."""
    queue = uuid4().hex
    async with driver.publisher(queue, linger_ms=_LINGER_MS) as publisher:
        await _send_all(publisher, records, body)
        yield queue


def workloads_for(peer: str) -> list[ComparedWorkload]:
    """Returns the workloads of a comparison that uses Python clients."""
    if peer == FLOOR:
        return [SingleProduce()]
    # Latency goes first because its many requests also warm up a JVM for the bulk workload.
    workloads: list[ComparedWorkload] = [SingleProduce(), BulkProduce()]
    for size_kb, body in _BODIES_BY_KB.items():
        workloads.append(BulkProduce(f"bulk-{size_kb}k", f"Bulk produce, {size_kb} KB", body))
    if peer == KAFKA_PROTOCOL:
        workloads.append(BacklogFetch())
        for size_kb, body in _BODIES_BY_KB.items():
            workloads.append(BacklogFetch(f"fetch-{size_kb}k", f"Fetch, {size_kb} KB", body))
        for codec in ("lz4", "zstd"):
            workloads += [
                CompressedPipeline(f"bulk-{codec}", f"Bulk produce, JSON in {codec}", codec),
                CompressedPipeline(
                    f"fetch-{codec}", f"Fetch, JSON in {codec}", codec, _PIPELINE_READERS
                ),
            ]
        # The kills come last, because a restarted JVM is cold.
        workloads += [
            SingleTransaction("transaction", "One-record transactions back to back, p50", 0),
            SingleTransaction(
                "transaction-paced", "One-record transactions 20 ms apart, p50", 0.02
            ),
            Transform(),
            ShareDrain(),
            LeaderKill(),
        ]
    if peer == "rabbitmq":
        workloads += [
            WorkerDrain("1-worker", "1 worker, prefetch 1", 1, 1),
            WorkerDrain("16-workers", "16 workers, prefetch 1", 16, 1),
            WorkerDrain("large-window", "16 workers, default window or prefetch 100", 16, None),
        ]
        for size_kb, body in _BODIES_BY_KB.items():
            title = f"1 worker, default window or prefetch 100, {size_kb} KB"
            workloads.append(WorkerDrain(f"consume-{size_kb}k", title, 1, None, body=body))
    return workloads


async def _send_one(publisher: ConfirmedPublisher) -> None:
    publisher.send(_BODY, 1)
    await publisher.wait(0)


async def _send_all(publisher: ConfirmedPublisher, records: int, body: bytes = _BODY) -> None:
    while records:
        records -= await _send_burst(publisher, body, min(_BURST_RECORDS, records))
    await publisher.wait(0)


async def _send_burst(publisher: ConfirmedPublisher, body: bytes, count_max: int) -> int:
    """Returns the number of records sent."""
    count = min(count_max, _BURST_BYTES_MAX // len(body))
    window = min(_UNCONFIRMED_MAX, _UNCONFIRMED_BYTES_MAX // len(body))
    await publisher.wait(window - count)
    publisher.send(body, count)
    await asyncio.sleep(0)  # The asyncio clients write only while the event loop runs.
    return count

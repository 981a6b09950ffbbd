"""mirror: a second cluster on the same cores copies backlogs, follows live records, and takes over.

Each backlog is produced and then copied, so that both rates come from the same minute.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from time import perf_counter
from typing import Any

from bench.cluster import ClusterFailed, LaunchedCluster
from bench.distance import DistantServers
from bench.latencies import Latencies
from bench.scenarios.produce import RECORD_BYTES, opened, send_for
from bench.setup import Result, Setup
from quorumq import Client, Producer
from quorumq.v1 import mirrors_pb2 as pb

ROUNDS = 3
LIVE_PER_S = 10_000
ROUND_TRIP_S = 0.1
QUEUES = 1_000
_TICK_S, _POLL_S, _WAIT_S = 0.01, 0.05, 600.0
_AT_ONCE = 16
_INTENDED = struct.Struct("<d")


async def run(setup: Setup) -> Result:
    began, figures = perf_counter(), dict[str, Any]()
    async with (
        LaunchedCluster() as second,
        setup.administrator() as source,
        await second.access.connect(second.servers) as standby,
    ):
        sites = _Sites(setup, source, standby)
        rounds = [await sites.copy_backlog(f"bench-backlog-{n}") for n in range(ROUNDS)]
        figures["copy_share"] = round(statistics.median(c / p for p, c in rounds), 2)
        figures["copied_per_s"] = round(statistics.median(copied for _, copied in rounds))
        figures["lag_p99_ms"] = await sites.follow("bench-near", setup.cluster.servers)
        distant = DistantServers(ROUND_TRIP_S)
        async with distant.serving(setup.cluster.servers.split(",")):
            figures["distant_lag_p99_ms"] = await sites.follow(
                "bench-far", ",".join(distant.endpoints)
            )
        if distant.forwarded_bytes < LIVE_PER_S * RECORD_BYTES * setup.seconds:
            raise ClusterFailed("the mirror has bypassed the delay")
        figures["promotion_s"] = await sites.promote("shared")
        figures["dedicated_promotion_s"] = await sites.promote("dedicated")
    config = {"record_bytes": RECORD_BYTES, "queues": sites.queues, "live_per_s": LIVE_PER_S}
    return Result(perf_counter() - began, figures, config)


class _Sites:
    def __init__(self, setup: Setup, source: Client, standby: Client) -> None:
        self.queues = max(1, round(QUEUES * setup.scale))
        self._setup = setup
        self._source = source
        self._standby = standby

    @asynccontextmanager
    async def _mirror(self, name: str, servers: str) -> AsyncIterator[None]:
        """Copies the topics whose names begin with the mirror's."""
        await self._standby.mirrors.create_mirror(name, f"quorumq://{servers}", pattern=f"^{name}")
        yield
        await self._standby.mirrors.delete_mirror(name, delete_topics=True)

    async def _until(self, name: str, condition: Callable[[pb.Mirror], object]) -> None:
        deadline = perf_counter() + _WAIT_S
        while not condition(mirror := await self._standby.mirrors.get_mirror(name)):
            if perf_counter() > deadline:
                raise ClusterFailed(f"the mirror makes no progress: {mirror}")
            await asyncio.sleep(_POLL_S)

    async def _until_copied(self, name: str, topics: int) -> None:
        await self._until(name, lambda m: m.topics == topics and not (m.is_copying or m.lag_ms))

    async def copy_backlog(self, topic: str) -> tuple[float, float]:
        """Returns the records per second of producing and of copying."""
        async with opened(self._setup, self._source, topic) as producer:
            began, seconds = perf_counter(), self._setup.seconds / ROUNDS
            count = await send_for(producer, os.urandom(RECORD_BYTES), seconds, Latencies())
            produced = perf_counter()
        async with self._mirror(topic, self._setup.cluster.servers):
            await self._until_copied(topic, 1)
            copied = perf_counter()
            partitions = (await self._standby.admin.describe_topic(topic)).partitions
            if sum(partition.record_count for partition in partitions) != count:
                raise ClusterFailed(f"the copy of {topic} does not have {count} records")
        await self._source.admin.delete_topic(topic)
        return count / (produced - began), count / (copied - produced)

    async def follow(self, topic: str, servers: str) -> float:
        """Returns the p99 from the time at which a record is due until the standby serves it."""
        lags, ticks = Latencies(), round(self._setup.seconds / _TICK_S)
        async with (
            opened(self._setup, self._source, topic) as producer,
            self._mirror(topic, servers),
        ):
            await self._until_copied(topic, 1)
            async with self._standby.reader(topic) as reader, asyncio.TaskGroup() as tasks:
                tasks.create_task(_send_steadily(producer, ticks))
                async for record in reader:
                    lags.add(perf_counter() - _INTENDED.unpack_from(record.value or b"")[0])
                    if len(lags) == ticks * round(LIVE_PER_S * _TICK_S):
                        break
        return lags.figures()["p99_ms"]

    async def promote(self, placement: str) -> float:
        """Returns the seconds of a planned promotion of queues with one record each."""
        name, admin = f"bench-{placement}", self._source.admin
        topics = iter([f"{name}-{number}" for number in range(self.queues)])

        async def create() -> None:
            for topic in topics:
                await admin.create_topic(topic, placement=placement)
                await admin.create_subscription(topic, "queue", kind="queue", start="earliest")
                async with self._source.producer(topic, linger_ms=0) as producer:
                    await producer.send_and_wait(b"job")

        await asyncio.gather(*(create() for _ in range(_AT_ONCE)))
        async with self._mirror(name, self._setup.cluster.servers):
            await self._until_copied(name, self.queues)
            began = perf_counter()
            await self._standby.mirrors.promote_mirror(name)
            await self._until(name, lambda mirror: mirror.state == pb.MIRROR_STATE_PROMOTED)
            seconds = perf_counter() - began
        if not await self._standby.pull(f"{name}-{self.queues - 1}", "queue", wait_ms=10_000):
            raise ClusterFailed("a promoted queue does not have its record")
        return round(seconds, 2)


async def _send_steadily(producer: Producer, ticks: int) -> None:
    began, padding = perf_counter(), os.urandom(RECORD_BYTES - _INTENDED.size)
    for tick in range(ticks):
        await asyncio.sleep((intended := began + tick * _TICK_S) - perf_counter())
        await producer.ready()
        for _ in range(round(LIVE_PER_S * _TICK_S)):
            producer.send(_INTENDED.pack(intended) + padding)

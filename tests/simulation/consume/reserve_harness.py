"""Fills a queue, and consumes it with a worker that has a small window."""

from __future__ import annotations

import asyncio

from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.record_harness import create_newest
from tests.simulation.consuming_harness import SimConsumer, settlement
from tests.simulation.reading_harness import batch_of, group_of, record, store

JOB_S = 0.001


class Worker(SimConsumer):
    """Acknowledges whole leases without waiting for the answers, and checks its window of 1."""

    def __init__(self, cluster: SimCluster, node_id: int, **opened) -> None:
        super().__init__(cluster, node_id, window_records=1, session_timeout_ms=5_000, **opened)
        self.done = 0
        self._arrived = asyncio.Event()

    def take(self, response: pb.ConsumeResponse) -> None:
        super().take(response)
        assert len(self.received) <= self.done + 1, "the window is exceeded"
        self._arrived.set()

    async def next_job(self) -> pb.Delivery:
        async with asyncio.timeout(20):
            while len(self.received) == self.done:
                self._arrived.clear()
                await self._arrived.wait()
        return self.received[self.done]

    async def work(self, jobs: int, **action) -> None:
        for _ in range(jobs):
            delivery = await self.next_job()
            await asyncio.sleep(JOB_S)
            self.done += 1
            settle = pb.Settle(settle_id=self.done, settlements=[settlement(delivery, **action)])
            await self.say(settle=settle)

    async def hurry(self) -> None:
        """Works until records are leased ahead, and then holds one."""
        while queue_of(self.cluster).leased_records - self.done + len(self.settled) < 8:
            await self.work(1)
        await self.next_job()


def queue_of(cluster: SimCluster):
    (queue,) = cluster.leader(group_of(cluster)).store.machine.queues
    return queue


async def fill(cluster: SimCluster, count: int, config=None, **fields) -> None:
    await create_newest(cluster, **config or {})
    await store(cluster, batch_of([record(b"job", **fields)] * count))

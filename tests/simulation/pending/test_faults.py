"""Lets Redis and native consumers drain one group while the network splits and nodes restart."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from node.base.rpc.errors import RequestRefused
from quorumq import QuorumqError
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.entries.harness import leading
from tests.simulation.harness import simulated
from tests.simulation.pending.harness import Member, number

ENTRIES = 200


class Workers:
    """Counts what the clients were told. An answer that is lost leaves a gap, never a repeat."""

    def __init__(self, cluster, random):
        self.cluster = cluster
        self.random = random
        self.as_new = Counter()
        self.acknowledged = Counter()
        self.seen = set()

    async def redis(self, node_id):
        redis = Member(self.cluster, node_id)
        while True:
            with suppress(RequestRefused):
                done = set(self.acknowledged)
                if self.random.random() < 0.3:
                    _, claimed, _ = await redis(f"XAUTOCLAIM s g c{node_id} 2000 0 COUNT 5")
                    taken = [number(entry_id) for entry_id, _ in claimed]
                else:
                    taken = await redis.read(f"c{node_id}", "COUNT 3 BLOCK 500")
                    self.as_new.update(taken)
                assert not done.intersection(taken), "an acknowledged entry came back"
                self.seen.update(taken)
                await asyncio.sleep(self.random.uniform(0, 0.3))
                for n in taken:
                    if self.random.random() < 0.9 and await redis(f"XACK s g {n}"):
                        self.acknowledged[n] += 1

    async def native(self, client):
        while True:
            with suppress(QuorumqError):
                for one in await client.pull("s", "g", 2, wait_ms=500, lease_ms=2_000):
                    self.seen.add(int(one.record.value))
                    await client.settle([one.receipt], self.random.choice(("ack", "release")))
            await asyncio.sleep(0.3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(8))
@simulated(checkpoint_entries_max=30)
async def test_every_entry_is_delivered_as_new_once_and_acknowledged_once(cluster, *, seed):
    random = cluster.random
    writer, workers = Member(cluster), Workers(cluster, random)
    await writer("XGROUP CREATE s g $ MKSTREAM")
    await writer.fill(ENTRIES)
    async with await ClusterBackend(cluster).connect() as client:
        runs = (workers.redis(1), workers.redis(1), workers.redis(2), workers.native(client))
        tasks = list(map(asyncio.ensure_future, runs))
        for _ in range(6):
            await asyncio.sleep(random.uniform(0.5, 2))
            if restarts := random.random() < 0.3:
                await cluster.nodes[3].crash()
            else:
                cluster.network.isolate(random.choice((1, 2, 3)), cluster.nodes)
            await asyncio.sleep(random.uniform(1, 12))
            cluster.network.heal()
            if restarts:
                cluster.nodes[3].start()

        def is_drained():
            machine = leading(cluster, "s")[1].store.machine
            return all(queue.settled.floor == ENTRIES for queue in machine.queues)

        await asyncio.sleep(10)
        await cluster.until(
            lambda: is_drained() or any(t.done() for t in tasks), "end", within_s=300
        )
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
    assert workers.seen == set(range(1, ENTRIES + 1))
    assert max(workers.as_new.values()) == max(workers.acknowledged.values()) == 1
    assert await writer.pending() == {}

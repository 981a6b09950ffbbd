"""Checks a passive declaration's count where the leader cannot add what is leased ahead."""

import asyncio

import pytest

from node.messaging.queues.replicated.queue import ReplicatedQueue
from tests.simulation.amqp.consumers import buffered_bytes, fill, qos, work
from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.loop import run_simulation
from tests.tiers import tiered

JOBS = 600
PREFETCH = 50


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(5))
def test_the_count_is_exact_although_leasing_ahead_ends_during_it(seed):
    async def scenario(random):
        cluster = AmqpCluster(random, nodes=3, sync_delay_s=lambda: random.uniform(0.004, 0.04))
        await cluster.start()
        try:
            await work_and_count(cluster, random)
        finally:
            await cluster.close()

    run_simulation(scenario, seed)


async def work_and_count(cluster, random):
    worker = await cluster.channel(1)
    await fill(worker, "q", JOBS, durable=True)
    await qos(worker, PREFETCH)
    await worker.consume("q")
    counts = 0
    for done in range(JOBS - PREFETCH):
        (job,) = await worker.take()
        await asyncio.sleep(random.uniform(0.004, 0.008))
        if buffered_bytes(cluster, 1):
            await worker.until(lambda: len(worker.pending()) == PREFETCH - 1)
            assert await worker.count("q") == JOBS - done - PREFETCH
            counts += 1
        worker.ack(job.delivery_tag)
    assert counts > 5


@pytest.mark.parametrize("seed", tiered(range(3), quick=1, longer=1))
def test_the_count_is_exact_although_leasing_ahead_begins_and_ends_during_it(seed, monkeypatch):
    async def scenario(random):
        cluster = AmqpCluster(random, nodes=3)
        await cluster.start()
        try:
            await count_during_a_burst(cluster, monkeypatch)
        finally:
            await cluster.close()

    run_simulation(scenario, seed)


async def count_during_a_burst(cluster, monkeypatch):
    worker = await cluster.channel(1)
    counter = await cluster.channel(1)
    await fill(worker, "q", JOBS, durable=True)
    await qos(worker, PREFETCH)
    await worker.consume("q")
    await worker.until(lambda: len(worker.pending()) == PREFETCH)
    count_with = ReplicatedQueue._count_with
    done = []

    async def delayed(*arguments):
        """The request is delayed until records are leased ahead, and the answer until none are."""
        monkeypatch.setattr(ReplicatedQueue, "_count_with", count_with)
        while not buffered_bytes(cluster, 1):
            done.extend(await work(worker, 1, job_s=0.004))
        await worker.until(lambda: len(worker.pending()) == PREFETCH)
        info = await count_with(*arguments)
        assert buffered_bytes(cluster, 1)
        await cluster.until(lambda: not buffered_bytes(cluster, 1), "the end of leasing ahead")
        return info

    monkeypatch.setattr(ReplicatedQueue, "_count_with", delayed)
    count = await counter.count("q")
    assert done
    assert count == JOBS - len(done) - PREFETCH

"""Checks a passive declaration's count where the leader cannot add what is leased ahead."""

import asyncio

import pytest

from cluster import features
from tests.simulation.amqp.consumers import buffered_bytes, fill, qos
from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.loop import run_simulation
from tests.tiers import tiered

JOBS = 600
PREFETCH = 50


@pytest.mark.parametrize("seed", tiered(range(5), quick=0, longer=2))
def test_the_count_is_exact_although_leasing_ahead_ends_during_it(seed):
    async def scenario(random):
        cluster = AmqpCluster(random, nodes=3, sync_delay_s=lambda: random.uniform(0.004, 0.04))
        for node in cluster.nodes.values():
            node.machine_version_max = features.LINKED_REQUEUES - 1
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

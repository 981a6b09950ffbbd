"""Tests that the records of a lost consumer are redelivered in isolation."""

from __future__ import annotations

import asyncio

import pytest

from cluster.tasks import TaskGroup
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.isolation_harness import lose_jobs, store_jobs
from tests.simulation.consume.pull_harness import pull
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import (
    group_of,
    transfer_leadership,
    with_topic,
)
from tests.tiers import tiered


def settled_count(cluster: SimCluster, partitions: int) -> int:
    leaders = filter(None, (cluster.leader(group_of(cluster, n)) for n in range(partitions)))
    return sum(queue.settled.floor for local in leaders for queue in local.store.machine.queues)


@pytest.mark.longer
@pytest.mark.parametrize(
    ("partitions", "workers", "window", "attempts", "ordered_by_key"),
    tiered([(1, 1, 100, 2, False), (3, 3, 7, 2, True), (3, 1, 100, 1, False), (2, 2, 1, 1, False)]),
)
def test_only_the_job_that_kills_its_worker_is_given_up(
    partitions: int, workers: int, window: int, attempts: int, ordered_by_key: bool
) -> None:
    done: set[tuple[int, int]] = set()
    poison = 0, 2

    async def work(consumer: SimConsumer) -> None:
        while True:
            await consumer.cluster.until(lambda: consumer.received, "a job", within_s=100)
            delivery = consumer.received.pop(0)
            for offset in (n for one in delivery.ranges for n in range(one.first, one.last + 1)):
                if (delivery.partition, offset) == poison:
                    await asyncio.sleep(0.3)  # long enough to be sent other jobs
                    return
                done.add((delivery.partition, offset))
                await consumer.settle([settlement(delivery, [(offset, offset)])])

    async def supervise(cluster: SimCluster, node_id: int) -> None:
        while True:
            consumer = SimConsumer(cluster, node_id, window_records=window, session_timeout_ms=5000)
            async with consumer:
                await work(consumer)

    async def scenario(cluster: SimCluster) -> None:
        await create_queue(cluster, failed_attempts_max=attempts, ordered_by_key=ordered_by_key)
        for partition in range(partitions):
            await store_jobs(cluster, 12, partition)
        async with TaskGroup("workers") as tasks:
            for node_id in range(1, workers + 1):
                tasks.start(supervise(cluster, node_id), name=str(node_id))
            await cluster.until(
                lambda: settled_count(cluster, partitions) == 12 * partitions,
                "the end",
                within_s=40,
            )
            tasks.cancel()
        assert len(done) == 12 * partitions - 1

    with_topic.run(scenario, partitions=partitions)


@pytest.mark.longer
@with_topic(partitions=2)
async def test_isolation_survives_a_leader_change_and_ends_with_the_last_suspect(cluster):
    await create_queue(cluster, failed_attempts_max=3)
    await lose_jobs(cluster, 1)
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await consumer.until(1)
        for partition in (0, 1):
            await store_jobs(cluster, 10, partition)
        await transfer_leadership(cluster)
        await asyncio.sleep(3.0)
        assert (consumer.offsets(0), consumer.offsets(1)) == ([0], [])
        await consumer.ack()
        await consumer.until(11)
        await consumer.until(10, partition=1)


@pytest.mark.longer
@with_topic
async def test_a_consumer_with_a_stuck_job_still_receives_ordinary_records(cluster: SimCluster):
    await create_queue(cluster, failed_attempts_max=3)
    await lose_jobs(cluster, 2)
    async with SimConsumer(cluster, 2, window_records=100) as stuck:
        await store_jobs(cluster, 1)
        await stuck.until(1)
        await asyncio.sleep(6.0)
        await store_jobs(cluster, 3)
        await stuck.until(4)
        assert stuck.offsets() == [2, 3, 4, 5]
        await stuck.ack()
        await stuck.until(5)
        assert stuck.offsets()[4:] == [0]


@with_topic(nodes=1)
async def test_a_pull_receives_one_suspect_and_nothing_else(cluster: SimCluster) -> None:
    async def pulled(request_id: str) -> list[pb.DeliveryRange]:
        answer = await pull(cluster, request_id, max_records=10, wait_ms=7_000)
        return [one for delivery in answer.deliveries for one in delivery.ranges]

    await create_queue(cluster, failed_attempts_max=3)
    await lose_jobs(cluster, 2)
    ranges = await pulled("waits")
    await store_jobs(cluster, 3)
    assert [(one.first, one.last) for one in ranges + await pulled("b")] == [(0, 0), (1, 1)]
    assert [(one.first, one.last) for one in await pulled("c")] == [(2, 4)]

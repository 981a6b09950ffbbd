"""Stream consumers whose node reaches some leaders only through another node."""

from __future__ import annotations

import asyncio

import pytest

from tests.simulation.cluster import SimCluster
from tests.simulation.produce.harness import lead
from tests.simulation.reading_harness import batch_of, group_of, record, store, with_topic
from tests.simulation.stream_harness import StreamConsumer, create_stream
from tests.tiers import tiered

PARTITIONS = 4


async def prepare(cluster: SimCluster) -> None:
    """Node 1 leads every partition except partition 1."""
    await create_stream(cluster, revoke_timeout_ms=1_000)
    for partition in range(PARTITIONS):
        await lead(cluster, group_of(cluster, partition), node_id=3 if partition == 1 else 1)


def consumer_on(cluster: SimCluster, node_id: int) -> StreamConsumer:
    return StreamConsumer(cluster, node_id, window_records=100, session_timeout_ms=5_000)


async def deliver_everywhere(cluster: SimCluster, consumer: StreamConsumer) -> None:
    for partition in range(PARTITIONS):
        await store(cluster, batch_of([record(b"")]), partition=partition, node_id=3)
    await cluster.until(lambda: all(map(consumer.offsets, range(PARTITIONS))), "the records")


@pytest.mark.longer
@pytest.mark.parametrize(("node_id", "unreached"), tiered([(1, 2), (4, 1), (2, 1)], quick=2))
@with_topic(nodes=4, partitions=PARTITIONS)
async def test_a_consumer_keeps_its_partitions_and_commits(cluster, *, node_id, unreached):
    await prepare(cluster)
    async with consumer_on(cluster, node_id) as consumer:
        await cluster.until(lambda: len(consumer.has) == PARTITIONS, "all partitions")
        owned = consumer.has
        await asyncio.sleep(1.0)  # The partitions quiesce.
        cluster.network.partition([node_id], [unreached])
        await asyncio.sleep(12.0)
        await deliver_everywhere(cluster, consumer)
        for partition, generation in owned.items():
            result = await consumer.commit(partition, 1, generation)
            assert (result.error.message, result.position) == ("", 1)
        assert not consumer.revoked


@pytest.mark.longer
@pytest.mark.parametrize("cut_after_s", [0.1, 0.8])
@with_topic(nodes=4, partitions=PARTITIONS)
async def test_partitions_are_handed_over_and_taken_back(cluster, *, cut_after_s):
    """The later cut loses a request to the coordinator. The first consumer never commits."""
    await prepare(cluster)
    async with consumer_on(cluster, 4) as first:
        await deliver_everywhere(cluster, first)
        await asyncio.sleep(cut_after_s)
        cluster.network.partition([4], [1])
        await asyncio.sleep(8.0)
        async with consumer_on(cluster, 3) as other:
            await cluster.until(
                lambda: len(first.has) == len(other.has) == 2, "a fair share", within_s=8.0
            )
            await other.close()
        await cluster.until(lambda: len(first.has) == PARTITIONS, "the rest", within_s=5.0)

"""A quiesced leader can be replaced by a node that it does not reach."""

from __future__ import annotations

import asyncio

import pytest

from tests.simulation.cluster import SimCluster
from tests.simulation.produce.harness import lead
from tests.simulation.reading_harness import (
    Follower,
    batch_of,
    following,
    group_of,
    record,
    store,
    with_topic,
)

PARTITIONS = 8


@pytest.mark.longer
@with_topic(partitions=PARTITIONS)
async def test_a_replaced_leader_steps_down_and_its_readers_continue(cluster: SimCluster) -> None:
    for partition in range(PARTITIONS):
        await lead(cluster, group_of(cluster, partition), node_id=1)
    readers = [Follower(cluster, node_id, PARTITIONS) for node_id in (1, 2)]
    async with following(readers[0]), following(readers[1]):
        await asyncio.sleep(1.0)
        cluster.network.partition([1], [2])
        await asyncio.sleep(5.0)
        led = [len(broker.replicas.led()) for broker in cluster.brokers()]
        assert led[1], "node 2 must win an election for this test to apply"
        for partition in range(PARTITIONS):
            await store(cluster, batch_of([record(b"new")]), partition=partition, node_id=3)
        await cluster.until(
            lambda: all(got == [b"new"] for one in readers for got in one.got.values()),
            "the new records",
            within_s=20.0,
        )
        assert sum(led) == PARTITIONS

"""A machine that loses its power or its network closes no connection, and a process that stands
still says nothing. A live consumer keeps what it holds all the same (invariant 7)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import pairwise

import pytest

from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.placement_harness import PARTITIONS, holding, serving
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.reading_harness import leading_node, store_values, with_topic
from tests.tiers import tiered

NEVER_S = 1e6


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    "keeps_clients", tiered([False, True], longer=1), ids=["silent", "cut-off"]
)
@pytest.mark.parametrize(
    ("kind", "option", "time_ms"),
    tiered(
        [
            ("queue", "session_timeout_ms", 5_000),
            ("queue", "lease_ms", 5_000),
            ("stream", "session_timeout_ms", 5_000),
        ]
    ),
)
@with_topic(partitions=PARTITIONS)
async def test_a_consumer_leaves_a_lost_node_before_it_loses_anything(
    cluster, *, kind, option, time_ms, keeps_clients, seed
):
    silent: list[str] = []
    cluster.clients.latency_s = lambda endpoint: NEVER_S if endpoint in silent else 0.001
    async with holding(cluster, kind, **{option: time_ms}) as consumer:
        await asyncio.sleep(cluster.random.uniform(0, time_ms / 1000))
        node = serving(cluster)
        cluster.network.isolate(node.node_id, cluster.nodes)
        if not keeps_clients:
            silent.append(node.client_endpoint)
        assert not await consumer.getmany(timeout_ms=time_ms + 5_000), "they came again"


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["queue", "stream"])
@with_topic(partitions=12)
async def test_in_an_outage_nodes_are_left_seldom_and_after_it_at_once_again(cluster, *, kind):
    async with holding(cluster, kind, session_timeout_ms=5_000) as consumer:
        for node_id in cluster.nodes:
            cluster.network.isolate(node_id, cluster.nodes)
        seen = []
        for _ in range(70):
            await asyncio.sleep(0.5)
            seen.append([b.counters.consume_streams_now for b in cluster.brokers()])
        assert sum(before != after for before, after in pairwise(seen)) <= 8
        cluster.network.heal()
        assert not await consumer.getmany(timeout_ms=8_000)
        cluster.network.isolate(serving(cluster).node_id, cluster.nodes)
        assert not await consumer.getmany(timeout_ms=10_000), "they came again"


@pytest.mark.longer
@with_topic(partitions=2, copies=2)
async def test_an_extension_without_a_leader_holds_up_neither_flush_nor_close(cluster: SimCluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_subscription("t", "q", kind="queue", lease_ms=30_000)
        async with client.consumer("t", "q") as consumer:
            for partition in (1, 0):
                await client.send("t", b"", partition=partition)
                record = await anext(consumer)
            await cluster.nodes[3].crash()  # partition 1 needs it
            await asyncio.sleep(17)
            record.ack()
            async with asyncio.timeout(10):
                await consumer.flush()
                await consumer.close()


@pytest.mark.longer
@with_topic
async def test_a_node_tells_soon_that_it_knows_no_leader_and_then_that_it_does(cluster: SimCluster):
    await create_queue(cluster)
    await store_values(cluster, 1)
    other = next(n for n in cluster.nodes if n != leading_node(cluster).node_id)
    async with SimConsumer(cluster, other, window_records=1, lease_ms=5_000) as consumer:

        def troubles() -> list[bool]:
            return [r.status.HasField("error") for r in consumer.others if r.HasField("status")]

        await consumer.until(1)
        cluster.network.isolate(other, cluster.nodes)
        await cluster.until(troubles, "status", within_s=2.0)
        cluster.network.heal()
        await asyncio.sleep(10)
        assert troubles() == [True, False]


@with_topic
async def test_a_consumer_follows_the_successor_of_a_silent_leader(cluster: SimCluster) -> None:
    """The connection to a paused process stays open, and that process detaches no consumer."""
    await create_queue(cluster)
    await store_values(cluster, 1)
    leader = leading_node(cluster).node_id
    other = next(n for n in cluster.nodes if n != leader)
    async with SimConsumer(cluster, other, window_records=10) as consumer:
        await consumer.until(1)
        cluster.network.faults = replace(cluster.network.faults, keepalive_ms=60_000)
        cluster.network.isolate(leader, cluster.nodes)
        async with await ClusterBackend(cluster).connect() as client:
            await client.send("t", b"new")
        await cluster.until(lambda: consumer.offsets() == [0, 1], "a delivery", within_s=10.0)


@pytest.mark.longer
@with_topic(partitions=PARTITIONS)
async def test_a_leader_that_stood_still_expires_no_lease(cluster: SimCluster) -> None:
    """It leads on, as when all nodes stood still. Nobody could extend a lease meanwhile."""
    async with holding(cluster, "queue", lease_ms=2_000) as consumer:
        for node in cluster.nodes.values():
            node.clock.stood_still_ms += 60_000
        async with await ClusterBackend(cluster).connect() as client:
            await client.send("t", b"new", partition=0)
        new = await anext(consumer)
        assert new.value == b"new"
        new.ack()
        assert not await consumer.getmany(timeout_ms=5_000), "they came again"


@pytest.mark.longer
@with_topic
async def test_a_client_leaves_a_node_that_cannot_reach_the_controller(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        endpoint = client.connection.pick().endpoint
        (used,) = (n for n, node in cluster.nodes.items() if node.client_endpoint == endpoint)
        cluster.network.isolate(used, cluster.nodes)
        assert (await client.send("t", b"")).offset == 0

"""What nodes tell of partitions in their metrics, however many there are."""

from __future__ import annotations

import asyncio

import pytest

from node.delivery.subscriptions.readings import InstanceReader
from node.server.observability.replica_metrics import PARTITIONS_SHOWN_MAX, replica_metrics
from tests.conformance.delivery_backends import ClusterBackend, DeliveryBackend, with_backend
from tests.conformance.stream_readers import PARTITIONS, STREAM, TOPIC, set_up
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated


async def metrics_of(broker):
    instances = InstanceReader(broker.router)
    return await replica_metrics(broker.cluster, broker.catalog, broker.replicas.all(), instances)


async def leaderless(cluster: SimCluster, node_id: int) -> dict[str, float]:
    """By topic, as the node tells."""
    broker = next(b for b in cluster.brokers() if b.cluster.node_id == node_id)
    families = await metrics_of(broker)
    (family,) = (f for f in families if f.name == "quorumq_topic_leaderless_partitions")
    return {sample.labels["topic"]: sample.value for sample in family.samples}


async def by_subscription(cluster: SimCluster, metric: str) -> dict[str, float]:
    """The largest that any node tells of each."""
    found: dict[str, float] = {}
    for broker in cluster.brokers():
        families = await metrics_of(broker)
        (family,) = (f for f in families if f.name == f"quorumq_subscription_{metric}")
        for sample in family.samples:
            name = sample.labels["subscription"]
            found[name] = max(found.get(name, 0.0), sample.value)
    return found


@pytest.mark.exhaustive
@simulated
async def test_partitions_without_a_leader_are_counted_on_big_nodes_too(cluster):
    count = PARTITIONS_SHOWN_MAX + 1
    await cluster.create_topic("default/many", partitions=count)
    await cluster.create_topic("default/one", partitions=1)
    await asyncio.sleep(10.0)
    assert await leaderless(cluster, 1) == {"default/many": 0, "default/one": 0}
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(10.0)
    assert await leaderless(cluster, 1) == {"default/many": count, "default/one": 1}


@pytest.mark.exhaustive
@with_backend
async def test_a_record_that_nobody_settles_grows_old(backend: DeliveryBackend) -> None:
    """Its consumer hangs: it is there, and has what it was given."""
    assert isinstance(backend, ClusterBackend)
    async with await backend.connect() as client:
        await set_up(client, each=1)
        await client.admin.create_subscription(TOPIC, "jobs", kind="queue", start="earliest")
        async with client.consumer(TOPIC, "jobs") as consumer:
            records = [await anext(consumer) for _ in range(PARTITIONS)]
            await asyncio.sleep(100)
            told = await by_subscription(backend.cluster, "oldest_unsettled_seconds")
            assert told["jobs"] == pytest.approx(100, abs=5)
            for record in records:
                record.ack()
            await consumer.flush()
            told = await by_subscription(backend.cluster, "oldest_unsettled_seconds")
            assert told["jobs"] == 0
            assert told[STREAM] == pytest.approx(100, abs=5)


@with_backend
async def test_the_consumers_of_a_stream_are_seen_until_nobody_is_left(backend: DeliveryBackend):
    """Of one whose readers keep their positions themselves nothing is told: nobody is missed."""
    assert isinstance(backend, ClusterBackend)
    async with await backend.connect() as client:
        await set_up(client, each=1)
        await client.admin.create_subscription(TOPIC, "own", kind="stream")
        await client.admin.commit(TOPIC, "own", {0: 1})
        assert await by_subscription(backend.cluster, "consumers") == {}
        async with client.consumer(TOPIC, STREAM) as consumer:
            await anext(consumer)
            assert await by_subscription(backend.cluster, "consumers") == {STREAM: 1}
        assert await by_subscription(backend.cluster, "consumers") == {STREAM: 0}

"""Checks the shared groups while the cluster grows, shrinks and loses nodes."""

import asyncio

import pytest

from node.cli.nodes import recovery
from node.store.metadata.topics.model import SHARED_TOPIC
from quorumq import errors
from quorumq.v1 import admin_pb2 as pb
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import with_api
from tests.simulation.coordinator.harness import Client
from tests.simulation.harness import simulated
from tests.simulation.replication.test_claims import grow
from tests.simulation.shared.admin import alter, topic_of
from tests.simulation.shared.filled import create_filled

pytestmark = pytest.mark.longer


def voters(cluster):
    catalog = cluster.brokers()[0].catalog
    return {len(catalog.group(one).observed.voters) for one in catalog.shared_groups().group_ids}


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_they_gain_replicas_with_the_cluster_and_leave_a_drained_node_during_a_move(cluster):
    await create_filled(cluster, "a", "b", "c")
    await grow(cluster, 2, 3)
    await cluster.until(lambda: voters(cluster) == {3}, "three replicas", within_s=300)
    assert topic_of(cluster, "default/a").replication_factor == 3
    async with await ClusterBackend(cluster).connect() as client:
        assert len((await client.admin.describe_topic(SHARED_TOPIC)).partitions) == 2
        with pytest.raises(errors.QuorumqError, match="cannot be changed"):
            await client.admin.alter_topic(SHARED_TOPIC, partitions=3)
        with pytest.raises(errors.QuorumqError, match="only after all replicas"):
            await client.admin.delete_topic(SHARED_TOPIC)
        await client.admin.alter_topic(SHARED_TOPIC, replication_factor=1)
        await cluster.until(lambda: voters(cluster) == {1}, "one replica", within_s=300)
        broker, topic = cluster.brokers()[0], topic_of(cluster, "default/a")
        (holder,) = broker.catalog.host_group(topic.group_ids[0]).desired_nodes()
        move = asyncio.create_task(client.admin.alter_topic("a", placement="dedicated"))
        await cluster.until(broker.catalog.moving_topics, "a move")
        await asyncio.gather(move, client.admin.drain_node(holder))
    await cluster.until(lambda: not cluster.nodes[holder].broker.replicas.all(), "a drain")
    assert not topic_of(cluster, "default/a").is_shared
    for name in "abc":
        assert await Client(cluster, 2).values(name) == [name.encode()]


@simulated(nodes=1, workers=2)
async def test_workers_share_them_and_move_their_topics(cluster):
    await create_filled(cluster, "a", "b")
    group_ids = cluster.brokers()[0].catalog.shared_groups().group_ids
    assert all(any(map(broker.replicas.get, group_ids)) for broker in cluster.brokers())
    for name in "ab":
        await alter(cluster, name, placement=pb.PLACEMENT_DEDICATED)
        assert await Client(cluster).values(name) == [name.encode()]


@with_api
async def test_a_forced_recovery_includes_them(cluster):
    await create_filled(cluster, "a", "b", "c")
    await asyncio.sleep(0.5)
    async with await ClusterBackend(cluster).connect() as client:
        for node_id in 2, 3:
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(3)
        plan = await recovery.plan_recovery(client, await client.admin.get_cluster(), [2, 3])
        await recovery.carry_out(client, plan)
        assert plan.count(recovery.RECOVERED) == 2
    for name in "abc":
        assert await Client(cluster).values(name) == [name.encode()]


@with_api
async def test_a_lost_one_is_replaced_and_only_its_topics_are_deleted(cluster):
    await create_filled(cluster, "a", "b")
    await alter(cluster, SHARED_TOPIC, replication_factor=1)
    await cluster.until(lambda: voters(cluster) == {1}, "one replica", within_s=300)
    await asyncio.sleep(5)
    catalog = cluster.brokers()[0].catalog
    holders = {
        name: catalog.host_group(topic_of(cluster, f"default/{name}").group_ids[0]).desired_nodes()
        for name in "ab"
    }
    lost = max(holders, key=holders.get)
    await cluster.nodes[holders[lost][0]].crash()
    async with await ClusterBackend(cluster).connect() as client:
        with pytest.raises(errors.QuorumqError, match="shared queues and streams"):
            await client.admin.remove_node(holders[lost][0])
        await client.admin.remove_node(holders[lost][0], force=True)
        await asyncio.sleep(5)
        await client.admin.delete_topic(SHARED_TOPIC)
    assert topic_of(cluster, f"default/{lost}") is None
    await create_filled(cluster, lost, "c", "d", "e")
    for name in "abcde":
        assert await Client(cluster).values(name) == [name.encode()]

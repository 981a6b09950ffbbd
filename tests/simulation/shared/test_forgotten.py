"""Checks what becomes of the topics and the moves that a recovered controller has forgotten."""

import asyncio

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.cli.nodes import recovery
from node.store.metadata.shared.commands import BeginMove
from node.store.shared import moves, reconciler
from quorumq.v1.admin_pb2 import PLACEMENT_SHARED
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import with_api
from tests.simulation.coordinator.harness import Client
from tests.simulation.replication.test_claims import grow
from tests.simulation.shared.admin import topic_of
from tests.simulation.shared.filled import create_filled
from tests.simulation.shared.harness import (
    lead_on,
    shared_replicas,
    stop_catalog,
    stored_pages,
    until_parked,
)


@pytest.mark.longer
def test_they_leave_the_disk_and_the_storage_quota(monkeypatch):
    monkeypatch.setattr(reconciler, "_FORGOTTEN_PER_ENTRY", 1)

    async def scenario(cluster):
        await create_filled(cluster, "a", "b")
        await until_parked(cluster)
        kept = {topic_of(cluster, f"default/{name}").number for name in "ab"}
        leader = cluster.brokers()[0].controller.leader_node
        survivor = max(cluster.nodes.keys() - {leader})
        lost = sorted(cluster.nodes.keys() - {survivor})
        broker = cluster.nodes[survivor].broker
        leaders = [one.store for one in shared_replicas(cluster) if one.group.is_leader]
        size = sum(store.sizes.total("default") for store in leaders)
        for group_id in broker.catalog.shared_groups().group_ids:
            await lead_on(cluster, group_id, leader)
        resume = stop_catalog(cluster, survivor)
        await create_filled(cluster, "c", "d", "e", "f")
        await until_parked(cluster)
        # The instances of the other group have no pages yet.
        await stored_pages(broker, broker.replicas.get(group_id).group)
        for node_id in lost:
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(3)
        resume()
        async with await ClusterBackend(cluster).connect() as client:
            plan = await recovery.plan_recovery(client, await client.admin.get_cluster(), lost)
            await recovery.carry_out(client, plan)
        assert topic_of(cluster, "default/c") is None
        await asyncio.sleep(3)
        replicas = shared_replicas(cluster)
        pages = [name for one in replicas for name in await stored_pages(broker, one.group)]
        assert {int.from_bytes(name[1:9]) for name in pages if name[:1] in b"ib"} == kept
        assert sum(local.store.sizes.total("default") for local in replicas) == size
        client = Client(cluster, survivor)
        await client.topics("c", placement=PLACEMENT_SHARED)
        assert [await client.values(name) for name in "abc"] == [[b"a"], [b"b"], []]

    with_api.run(scenario)


@pytest.mark.longer
@with_api
async def test_a_sealed_topic_moves_again(cluster, *, monkeypatch):
    await create_filled(cluster, "a")
    topic = topic_of(cluster, "default/a")
    survivor, leader, lost = 1, 2, [2, 3]  # `grow` asks node 1.
    groups = [one.cluster.host.groups[CONTROLLER_GROUP_ID] for one in cluster.brokers()]
    if groups[0].is_leader:
        groups[0].transfer_leadership(groups[1].replica_id)
        await cluster.until(lambda: groups[1].is_leader, "another controller")
    broker = cluster.nodes[survivor].broker
    host = broker.router.instances.host(topic.group_ids[0])
    await lead_on(cluster, host.group_id, leader)
    resume = stop_catalog(cluster, survivor)
    with monkeypatch.context() as patch:
        patch.setattr(moves.Moves, "_source", lambda *_: None)
        await cluster.nodes[leader].broker.controller.propose(BeginMove(topic_id=topic.topic_id))
        await cluster.until(lambda: host.store.sealed, "the seal")
        for node_id in lost:
            await cluster.nodes[node_id].crash()
    await asyncio.sleep(3)
    resume()
    assert topic_of(cluster, "default/a").is_shared
    async with await ClusterBackend(cluster).connect() as client:
        plan = await recovery.plan_recovery(client, await client.admin.get_cluster(), lost)
        await recovery.carry_out(client, plan)
    await cluster.until(lambda: not host.store.sealed, "the end of the move")
    assert await Client(cluster, survivor).values("a") == [b"a"]
    await asyncio.gather(grow(cluster, 4), grow(cluster, 5))
    await cluster.until(lambda: len(cluster.replicas(topic.group_ids[0])) == 3, "replicas")

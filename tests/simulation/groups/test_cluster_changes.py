"""Checks groups while nodes lack a Kafka port, come, go, or are lost for good."""

import asyncio
from random import Random

import pytest

from node.cli.nodes import recovery
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.server.services import ServiceOptions
from node.store.metadata.topics.model import GROUPS_TOPIC
from quorumq.v1 import admin_pb2 as admin
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.groups.harness import (
    SESSION_S,
    TOPIC,
    SimulatedMember,
    coordinator_for,
    coordinator_of,
    fails,
    filled_topic,
    persistently,
    shard_of,
)
from tests.simulation.harness import simulated
from tests.simulation.replication.test_claims import grow


async def entered(cluster):
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    await member.enter()
    await member.commit(3)
    return member


async def staying(member, work):
    """Sends heartbeats until the work is done. The member must keep its generation and offset."""
    task = asyncio.ensure_future(work)
    while not task.done():
        await persistently(member, member.heartbeat)
        await asyncio.wait([task], timeout=2)
    await task
    await persistently(member, lambda: member.commit(4, partition=1))
    assert await persistently(member, member.committed) == {(TOPIC, 0): 3, (TOPIC, 1): 4}


async def set_factor(cluster, name, factor):
    alter = admin.AlterTopicRequest(name=name, config={"replication_factor": factor})
    await api_of(cluster).admin.alter_topic(alter, ANYONE)


def voters(cluster):
    return len(cluster.brokers()[0].catalog.group(shard_of(cluster)).observed.voters)


@pytest.mark.exhaustive
@with_api
async def test_nodes_with_a_kafka_port_coordinate_for_a_leader_without_one(cluster):
    member = await entered(cluster)
    leader = coordinator_of(cluster)
    # Only the catalog tells the nodes who has a port.
    cluster.service_options = ServiceOptions(protocol_endpoints={"kafka": "some:9092"})

    async def open_ports():
        for node in (node for node in cluster.nodes.values() if node.node_id != leader):
            await node.stop()
            node.start()
            await asyncio.sleep(3)

    await staying(member, open_ports())
    first = await coordinator_for(cluster, node_id=leader)
    assert cluster.nodes[leader].broker.router.led_here(shard_of(cluster))
    assert first == coordinator_of(cluster) != leader
    # A term ends when its node forgets the leader, and does not resume when it learns of it again.
    node, shard = cluster.nodes[first], shard_of(cluster)
    term = await node.services.api.groups._coordinator.term_of(member.group)
    known = node.broker.router.leadership(shard)
    node.broker.cluster.forget_leader(shard, known)
    await cluster.until(lambda: node.broker.router.leadership(shard) == known, "the same leader")
    assert not term.store.is_current
    await staying(member, asyncio.sleep(3))
    stale = SimulatedMember(cluster)
    stale.node_id, stale.claim = first, member.claim
    cluster.network.isolate(first, cluster.nodes)
    await staying(member, asyncio.sleep(SESSION_S + 2))
    assert coordinator_of(cluster) not in (leader, first)
    for request in (stale.commit(1), stale.heartbeat()):
        with fails("NOT_COORDINATOR"):
            await request


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_a_group_follows_its_partition_to_new_nodes_and_off_a_drained_one(cluster):
    async def change():
        await grow(cluster, 2, 3)
        await cluster.until(lambda: voters(cluster) == 3, "three replicas", within_s=300)
        for name in TOPIC, GROUPS_TOPIC:
            await set_factor(cluster, name, 2)
        await api_of(cluster).admin.drain_node(admin.DrainNodeRequest(node_id=1), ANYONE)
        await cluster.until(lambda: not cluster.brokers()[0].replicas.all(), "drain", within_s=300)

    await staying(await entered(cluster), change())
    assert coordinator_of(cluster) != 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["wipe", "salvage"])
@with_api
async def test_a_group_survives_the_loss_of_its_coordinators_data(cluster, *, how):
    async def replace(node):
        await node.crash(wipe=how == "wipe")
        if how == "salvage":
            await node.salvage()
        node.start()
        await asyncio.sleep(30)

    member = await entered(cluster)
    await staying(member, replace(cluster.nodes[coordinator_of(cluster)]))


@pytest.mark.longer
@simulated(nodes=1, workers=2)
async def test_the_workers_of_a_node_share_the_groups(cluster):
    await filled_topic(cluster)
    members = [SimulatedMember(cluster, f"group-{number}") for number in range(8)]
    await asyncio.gather(*(member.enter() for member in members))
    assert {coordinator_of(cluster, member.group) for member in members} == set(cluster.nodes)
    assert await members[0].listed() == [member.group for member in members]


@pytest.mark.longer
@with_api
async def test_a_forced_recovery_includes_the_groups(cluster):
    member = await entered(cluster)
    await asyncio.sleep(0.5)
    async with await ClusterBackend(cluster).connect() as native:
        for node_id in 2, 3:
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(3)
        plan = await recovery.plan_recovery(native, await native.admin.get_cluster(), [2, 3])
        await recovery.carry_out(native, plan)
        assert plan.count(recovery.RECOVERED) == 10
    await staying(member, asyncio.sleep(1))


@pytest.mark.exhaustive
@with_api
async def test_the_members_of_a_lost_partition_join_again_and_keep_their_offsets(cluster):
    async def shrink():
        await set_factor(cluster, GROUPS_TOPIC, 1)
        await cluster.until(lambda: voters(cluster) == 1, "one replica", within_s=300)
        await asyncio.sleep(5)

    member = await entered(cluster)
    await staying(member, shrink())
    lost = cluster.nodes[coordinator_of(cluster)]
    api = api_of(cluster, other := lost.node_id % 3 + 1).admin
    await lost.crash()
    await api.remove_node(admin.RemoveNodeRequest(node_id=lost.node_id, force=True), ANYONE)
    await asyncio.sleep(5)
    await api.delete_topic(admin.DeleteTopicRequest(name=GROUPS_TOPIC), ANYONE)
    await coordinator_for(cluster, node_id=other)
    with fails("UNKNOWN_MEMBER_ID"):
        await persistently(member, member.heartbeat)
    member = SimulatedMember(cluster)
    await persistently(member, member.enter)
    await staying(member, asyncio.sleep(1))


@pytest.mark.longer
@pytest.mark.parametrize("peers", ["all", "leader"])
@with_api(nodes=4)
async def test_a_coordinator_without_a_replica_stops_when_it_is_cut_off(
    cluster, *, monkeypatch, peers
):
    member, shard = await entered(cluster), shard_of(cluster)
    cut = cluster.nodes if peers == "all" else [coordinator_of(cluster)]
    (outsider,) = (n for n, node in cluster.nodes.items() if not node.broker.replicas.get(shard))
    monkeypatch.setattr(CoordinatorLocator, "has_port", lambda _, node_id: node_id == outsider)
    await staying(member, asyncio.sleep(2))
    assert coordinator_of(cluster) == outsider
    member.node_id = outsider
    cluster.network.isolate(outsider, cut)
    # Its successor removes the member after this time, and gives its partitions to others.
    with fails("NOT_COORDINATOR"):
        await member.stay(SESSION_S)


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [2, 1])
@with_api
async def test_topics_that_come_and_go_move_no_coordinator(cluster, *, workers):
    def leaderships(cluster):
        broker = cluster.brokers()[0]
        group_ids = broker.catalog.internal_topic(GROUPS_TOPIC).group_ids
        return list(map(broker.cluster.host.peers.leader_of, group_ids))

    api, random, names = api_of(cluster), Random(1), []
    await api.groups.find_coordinators(["g"], ANYONE)
    await asyncio.sleep(15)
    before = leaderships(cluster)
    for turn in range(4):
        for number in range(12):
            names.append(f"t{turn}-{number}")
            await api.admin.create_topic(admin.CreateTopicRequest(name=names[-1]), ANYONE)
        random.shuffle(names)
        while len(names) > 6:
            await api.admin.delete_topic(admin.DeleteTopicRequest(name=names.pop()), ANYONE)
        await asyncio.sleep(11)
    assert leaderships(cluster) == before

"""How long partitions are without a leader when a node ends: virtual time, so figures are exact."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import pytest

from cluster.group import Group
from cluster.raft.messages import AppendEntriesReply
from cluster.tasks import TaskGroup
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.replication.writers import Writer
from tests.tiers import tiered

PARTITIONS = 100


async def with_leaders(cluster: SimCluster, partitions: int) -> dict[int, int]:
    """A new topic: the node that leads each of its groups."""
    await cluster.create_topic("default/t", partitions=partitions)
    row = cluster.brokers()[0].controller.catalog.topic_by_name("default/t")
    assert row is not None
    return await led_by(cluster, row.group_ids)


async def led_by(cluster: SimCluster, groups: Collection[int]) -> dict[int, int]:
    """The node that leads each group; waits until each is led."""
    await cluster.until(lambda: all(cluster.leader(g) for g in groups), "leaders of all groups")
    found = {}
    for group_id in groups:
        local = cluster.leader(group_id)
        assert local is not None
        found[group_id] = cluster.brokers()[0].cluster.host.peers.node_of(local.group.replica_id)
    return found


async def time_without_leader(cluster: SimCluster, *, vanish: bool, busy: bool) -> float:
    """Seconds until all of a lost node's groups are led by others. `busy`: all of them are being
    written to, so that their replicas are not equally far."""
    leaders = await with_leaders(cluster, PARTITIONS)
    victim = cluster.random.choice(sorted(set(leaders.values())))
    lost = [group_id for group_id, node_id in leaders.items() if node_id == victim]
    assert len(lost) > PARTITIONS // 6, f"{len(lost)} led by node {victim}"
    await asyncio.sleep(5.0)  # the groups have stopped their clocks by now
    async with TaskGroup("writers") as tasks:
        if busy:
            for number, group_id in enumerate(lost, start=1):
                writer = Writer(cluster, group_id, number)
                tasks.start(writer.write(1_000_000), name=f"writer-{number}")
            await asyncio.sleep(cluster.random.uniform(0.1, 0.2))
        if vanish:
            cluster.network.isolate(victim, cluster.nodes)
        else:
            await cluster.nodes[victim].crash()
        begun = asyncio.get_running_loop().time()
        others = [broker for broker in cluster.brokers() if broker.me.node_id != victim]
        found = [broker.replicas.get(group_id) for group_id in lost for broker in others]
        replicas = [local for local in found if local is not None]

        def led_again() -> bool:
            return sum(local.group.is_leader for local in replicas) == len(lost)

        await cluster.until(led_again, "new leaders")
        tasks.cancel()
    return asyncio.get_running_loop().time() - begun


@pytest.mark.exhaustive
@pytest.mark.parametrize("busy", [True, False])
@pytest.mark.parametrize("seed", range(3))
@simulated
async def test_a_killed_node_is_replaced_at_once(cluster, *, seed: int, busy: bool):
    took = await time_without_leader(cluster, vanish=False, busy=busy)
    assert took < 0.7, f"a group was without a leader for {took:.3f} s"


@pytest.mark.longer
@pytest.mark.parametrize("busy", tiered([False, True]))
@pytest.mark.parametrize("seed", range(3))
@simulated
async def test_a_node_that_falls_silent_is_replaced_after_an_election_timeout(
    cluster, *, seed, busy
):
    took = await time_without_leader(cluster, vanish=True, busy=busy)
    assert took < 1.2, f"a group was without a leader for {took:.3f} s"
    cluster.network.heal()


@pytest.mark.exhaustive
@simulated(seed=5)
async def test_a_node_that_avoids_leadership_is_given_no_leadership(cluster):
    random = cluster.random
    leaders = await with_leaders(cluster, 30)
    victim, unwilling, willing = random.sample(sorted(cluster.nodes), 3)
    lost = [group_id for group_id, node_id in leaders.items() if node_id == victim]
    broker = cluster.nodes[unwilling].broker
    assert broker is not None
    broker.cluster.host.set_avoids_leadership(True)
    await asyncio.sleep(0.05)  # the others hear of it
    await cluster.nodes[victim].stop()
    leaders = await led_by(cluster, leaders)
    assert {leaders[group_id] for group_id in lost} == {willing}
    cluster.nodes[victim].start()
    await asyncio.sleep(60.0)  # many rounds of balancing
    before = [group_id for group_id, node_id in leaders.items() if node_id == unwilling]
    now = await led_by(cluster, leaders)
    assert {g for g, node_id in now.items() if node_id == unwilling} <= set(before)


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(3))
@simulated
async def test_nodes_that_avoid_leadership_lead_when_nobody_else_can(cluster, *, seed: int):
    random = cluster.random
    leaders = await with_leaders(cluster, 30)
    victim, *others = random.sample(sorted(cluster.nodes), 3)
    for node_id in others:
        broker = cluster.nodes[node_id].broker
        assert broker is not None
        broker.cluster.host.set_avoids_leadership(True)
    await asyncio.sleep(0.2)
    await cluster.nodes[victim].crash()
    begun = asyncio.get_running_loop().time()
    leaders = await led_by(cluster, leaders)
    took = asyncio.get_running_loop().time() - begun
    assert set(leaders.values()) <= set(others)
    assert took < 0.7, f"a group was without a leader for {took:.3f} s"


@simulated(seed=5)
async def test_a_replica_that_avoids_leadership_leaves_the_first_word_to_the_others(cluster):
    """Also where no node is lost and only this group's leader is not heard any more."""
    random = cluster.random
    leaders = await with_leaders(cluster, 20)
    unwilling = random.choice(sorted(cluster.nodes))
    broker = cluster.nodes[unwilling].broker
    assert broker is not None
    broker.cluster.host.set_avoids_leadership(True)
    moved = [group_id for group_id, node_id in leaders.items() if node_id != unwilling]
    for group_id in moved:
        local = cluster.leader(group_id)
        assert local is not None
        local.group.step(_of_a_newer_term(local.group))
    await cluster.until(
        lambda: all(cluster.leader(g) is not None for g in leaders), "leaders again"
    )
    leaders = await led_by(cluster, leaders)
    assert unwilling not in {leaders[group_id] for group_id in moved}


def _of_a_newer_term(group: Group) -> AppendEntriesReply:
    """What makes a leader step down and go on as a follower like all others."""
    other = next(voter for voter in group.configuration.voters if voter != group.replica_id)
    return AppendEntriesReply(other, group.replica_id, group.term + 1, False, 0)

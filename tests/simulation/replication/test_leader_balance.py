"""Leaderships move where they are needed, soon, and nowhere else."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from cluster.controller.leader_balance import BalanceOptions, LeaderBalance
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.tasks import TaskGroup
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.loop import VirtualTimeLoop, run_simulation

pytestmark = pytest.mark.exhaustive

PARTITIONS = 120
SHARE = PARTITIONS // 3  # of each node


def leaders(cluster: SimCluster) -> Counter[int]:
    """How many partitions each node leads."""
    return Counter(
        {
            broker.cluster.node_id: sum(local.group.is_leader for local in broker.replicas.all())
            for broker in cluster.brokers()
        }
    )


def test_a_topic_that_is_being_created_is_no_imbalance() -> None:
    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        cluster.options = replace(cluster.options, balance=BalanceOptions(interval_s=0.03))
        await cluster.start()
        await asyncio.sleep(0.5)
        broker = cluster.brokers()[0]
        for number in range(20):  # at most looks one of them is half elected
            await cluster.create_topic(f"default/t{number}", partitions=12)
        for group in broker.catalog.groups():
            await broker.cluster.leader_change(group.group_id, None)
            leadership = broker.cluster.leader_of(group.group_id)
            assert leadership is not None
            assert group.group_id == CONTROLLER_GROUP_ID or leadership[1] == 1, "it was moved"
        await cluster.close()

    run_simulation(scenario, seed=1)


async def after_a_crash(random: Random, balance: BalanceOptions) -> SimCluster:
    """Node 3 led its share, and has just come back. The others lead all."""
    cluster = SimCluster(random)
    cluster.options = replace(cluster.options, balance=balance)
    await cluster.start()
    await cluster.create_topic("default/t", partitions=PARTITIONS)
    await cluster.until(lambda: leaders(cluster)[3] == SHARE, "a leader of each partition")
    await cluster.nodes[3].crash()
    await cluster.until(lambda: leaders(cluster).total() == PARTITIONS, "new leaders")
    cluster.nodes[3].start()
    return cluster


def test_a_node_that_comes_back_soon_leads_what_it_led() -> None:
    async def scenario(random: Random) -> None:
        cluster = await after_a_crash(random, BalanceOptions(moves_max=10))
        await cluster.until(
            lambda: set(leaders(cluster).values()) == {SHARE}, "its leaderships", within_s=15.0
        )
        await cluster.close()

    run_simulation(scenario, seed=1)


@simulated
async def test_leaderships_are_looked_at_in_slices(cluster):
    """Of 20,000 partitions the whole plan takes a fifth of a second."""
    await cluster.create_topic("default/t", partitions=5 * PARTITIONS)
    broker = next(b for b in cluster.brokers() if b.cluster.machine.is_leader)
    loop, peers = asyncio.get_running_loop(), broker.cluster.host.peers
    assert isinstance(loop, VirtualTimeLoop)
    looked_at = Counter[int]()  # by the turn of the loop
    leader_node = peers.leader_node

    def counted(group_id: int) -> int:
        looked_at[loop.hops] += 1
        return leader_node(group_id)

    peers.leader_node = counted  # type: ignore[method-assign]
    await asyncio.sleep(15.0)
    assert looked_at.total() >= 5 * PARTITIONS
    assert max(looked_at.values()) < 3 * PARTITIONS


def test_a_leadership_that_went_home_by_itself_is_not_asked_for() -> None:
    """A controller that has just lost its place may have moved it, or the group elected anew. Each
    that was asked for in vain held up the others for a second."""

    async def scenario(random: Random) -> None:
        cluster = await after_a_crash(random, BalanceOptions(interval_s=3_600.0))
        await asyncio.sleep(2.0)
        broker = next(b for b in cluster.brokers() if b.cluster.machine.is_leader)
        asked = 0

        async def ask(_from_node: int, _group_id: int, _to_node: int) -> None:
            nonlocal asked
            asked += 1
            for group in broker.catalog.groups():
                known = broker.cluster.leader_of(group.group_id)
                if known is not None and group.desired_nodes()[0] == 3 != known[0]:
                    await broker.cluster.transfer_leadership(
                        group.group_id, from_node=known[0], to_node=3
                    )
            await cluster.until(lambda: leaders(cluster)[3] == SHARE, "its leaderships")

        options = BalanceOptions(interval_s=0.1, under_way_max=1)
        balance = LeaderBalance(broker.cluster.host, broker.cluster.machine, ask, options)
        async with TaskGroup("balance") as tasks:
            tasks.start(balance.run(), name="balance")
            await asyncio.sleep(5.0)
            tasks.cancel()
        assert asked == 1
        await cluster.close()

    run_simulation(scenario, seed=1)

"""Checks that groups survive the loss of their coordinator, and that a deposed one is fenced."""

import asyncio
from contextlib import suppress

import pytest

from node.api.topics.groups import GroupRefused, GroupState
from node.base.rpc.errors import RequestRefused
from tests.simulation.api.adapters import with_api
from tests.simulation.groups.harness import (
    SESSION_S,
    TOPIC,
    SimulatedMember,
    coordinator_for,
    coordinator_of,
    fails,
    filled_topic,
)


async def replaced(cluster, old):
    await cluster.until(lambda: coordinator_of(cluster) not in (0, old), "a new coordinator")


@pytest.mark.exhaustive
@with_api
async def test_a_failover_keeps_members_generation_and_offsets(cluster):
    await filled_topic(cluster)
    first, second = SimulatedMember(cluster), SimulatedMember(cluster, instance="two")
    assert await asyncio.gather(first.enter(), second.enter()) == [b"0", b"1"]
    restarted = SimulatedMember(cluster, instance="two")
    assert await restarted.enter() == b"1"
    await first.commit(3)
    before, old = await first.describe(), coordinator_of(cluster)
    loop = asyncio.get_running_loop()
    crashed_at = loop.time()
    await cluster.nodes[old].crash()
    await replaced(cluster, old)
    other = ({1, 2, 3} - {old, coordinator_of(cluster)}).pop()
    assert await coordinator_for(cluster, node_id=other) == coordinator_of(cluster)
    assert loop.time() - crashed_at < 1.5
    await asyncio.gather(first.stay(2 * SESSION_S), restarted.stay(2 * SESSION_S))
    assert (await first.describe(), await first.committed()) == (before, {(TOPIC, 0): 3})
    with fails("FENCED_INSTANCE_ID"):
        await second.commit(1, partition=1)


@pytest.mark.longer
@with_api
async def test_members_that_never_return_expire_on_the_next_coordinator(cluster):
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    await member.enter()
    await cluster.nodes[coordinator_of(cluster)].crash()
    await asyncio.sleep(SESSION_S + 5)
    assert (await member.describe()).state is GroupState.EMPTY


@pytest.mark.longer
@with_api
async def test_a_coordinator_that_is_cut_off_refuses_waiting_joins_and_commits(cluster):
    await filled_topic(cluster)
    member, late = SimulatedMember(cluster), SimulatedMember(cluster)
    await member.enter()
    member.node_id = old = coordinator_of(cluster)
    joining = asyncio.ensure_future(late.join())
    await member.commit(1)
    await asyncio.sleep(5)  # The partition's Raft group falls asleep.
    cluster.network.isolate(old, cluster.nodes)
    for request in (member.commit(2), joining, member.heartbeat()):
        with fails("NOT_COORDINATOR"):
            await request
    await replaced(cluster, old)
    assert await SimulatedMember(cluster).committed() == {(TOPIC, 0): 1}


@pytest.mark.longer
@with_api
async def test_a_delayed_commit_of_a_deposed_coordinator_does_not_overwrite_a_newer_one(cluster):
    await filled_topic(cluster)
    stale, current = SimulatedMember(cluster), SimulatedMember(cluster)
    await stale.commit(1)
    stale.node_id = old = coordinator_of(cluster)
    offsets = stale.api._coordinator._offsets
    write, is_held, may_go = offsets.write, asyncio.Event(), asyncio.Event()

    async def delayed(*arguments):
        is_held.set()
        await may_go.wait()
        return await write(*arguments)

    offsets.write = delayed
    committing = asyncio.ensure_future(stale.commit(2))
    await is_held.wait()
    await cluster.nodes[old].broker.hand_over_leaderships(within_s=2)
    await replaced(cluster, old)
    await current.commit(4)
    may_go.set()
    with fails("NOT_COORDINATOR"):
        await committing
    assert await current.committed() == {(TOPIC, 0): 4}


@with_api
async def test_commits_work_after_the_epoch_went_back(cluster):
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    # A forced recovery leaves epochs in the partitions that the surviving replica never saw.
    (await member.api._coordinator.term_of(member.group)).epoch += 1 << 40
    await member.commit(1)
    await cluster.nodes[old := coordinator_of(cluster)].crash()
    await replaced(cluster, old)
    await member.commit(2)
    assert await member.committed() == {(TOPIC, 0): 2}


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_api
async def test_no_acknowledged_commit_is_lost_under_crashes_and_partitions(cluster, *, seed):
    async def disturb(cluster):
        for _ in range(5):
            await asyncio.sleep(cluster.random.uniform(0.5, 1.5))
            node = cluster.nodes[coordinator_of(cluster) or 1]
            if cluster.random.random() < 0.5:
                await node.crash()
                await asyncio.sleep(1)
                node.start()
            else:
                cluster.network.isolate(node.node_id, cluster.nodes)
                await asyncio.sleep(2.5)
                cluster.network.heal()

    await filled_topic(cluster, partitions=1)
    member, sent, acknowledged, reads = SimulatedMember(cluster), 0, -1, 0
    faults = asyncio.ensure_future(disturb(cluster))
    while not faults.done():
        await asyncio.sleep(0.15)
        if not coordinator_of(cluster):
            continue
        with suppress(GroupRefused, RequestRefused, TimeoutError):
            async with asyncio.timeout(0.5):
                await member.commit(sent := sent + 1)
                acknowledged = sent
        if not coordinator_of(cluster):
            continue
        with suppress(GroupRefused, RequestRefused, TimeoutError):
            async with asyncio.timeout(0.5):
                found = await member.committed((TOPIC, 0))
            assert acknowledged <= found.get((TOPIC, 0), -1) <= sent
            reads += 1
    await faults
    assert reads > 10

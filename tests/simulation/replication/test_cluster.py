"""Whole clusters on virtual time: founding, producing through faults, replicas that agree."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from node.partition.commands import (
    Append,
    Command,
    CommandRefused,
    CommitPositions,
    Configure,
    DropPositions,
    ExpireProducers,
    OpenProducer,
    PositionCommit,
    ProducerSequence,
    SetMachineVersion,
    Settings,
    Trim,
)
from node.store.replica import codec
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.loop import run_simulation
from tests.simulation.network import NetworkFaults
from tests.simulation.replication.writers import (
    Writer,
    agreed,
    check_exactly_once,
    first_group,
    with_partition,
)
from tests.tiers import tiered


@pytest.mark.longer
@simulated
async def test_three_empty_nodes_found_one_cluster_and_replicate(cluster):
    await cluster.create_topic("default/orders", partitions=3)
    group_id = first_group(cluster, "default/orders")
    writer = Writer(cluster, group_id, 1)
    await writer.write(120)
    await agreed(cluster, group_id)
    check_exactly_once(cluster, group_id, [writer])
    assert len({node.cluster_id for node in cluster.nodes.values()}) == 1


@pytest.mark.longer
@with_partition
async def test_r15_a_leader_that_applies_what_it_proposed_agrees_with_those_that_read_it(
    cluster, group_id
):
    """A leader's machine is given the command itself, a follower's and a restarted one what its
    bytes say. Every kind of command, with every field."""
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    local = cluster.leader(group_id)
    assert local is not None
    now = local.store.stamp()
    in_order = ProducerSequence(7, 1, 0)
    commands: list[Command] = [
        Configure(now, Settings(9, 1_000, dedup_window_ms=60_000, producer_expiry_ms=60_000)),
        OpenProducer(now, 7, 1),
        Append(now, b"a" * 10_000, 3, in_order, b"state", b"", 0, 3, 5, 6, 1 << 8, b"columns"),
        Append(now, b"b", 1, dedup_id=b"id", created_min_ms=8, created_max_ms=9),
        CommitPositions(now, (PositionCommit("s", 1, 2, "m"), PositionCommit("gone", 2))),
        DropPositions(now, ("gone",)),
        ExpireProducers(now, (7,), 1),
        Trim(now, 1),
        SetMachineVersion(now, 1),
    ]
    for command in commands:
        reply = await local.group.propose(codec.encode(command), command)
        assert not isinstance(reply, CommandRefused), f"{command}: {reply}"
    entries = local.group.log.entries(2, local.group.last_index, 1 << 20)
    assert all(entry.command is None for entry in entries), "commands are kept"
    await agreed(cluster, group_id)
    for node in cluster.nodes.values():
        await node.crash()
        node.start()
    await agreed(cluster, group_id)


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(6))
@simulated
async def test_crashes_of_any_node_lose_and_repeat_nothing(cluster, *, seed: int):
    random = cluster.random
    await cluster.create_topic("default/orders", partitions=1)
    group_id = first_group(cluster, "default/orders")
    writers = [Writer(cluster, group_id, number) for number in (1, 2, 3)]
    writing = [asyncio.ensure_future(writer.write(80)) for writer in writers]
    for _ in range(5):
        await asyncio.sleep(random.uniform(0.1, 1.5))
        node = random.choice(list(cluster.nodes.values()))
        await node.crash()
        await asyncio.sleep(random.uniform(0.0, 2.0))
        node.start()
    await asyncio.gather(*writing)
    await agreed(cluster, group_id)
    check_exactly_once(cluster, group_id, writers)


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(4))
@simulated
async def test_a_bad_network_loses_and_repeats_nothing(cluster, *, seed: int):
    random = cluster.random
    await cluster.create_topic("default/orders", partitions=1)
    group_id = first_group(cluster, "default/orders")
    cluster.network.faults = NetworkFaults(
        delay_ms_max=30, loss=0.05, duplicate=0.05, reorder=0.1, stream_break=0.01
    )
    writers = [Writer(cluster, group_id, number) for number in (1, 2)]
    writing = [asyncio.ensure_future(writer.write(60)) for writer in writers]
    for _ in range(4):
        await asyncio.sleep(random.uniform(0.5, 2.0))
        cluster.network.isolate(random.choice(list(cluster.nodes)), list(cluster.nodes))
        await asyncio.sleep(random.uniform(0.5, 3.0))
        cluster.network.heal()
    await asyncio.gather(*writing)
    cluster.network.faults = NetworkFaults()
    await agreed(cluster, group_id)
    check_exactly_once(cluster, group_id, writers)


@pytest.mark.longer
@simulated(seed=217)
async def test_a_group_between_two_leaders_gets_one_again(cluster):
    """All replicas hold the same, nobody writes, and the leader has just stepped down: the next one
    comes without being needed. (Found at the end of a scenario of a bad network, seed 217.)"""
    await cluster.create_topic("default/orders", partitions=1)
    group_id = first_group(cluster, "default/orders")
    writer = Writer(cluster, group_id, 1)
    await writer.write(10)
    await agreed(cluster, group_id)
    for node_id in cluster.nodes:
        cluster.network.isolate(node_id, cluster.nodes)
    await cluster.until(lambda: cluster.leader(group_id) is None, "a leader that steps down")
    cluster.network.heal()
    await agreed(cluster, group_id)
    check_exactly_once(cluster, group_id, [writer])


@pytest.mark.exhaustive
@simulated(seed=3)
async def test_a_wiped_node_comes_back_as_new_and_is_given_all_again(cluster):
    """Rules R9, R10, R12 and bug class 16."""
    await cluster.create_topic("default/orders", partitions=2)
    group_id = first_group(cluster, "default/orders")
    writer = Writer(cluster, group_id, 1)
    await writer.write(200)
    before = {local.group.replica_id for local in cluster.replicas(group_id)}
    node = cluster.nodes[2]
    await node.crash(wipe=True)
    node.start()
    await writer.write(0)
    await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "a third replica")
    await cluster.until(
        lambda: all(
            len(local.group.configuration.voters) == 3
            and not local.group.configuration.learners
            and {local.group.replica_id for local in cluster.replicas(group_id)}
            == set(local.group.configuration.voters)
            for local in cluster.replicas(group_id)
        ),
        "three voters again",
    )
    await agreed(cluster, group_id)
    after = {local.group.replica_id for local in cluster.replicas(group_id)}
    assert len(before & after) == 2
    check_exactly_once(cluster, group_id, [writer])


@pytest.mark.longer
@pytest.mark.parametrize("nodes", tiered([3, 2]))
@pytest.mark.parametrize("hours", [1, -1])
def test_a_clock_that_is_moved_does_not_set_the_time_of_a_partition(nodes: int, hours: int) -> None:
    """That never falls. Records would expire, and be trimmed, an hour too early; or for an hour no
    delay would end."""

    async def scenario(random: Random) -> None:
        cluster = SimCluster(random)
        await cluster.start()
        await cluster.create_topic("default/t", partitions=1)
        group_id = first_group(cluster, "default/t")
        if nodes == 2:
            await cluster.nodes[3].crash()
        await asyncio.sleep(2.0)
        await Writer(cluster, group_id, 1).write(1)
        leader = cluster.leader(group_id)
        assert leader is not None
        for node in cluster.nodes.values():
            if node.broker is not None and node.broker.replicas.get(group_id) is leader:
                node.clock.wall_offset_ms += hours * 3_600_000
        await Writer(cluster, group_id, 2).write(200)
        assert -100 < leader.store.machine.wall_time_ms - cluster.clock.wall_ms() <= 0
        await cluster.close()

    run_simulation(scenario, seed=1)


@simulated(nodes=1, host={"founding_wait_ms": 0})
async def test_a_sole_founder_waits_for_no_election_timeout(cluster):
    # The harness starts the node within 0.1 s, and the shortest timeout is 0.5 s.
    assert asyncio.get_running_loop().time() < 0.15

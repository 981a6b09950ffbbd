"""Nodes with full disks (rule R19, invariant 15): the others do the work, and what the operator
asks for reaches its end without them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

import pytest

from cluster.controller import commands as c
from cluster.controller import model as m
from node.partition.commands import CommitPositions, PositionCommit, Trim
from node.store.metadata.topics import commands as t
from node.store.replica import codec
from quorumq.errors import QuorumqError
from tests.simulation.admin_harness import create, produce
from tests.simulation.cluster import SimNode
from tests.simulation.loop import run_simulation
from tests.simulation.produce.harness import lead
from tests.simulation.replication.test_membership import Members
from tests.simulation.replication.writers import Writer, agreed

ROOM_MIN = 1_000_000


async def started(random: Random, nodes: int, *assignment: int) -> Members:
    """With a topic whose partitions have three replicas each, on these nodes."""
    cluster = Members(random, nodes=nodes)
    host = replace(cluster.options.host, room_bytes_min=ROOM_MIN)
    cluster.options = replace(cluster.options, host=host)
    await cluster.start()
    create = t.CreateTopic(
        name="default/t",
        partitions=len(assignment) // 3,
        replication_factor=3,
        settings=b"",
        assignment=assignment,
    )
    await cluster.ask(create, t.TopicCreated)
    topic = cluster.catalog.topic_by_name("default/t")
    assert topic is not None
    cluster.group_ids = topic.group_ids
    return cluster


def fill(node: SimNode, *, room_bytes: int = 0) -> None:
    """As node/store/storage/disk_watch.py does where there is no room."""
    assert node.broker is not None
    node.engine.room_bytes = room_bytes
    node.disk.full = True
    node.broker.cluster.set_disk_full(True)
    node.broker.cluster.set_avoids_leadership(True)


async def write(cluster: Members, producer_id: int) -> None:
    """Some records to each partition, which takes them."""
    for group_id in cluster.group_ids:
        await asyncio.wait_for(Writer(cluster, group_id, producer_id).write(5), 60.0)


@pytest.mark.longer
def test_r19_fewer_replicas_are_those_on_nodes_that_have_room() -> None:
    async def scenario(random: Random) -> None:
        cluster = await started(random, 3, *(1, 2, 3), *(3, 1, 2), *(1, 3, 2))
        await write(cluster, 1)
        fill(cluster.nodes[2])
        await write(cluster, 2)
        topic = cluster.catalog.topic_by_name("default/t")
        assert topic is not None
        alter = t.AlterTopic(
            topic_id=topic.topic_id, settings_version=1, settings=b"", replication_factor=2
        )
        altered = await cluster.ask(alter, t.TopicAltered)
        await cluster.succeeded(altered.operation_id)
        assert [cluster.holders(g) for g in cluster.group_ids] == [[1, 3]] * 3
        await write(cluster, 3)
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.longer
def test_r19_new_partitions_go_to_nodes_that_have_room() -> None:
    async def scenario(random: Random) -> None:
        cluster = await started(random, 4, 1, 2, 3)
        fill(cluster.nodes[2])
        await asyncio.sleep(1.0)
        await create(cluster, 1, "new", partitions=4, replication_factor=3)
        topic = cluster.catalog.topic_by_name("default/new")
        assert topic is not None
        assert [cluster.holders(g) for g in topic.group_ids] == [[1, 3, 4]] * 4
        fill(cluster.nodes[3])
        await asyncio.sleep(1.0)
        await create(cluster, 1, "newer", partitions=1, replication_factor=3)
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.exhaustive
def test_r19_a_drain_ends_though_the_disk_it_fills_is_full() -> None:
    async def scenario(random: Random) -> None:
        cluster = await started(random, 5, *(1, 2, 3) * 6)
        await write(cluster, 1)
        cluster.nodes[4].engine.room_bytes = 0
        operation_id = await cluster.operate(m.OperationKind.DRAIN_NODE, 1)
        await asyncio.sleep(5.0)
        fill(cluster.nodes[4])
        await cluster.succeeded(operation_id)
        assert [cluster.holders(g) for g in cluster.group_ids] == [[2, 3, 5]] * 6
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.longer
def test_r19_an_added_node_takes_replicas_from_disks_that_are_all_full():
    async def scenario(random):
        cluster = await started(random, 4, *(1, 2, 3) * 4)
        await write(cluster, 1)
        for node_id in (1, 2, 3):
            fill(cluster.nodes[node_id], room_bytes=ROOM_MIN * 3 // 4)
        await asyncio.sleep(1.0)
        await cluster.succeeded(await cluster.operate(m.OperationKind.ADD_NODE, 4))
        holders = [node_id for one in cluster.group_ids for node_id in cluster.holders(one)]
        assert sorted(holders) == sorted([1, 2, 3, 4] * 3)
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.longer
def test_r19_a_partition_does_not_change_to_replicas_that_could_commit_nothing() -> None:
    """They were chosen before the disk was full."""

    async def scenario(random: Random) -> None:
        cluster = await started(random, 3, 1, 2, 3)
        (group_id,) = cluster.group_ids
        await write(cluster, 1)
        await agreed(cluster, group_id)
        fill(cluster.nodes[2])
        await asyncio.sleep(1.0)
        fewer = c.SetDesiredReplicas(group_id=group_id, generation=0, node_ids=(1, 2))
        await cluster.ask(fewer, c.DesiredReplicas)
        await asyncio.sleep(10.0)
        await write(cluster, 2)
        assert cluster.holders(group_id) == [1, 3], "the full one is given up instead"
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.longer
def test_r19_two_full_disks_of_three_take_no_records_and_can_be_freed() -> None:
    """The followers would refuse a large entry, and a trim would wait behind it for ever."""

    async def scenario(random: Random) -> None:
        cluster = await started(random, 4, 1, 2, 3)
        (group_id,) = cluster.group_ids
        await write(cluster, 1)
        await lead(cluster, group_id, node_id=1)
        for node_id in (2, 3):
            fill(cluster.nodes[node_id], room_bytes=ROOM_MIN * 3 // 4)
        await asyncio.sleep(1.0)
        with pytest.raises(QuorumqError) as caught:
            await produce(cluster, "t", 0, bytes(10_000))
        assert caught.value.reason == "DISK_FULL"
        local = cluster.leader(group_id)
        assert local is not None
        trim = Trim(local.store.stamp(), 5)
        await asyncio.wait_for(local.group.propose(codec.encode(trim), trim), 5.0)
        topic = cluster.catalog.topic_by_name("default/t")
        assert topic is not None
        move = c.StartOperation(
            kind=m.OperationKind.MOVE_REPLICA, node_id=2, to_node_id=4, owner=topic.number
        )
        await cluster.succeeded((await cluster.ask(move, c.OperationStarted)).operation_id)
        await produce(cluster, "t", 0, bytes(10_000))
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.longer
def test_r19_a_full_disk_takes_no_records_for_a_dead_node() -> None:
    """The one that is left would refuse a large record, and a trim would wait behind it."""

    async def scenario(random: Random) -> None:
        cluster = await started(random, 3, 1, 2, 3)
        (group_id,) = cluster.group_ids
        await lead(cluster, group_id, node_id=1)
        fill(cluster.nodes[2], room_bytes=ROOM_MIN * 3 // 4)
        await asyncio.sleep(1.0)
        await produce(cluster, "t", 0, bytes(10_000))
        await cluster.nodes[3].crash()
        await asyncio.sleep(1.0)
        with pytest.raises(QuorumqError) as caught:
            await produce(cluster, "t", 0, bytes(10_000))
        assert caught.value.reason == "DISK_FULL"
        await cluster.close()

    run_simulation(scenario, seed=1)


def test_r19_full_disks_take_what_consumers_do_as_long_as_nothing_commits_without_them() -> None:
    """Consumers make room, and much of what they do at a time is no small entry."""

    async def scenario(random: Random) -> None:
        cluster = await started(random, 3, 1, 2, 3)
        (group_id,) = cluster.group_ids
        await lead(cluster, group_id, node_id=1)
        for node_id in (2, 3):
            fill(cluster.nodes[node_id], room_bytes=ROOM_MIN * 3 // 4)
        await asyncio.sleep(1.0)
        local = cluster.leader(group_id)
        assert local is not None
        commits = []
        for number in range(10):
            position = PositionCommit(f"s{number}", 0, metadata="." * 1_000)
            commit = CommitPositions(local.store.stamp(), (position,))
            commits.append(local.group.propose(codec.encode(commit), commit))
        await asyncio.wait_for(asyncio.gather(*commits), 5.0)
        await cluster.close()

    run_simulation(scenario, seed=1)


@pytest.mark.parametrize(("reserve_bytes", "successor"), [(0, 3), (ROOM_MIN * 2 // 5, 1)])
def test_among_full_nodes_only_one_that_is_short_of_reserve_hands_over(reserve_bytes, successor):
    async def scenario(random):
        cluster = await started(random, 3, 1, 2, 3)
        (group_id,) = cluster.group_ids
        first = cluster.nodes[1].broker
        await write(cluster, 1)
        await cluster.until(lambda: first.router.led_here(group_id), "the preferred leader")
        for broker, reserve in zip(cluster.brokers(), (reserve_bytes, 0, ROOM_MIN), strict=True):
            broker.cluster.set_disk_full(True, reserve)
            broker.cluster.set_avoids_leadership(True)
        await cluster.until(lambda: len(first.cluster.host.peers.full) == 3, "all reserves")
        await first.hand_over_leaderships(within_s=5.0)
        await cluster.until(lambda: cluster.leader(group_id), "a leader")
        assert cluster.nodes[successor].broker.router.led_here(group_id)
        await cluster.close()

    run_simulation(scenario, seed=1)

"""Rule R19 on replicas that follow: a node whose disk is behind takes no entries, from a leader nor
from a checkpoint, until it has caught up; the others go on."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

import pytest

from cluster import host
from tests.simulation.cluster import SimCluster
from tests.simulation.damage import replica_of
from tests.simulation.loop import run_simulation
from tests.simulation.replication.writers import (
    Writer,
    agreed,
    check_exactly_once,
    first_group,
    with_partition,
)

ROOM_MIN = 1_000_000
AWAY = 1  # the node that is cut off


async def following(cluster: SimCluster, group_id: int) -> int:
    """A node that follows the group."""
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    leader = cluster.leader(group_id)
    return next(n for n in cluster.nodes if replica_of(cluster.nodes[n], group_id) is not leader)


@pytest.mark.longer
@with_partition
async def test_r19_a_follower_under_pressure_takes_no_entries(cluster, group_id):
    writer = Writer(cluster, group_id, 1)
    await writer.write(5)
    await agreed(cluster, group_id)
    node = cluster.nodes[await following(cluster, group_id)]
    following_group = replica_of(node, group_id).group
    last, term = following_group.last_index, following_group.term
    node.engine.pressure = 1.0
    more = Writer(cluster, group_id, 2)
    await more.write(30)
    await asyncio.sleep(5.0)
    assert following_group.last_index == last
    assert following_group.term == term, "it hears its leader all the same"
    node.engine.pressure = 0.0
    await agreed(cluster, group_id)
    check_exactly_once(cluster, group_id, [writer, more])


def without_room(random: Random) -> SimCluster:
    """A cluster whose nodes follow no further with less than ROOM_MIN."""
    cluster = SimCluster(random)
    host = replace(cluster.options.host, room_bytes_min=ROOM_MIN)
    cluster.options = replace(cluster.options, host=host)
    return cluster


@pytest.mark.longer
def test_r19_a_follower_without_disk_room_lives_on_and_takes_small_entries_only() -> None:
    """A shorter retention must reach it, or its disk could never be freed."""

    async def scenario(random: Random) -> None:
        cluster = without_room(random)
        await cluster.start()
        await cluster.create_topic("default/t", partitions=1)
        group_id = first_group(cluster, "default/t")
        writers = [Writer(cluster, group_id, number) for number in (1, 2, 3)]
        await writers[0].write(5)
        await agreed(cluster, group_id)
        node = cluster.nodes[await following(cluster, group_id)]
        follower = replica_of(node, group_id).group
        node.engine.room_bytes = ROOM_MIN // 2
        await writers[1].write(5)
        await agreed(cluster, group_id)
        last, term = follower.last_index, follower.term
        node.engine.room_bytes = 0
        await writers[2].write(30)
        await cluster.create_topic("default/other", partitions=1)
        other = first_group(cluster, "default/other")
        await cluster.until(lambda: len(cluster.replicas(other)) == 3, "the controller's news")
        await asyncio.sleep(5.0)
        assert (follower.last_index, follower.term) == (last, term)
        node.engine.room_bytes = 2 * ROOM_MIN
        await agreed(cluster, group_id)
        check_exactly_once(cluster, group_id, writers)
        await cluster.close()

    run_simulation(scenario, seed=4)


@pytest.mark.longer
@with_partition(seed=2)
async def test_r19_nothing_commits_while_two_of_three_are_under_pressure(cluster, group_id):
    await Writer(cluster, group_id, 1).write(5)
    for node in cluster.nodes.values():
        node.engine.pressure = 1.0
    writer = Writer(cluster, group_id, 2)
    writing = asyncio.ensure_future(writer.write(3))
    await asyncio.sleep(10.0)
    assert writer.acked == []
    for node in cluster.nodes.values():
        node.engine.pressure = 0.0
    await writing
    await agreed(cluster, group_id)


async def with_node_away(random: Random, **host: int) -> tuple[SimCluster, dict[int, Writer]]:
    """Six groups that were written to while a node was cut off. `host`: options."""
    cluster = SimCluster(random)
    cluster.options = replace(cluster.options, host=replace(cluster.options.host, **host))
    await cluster.start()
    await cluster.create_topic("default/t", partitions=6)
    first = first_group(cluster, "default/t")
    writers = {first + i: Writer(cluster, first + i, 1) for i in range(6)}
    cluster.network.isolate(AWAY, cluster.nodes)
    for writer in writers.values():
        await writer.write(60)
    return cluster, writers


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
def test_r19_many_groups_do_not_flood_a_node_that_was_away(seed: int) -> None:
    """What they have for it together is far more than may be on the way at a time."""

    async def scenario(random: Random) -> None:
        cluster, writers = await with_node_away(random, posted_bytes_max=2_000)
        cluster.network.heal()
        sent_most = 0
        while any(not is_level(cluster, group_id) for group_id in writers):
            hosts = [b.cluster.host for b in cluster.brokers() if b.cluster.node_id != AWAY]
            sent_most = max(sent_most, *(h.transport.unsent_bytes(AWAY) for h in hosts))
            await asyncio.sleep(0.0005)
        assert sent_most < 4 * 2_000, "entries, and what is around them"
        for group_id, writer in writers.items():
            await agreed(cluster, group_id)
            check_exactly_once(cluster, group_id, [writer])
        await cluster.close()

    run_simulation(scenario, seed=seed)


@pytest.mark.longer
def test_r19_what_many_groups_have_for_a_disk_is_written_in_several_batches() -> None:
    """All on the node waits while a batch is written."""

    async def scenario(random: Random) -> None:
        cluster, writers = await with_node_away(random, turn_bytes_max=1)
        engine = cluster.nodes[AWAY].engine
        engine.rows_at_once_most = 0
        cluster.network.heal()
        for group_id, writer in writers.items():
            await agreed(cluster, group_id)
            check_exactly_once(cluster, group_id, [writer])
        assert 60 <= engine.rows_at_once_most < 3 * 60, "of one group, and what another one applied"
        await cluster.close()

    run_simulation(scenario, seed=1)


def is_level(cluster: SimCluster, group_id: int) -> bool:
    replicas = cluster.replicas(group_id)
    return len(replicas) == 3 and len({local.group.applied_index for local in replicas}) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("lacks", ["speed", "room"])
def test_r19_a_catch_up_waits_for_the_disk_of_its_reader(lacks: str) -> None:
    async def scenario(random: Random) -> None:
        cluster = without_room(random)
        await cluster.start()
        await cluster.create_topic("default/t", partitions=1)
        group_id = first_group(cluster, "default/t")
        await Writer(cluster, group_id, 1).write(5)
        node = cluster.nodes[await following(cluster, group_id)]
        await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "its replica")
        await node.stop()  # After a crash, it might have to learn of the topic again.
        await Writer(cluster, group_id, 2).write(250)
        node.start()
        if lacks == "speed":
            node.engine.pressure = 1.0
        else:
            node.engine.room_bytes = 0
        await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "its replica")
        before = replica_of(node, group_id).group.last_index
        await asyncio.sleep(10.0)
        assert replica_of(node, group_id).log.staged_index == 0
        assert replica_of(node, group_id).group.last_index == before
        node.engine.pressure, node.engine.room_bytes = 0.0, 2 * ROOM_MIN
        await agreed(cluster, group_id)
        await cluster.close()

    run_simulation(scenario, seed=3)


def test_postponed_flushes_store_each_record_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster, group_id):
        writers = [Writer(cluster, group_id, number) for number in (1, 2, 3)]
        await asyncio.gather(*(writer.write(10) for writer in writers))
        await agreed(cluster, group_id)
        check_exactly_once(cluster, group_id, writers)

    monkeypatch.setattr(host, "_LONG_TURN_BYTES", 0)
    with_partition.run(scenario)

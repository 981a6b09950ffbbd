"""A bug stops the replica it happens in, alone and for good; its node and its group go on."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.errors import ProposalOutcomeUnknown
from cluster.group import Group
from cluster.host import Host
from node.partition.commands import Append, Appended
from node.server.observability.health import Health
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.store.storage import keys
from tests.simulation.cluster import SimCluster
from tests.simulation.damage import change_checkpoint_version, replica_of
from tests.simulation.harness import simulated
from tests.simulation.loop import run_simulation
from tests.simulation.replication.writers import Writer

pytestmark = pytest.mark.logs_exception("the replica stops|can not be opened")


async def with_two_groups(random: Random) -> tuple[SimCluster, LocalReplica, LocalReplica]:
    """The leading replicas of two partitions that one node leads."""
    cluster = SimCluster(random)
    await cluster.start()
    await cluster.create_topic("default/t", partitions=6)
    topic = cluster.brokers()[0].controller.catalog.topic_by_name("default/t")
    assert topic is not None
    await cluster.until(lambda: all(map(cluster.leader, topic.group_ids)), "leaders")
    for broker in cluster.brokers():
        if len(led := broker.replicas.led()) >= 2:
            return cluster, led[0], led[1]
    raise AssertionError("two of six groups are led by one of three nodes")


def append(local: LocalReplica) -> asyncio.Future[object]:
    return local.group.propose(codec.encode_append(Append(local.store.stamp(), b"a", 1, None)))


async def goes_on(cluster: SimCluster, failed: LocalReplica, other: LocalReplica) -> None:
    """Another replica leads the group, and the node itself leads the other one on."""
    await cluster.until(lambda: failed.group.failure, "a replica that stopped")
    await cluster.until(
        lambda: cluster.leader(failed.group_id) not in (None, failed), "another leader"
    )
    successor = cluster.leader(failed.group_id)
    assert successor is not None
    assert isinstance(await asyncio.wait_for(append(successor), 5.0), Appended)
    assert isinstance(await asyncio.wait_for(append(other), 5.0), Appended)
    assert other.group.is_leader
    await cluster.close()


def forget_leading(group: Group) -> None:
    """A state that must not be: every assertion about a leader fails."""
    group.core.leadership = None


@pytest.mark.longer
def test_a_bug_found_by_the_clock_stops_one_replica() -> None:
    async def scenario(random: Random) -> None:
        cluster, failed, other = await with_two_groups(random)
        forget_leading(failed.group)
        await goes_on(cluster, failed, other)

    run_simulation(scenario, seed=1)


@pytest.mark.longer
def test_a_bug_found_after_a_flush_stops_one_replica() -> None:
    async def scenario(random: Random) -> None:
        cluster, failed, other = await with_two_groups(random)
        node_id = cluster.brokers()[0].cluster.host.peers.node_of(failed.group.replica_id)
        cluster.network.isolate(node_id, cluster.nodes)  # else an answer may come first
        waiting = append(failed)
        await asyncio.sleep(0)
        assert failed.group._unsynced, "the flush is to be under way"
        forget_leading(failed.group)
        await cluster.until(lambda: failed.group.failure, "a replica that stopped")
        cluster.network.heal()
        await goes_on(cluster, failed, other)
        assert waiting.exception() is not None

    run_simulation(scenario, seed=2)


@pytest.mark.longer
@pytest.mark.parametrize("asleep", [False, True])
def test_a_leader_that_stops_before_it_speaks_is_replaced(asleep: bool) -> None:
    """While all replicas have stopped their clocks, only the leader's node is watched: that one
    lives on."""

    async def scenario(random: Random) -> None:
        cluster, failed, other = await with_two_groups(random)
        if asleep:
            await cluster.until(lambda: failed.group.core.quiesced, "a group without clocks")
        failed.group.core.log.last_index += 1  # the next entry leaves a hole
        append(failed).add_done_callback(asyncio.Future.exception)
        await goes_on(cluster, failed, other)

    run_simulation(scenario, seed=3)


def host_of(cluster: SimCluster, local: LocalReplica) -> Host:
    return next(
        broker.cluster.host
        for broker in cluster.brokers()
        if broker.replicas.get(local.group_id) is local
    )


@pytest.mark.longer
def test_a_bug_found_by_a_checkpoint_stops_one_replica() -> None:
    async def scenario(random: Random) -> None:
        cluster, failed, other = await with_two_groups(random)
        failed.store.machine.applied_index += 1
        host_of(cluster, failed).checkpointer.begin(failed.group)
        await goes_on(cluster, failed, other)

    run_simulation(scenario, seed=6)


@pytest.mark.longer
def test_a_bug_found_by_the_look_for_due_checkpoints_stops_one_replica() -> None:
    async def scenario(random: Random) -> None:
        cluster, failed, other = await with_two_groups(random)
        failed.store.machine.first_offset = -1
        checkpointer = host_of(cluster, failed).checkpointer
        checkpointer._options = replace(checkpointer._options, trimmed_bytes_max=0)
        checkpointer.sweep({failed.group_id: failed.group})
        await goes_on(cluster, failed, other)

    run_simulation(scenario, seed=7)


def test_a_replica_that_is_deleted_before_its_checkpoint_begins_leaves_nothing() -> None:
    async def scenario(random: Random) -> None:
        cluster, deleted, _ = await with_two_groups(random)
        host = host_of(cluster, deleted)
        checkpoint = host.checkpointer.begin(deleted.group)
        batch = host.engine.new_batch()
        host.remove_replica(deleted.group_id, batch)
        host.engine.write(batch)
        await checkpoint
        prefix = keys.group_key(deleted.group_id, keys.CHECKPOINT_SEGMENT)
        assert list(host.engine.scan(prefix, keys.prefix_end(prefix))) == []
        await cluster.close()

    run_simulation(scenario, seed=8)


@pytest.mark.longer
def test_a_replica_that_this_code_can_not_open_costs_no_other() -> None:
    async def scenario(random: Random) -> None:
        cluster, failed, other = await with_two_groups(random)
        host = host_of(cluster, failed)
        await host.checkpointer.begin(failed.group)
        await host.engine.sync()
        node = cluster.nodes[host.node_id]
        await node.crash()
        change_checkpoint_version(node, failed.group_id)
        node.start()
        await cluster.until(
            lambda: node.broker is not None and len(node.broker.replicas.all()) == 5,
            "the five others",
        )
        for group_id in (failed.group_id, other.group_id):
            await Writer(cluster, group_id, 1).write(5)
        assert replica_of(node, other.group_id).group.failure is None
        await cluster.close()

    run_simulation(scenario, seed=9)


@pytest.mark.longer
def test_of_a_turn_in_which_a_replica_stops_nothing_of_it_is_written() -> None:
    """What others put into the same batch is."""

    async def scenario(random: Random) -> None:
        cluster, failed, other = await with_two_groups(random)
        good = [append(failed), append(other)]
        bad = failed.group.propose(b"\xff no command")
        await asyncio.wait([*good, bad])
        assert isinstance(good[0].exception(), ProposalOutcomeUnknown)
        assert isinstance(bad.exception(), ProposalOutcomeUnknown)
        assert isinstance(good[1].result(), Appended)

        def stopped() -> list[LocalReplica]:
            return [local for local in cluster.replicas(failed.group_id) if local.group.failure]

        await cluster.until(lambda: len(stopped()) == 2, "a majority that stopped")
        assert [rows(local) for local in stopped()] == [0, 0], "half of a turn"
        assert rows(other) == 1
        await cluster.close()

    run_simulation(scenario, seed=4)


def rows(local: LocalReplica) -> int:
    """Of the record index."""
    prefix = keys.group_key(local.group_id, keys.RECORD)
    return len(list(local.group.engine.scan(prefix, keys.prefix_end(prefix))))


@pytest.mark.longer
@simulated(seed=5)
async def test_a_node_whose_controller_replica_stopped_is_not_ready(cluster):
    """It sees who leads, and none of what is decided."""
    await cluster.until(lambda: cluster.brokers()[0].controller.leader_node, "a leader")
    broker = cluster.nodes[cluster.brokers()[0].controller.leader_node].broker
    assert broker is not None
    health = Health()
    following = asyncio.ensure_future(health.follow(broker.cluster))
    await cluster.until(lambda: health.is_ready, "a node that is ready")
    forget_leading(broker.cluster.host.groups[CONTROLLER_GROUP_ID])
    await cluster.until(
        lambda: broker.controller.leader_node not in (0, broker.me.node_id), "another leader"
    )
    await cluster.until(lambda: not health.is_ready, "a node that says so", within_s=2.0)
    await asyncio.sleep(5.0)
    assert not health.is_ready
    following.cancel()
    await asyncio.wait([following])

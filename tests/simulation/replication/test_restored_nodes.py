"""Nodes return at their own addresses with old copies of their data."""

import asyncio

import pytest

from cluster import runs
from tests.simulation.disk_copies import restore, snapshot_of
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import group_of, store_values

pytestmark = pytest.mark.longer

PERIOD_S = 5


@pytest.fixture(autouse=True)
def short_periods(monkeypatch):
    monkeypatch.setattr(runs, "PERIOD_S", PERIOD_S)


@simulated.extend
async def with_records(cluster):
    await cluster.create_topic("default/t", partitions=1)
    await store_values(cluster, 3)
    yield cluster


def has_leader(cluster):
    return any(broker.controller.leader_node for broker in cluster.brokers())


def is_any_marked(cluster):
    return any(node.broker.cluster.host.salvage_marks.below for node in cluster.nodes.values())


async def all_have(cluster, count):
    def is_whole():
        if not all(
            node.is_up and node.broker.catalog.cluster_id for node in cluster.nodes.values()
        ):
            return False
        if any(group.is_salvaged for one in cluster.brokers() for group in one.cluster.groups()):
            return False
        row = cluster.brokers()[0].catalog.group(group_of(cluster))
        if set(row.observed.voters) != set(row.desired):
            return False
        counts = [one.store.machine.next_offset for one in cluster.replicas(group_of(cluster))]
        return has_leader(cluster) and counts == [count] * 3

    await cluster.until(is_whole, f"{count} records on all nodes", within_s=60)


async def copy_during_a_restart(cluster, node_id):
    node = cluster.nodes[node_id]
    await node.stop()
    snapshot = snapshot_of(node)
    node.start()
    await asyncio.sleep(2)
    return snapshot


async def copy_while_running(cluster, node_id):
    snapshot = snapshot_of(cluster.nodes[node_id])
    await asyncio.sleep(3 * PERIOD_S)
    return snapshot


@pytest.mark.parametrize("lonely_starts", [0, 3])
@pytest.mark.parametrize("copy", [copy_during_a_restart, copy_while_running])
@with_records
async def test_a_restored_node_does_not_help_a_lagging_one_to_lead(cluster, *, copy, lonely_starts):
    first, second, third = cluster.nodes.values()
    snapshot = await copy(cluster, 2)
    await third.stop()
    await store_values(cluster, 10)
    await first.crash()
    await second.crash()
    await restore(second, snapshot)
    for _ in range(lonely_starts):
        second.start()
        await asyncio.sleep(2 * PERIOD_S)
        await second.stop()
    second.start()
    third.start()
    await asyncio.sleep(10)
    assert not has_leader(cluster)
    first.start()
    await all_have(cluster, 13)
    await third.stop()
    await store_values(cluster, 1)


@pytest.mark.exhaustive
@with_records
async def test_a_node_that_is_restored_twice_into_a_running_cluster_catches_up(cluster):
    node = cluster.nodes[2]
    snapshot = await copy_during_a_restart(cluster, 2)
    for count in (8, 13):
        await store_values(cluster, 5)
        await node.stop()
        await restore(node, snapshot)
        node.start()
        await cluster.until(lambda: node.is_up and node.broker.cluster.is_salvaged, "the mark")
        await all_have(cluster, count)


@with_records
async def test_copies_from_a_rolling_restart_continue_with_the_newest(cluster):
    snapshots = {}
    for node_id in cluster.nodes:
        await store_values(cluster, 2)
        await all_have(cluster, 3 + 2 * node_id)
        snapshots[node_id] = await copy_during_a_restart(cluster, node_id)
    await store_values(cluster, 2)
    for node_id, node in cluster.nodes.items():
        await node.crash()
        await restore(node, snapshots[node_id])
    for node in cluster.nodes.values():
        node.start()
    await all_have(cluster, 9)
    await store_values(cluster, 1)


@pytest.mark.exhaustive
@with_records
async def test_copies_of_one_moment_and_ordinary_restarts_mark_nothing(cluster):
    await asyncio.sleep(3 * PERIOD_S)
    snapshots = {node: snapshot_of(node) for node in cluster.nodes.values()}
    for node in cluster.nodes.values():
        await node.crash()
        node.start()
        await asyncio.sleep(PERIOD_S + 1)
    assert not is_any_marked(cluster)
    for node, snapshot in snapshots.items():
        await node.crash()
        await restore(node, snapshot)
    for node in snapshots:
        node.start()
    await all_have(cluster, 3)
    assert not is_any_marked(cluster)

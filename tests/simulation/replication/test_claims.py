"""The first node of a grown cluster, which has no other `peers`, loses its disk."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace

import pytest

from cluster.api import MistakenFounding
from cluster.interfaces import shown
from node.cli.nodes.cluster import problems_of, warnings_of
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin.test_operations import ended
from tests.simulation.admin_harness import ask, create
from tests.simulation.cluster import SimCluster, SimNode
from tests.simulation.harness import simulated


async def grow(cluster: SimCluster, *node_ids: int) -> None:
    """Adds nodes as the manual does, without changing the settings of the running ones."""
    for node_id in node_ids:
        node = cluster.nodes[node_id] = SimNode(cluster, node_id)
        node.initial_peers = {n: other.endpoint for n, other in cluster.nodes.items()}
        node.start()
        await cluster.until(node.starting.done, "a new member")
        request = pb.AddNodeRequest(node_id=node_id, peer_endpoint=node.endpoint)
        operation = (await ask(cluster, 1, methods.ADD_NODE, request)).operation
        assert (await ended(cluster, 1, operation)).state == pb.OPERATION_STATE_SUCCEEDED


async def view(cluster: SimCluster, node_id: int) -> pb.GetClusterResponse:
    return await ask(cluster, node_id, methods.GET_CLUSTER, pb.GetClusterRequest())


async def lose_first_disk(cluster: SimCluster) -> SimNode:
    host = replace(cluster.options.host, dead_after_ms=3_000)
    cluster.options = replace(cluster.options, host=host)
    await grow(cluster, 2, 3)
    groups = cluster.brokers()[1].catalog.groups
    await cluster.until(lambda: all(len(one.observed.voters) == 3 for one in groups()), "voters")
    await cluster.nodes[1].crash(wipe=True)
    return cluster.nodes[1]


async def found_unseen(cluster: SimCluster) -> SimNode:
    first = await lose_first_disk(cluster)
    cluster.network.isolate(1, cluster.nodes)
    first.start()
    await cluster.until(lambda: first.broker.catalog.cluster_id, "a second cluster")
    return first


async def mistake(cluster: SimCluster) -> MistakenFounding:
    """Waits for the error that ends the first node's process, and ends it."""
    await cluster.until(lambda: cluster.failures, "the end of node 1", within_s=5)
    await cluster.nodes[1].crash()
    _, error = cluster.failures[0]
    cluster.failures.clear()
    assert isinstance(error, MistakenFounding)
    assert error.claimed_by == cluster.nodes[2].cluster_id
    return error


@pytest.mark.longer
def test_it_rejoins_and_logs_the_id_that_clients_see(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "cluster")

    async def scenario(cluster: SimCluster) -> None:
        await create(cluster, 1, "t")
        first = await lose_first_disk(cluster)
        first.start()
        await asyncio.sleep(2.0)
        assert not first.cluster_id
        waiting = "an empty node waits to rejoin at node-1:9500, the address of node 1"
        assert any(line.startswith(waiting) for line in problems_of(await view(cluster, 2)))
        await cluster.until(lambda: first.broker.replicas.all(), "its replica")
        assert first.cluster_id == cluster.nodes[2].cluster_id
        await asyncio.sleep(3.0)
        seen = await view(cluster, 1)
        assert problems_of(seen) == []
        (warning,) = warnings_of(seen)
        assert "Set its peers to 1=node-1:9500,2=node-2:9500,3=node-3:9500" in warning
        assert f"belongs to cluster {seen.cluster_id}" in caplog.text
        assert first.cluster_id not in caplog.text

    simulated.run(scenario, nodes=1)


@pytest.mark.longer
@simulated(nodes=1)
async def test_a_claimed_node_founds_nothing_when_the_members_go_down(cluster: SimCluster) -> None:
    first = await lose_first_disk(cluster)
    first.start()
    await asyncio.sleep(0.5)
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    await asyncio.sleep(20.0)
    assert not first.cluster_id
    for node_id in (2, 3):
        cluster.nodes[node_id].start()
    await cluster.until(lambda: first.cluster_id, "its return")
    assert first.cluster_id == cluster.nodes[2].cluster_id


@pytest.mark.longer
@simulated(nodes=1)
async def test_a_second_cluster_that_is_unused_is_abandoned(cluster: SimCluster) -> None:
    await found_unseen(cluster)
    cluster.network.heal()
    assert (await mistake(cluster)).is_unused


@pytest.mark.longer
@simulated(nodes=1)
async def test_a_second_cluster_with_data_serves_only_at_another_address(cluster: SimCluster):
    first = await found_unseen(cluster)
    await create(cluster, 1, "stray")
    cluster.network.heal()
    assert not (await mistake(cluster)).is_unused
    cluster.network.isolate(1, cluster.nodes)
    first.start()
    assert not (await mistake(cluster)).is_unused, "it remembers the claim"
    cluster.network.heal()
    first.endpoint = "elsewhere:9500"
    first.initial_peers = {1: first.endpoint}
    first.start()
    listed = await ask(cluster, 1, methods.LIST_TOPICS, pb.ListTopicsRequest())
    assert [topic.name for topic in listed.topics] == ["default/stray"]


@pytest.mark.longer
@simulated(nodes=1)
async def test_an_unrelated_cluster_at_the_address_keeps_running_and_is_named(cluster: SimCluster):
    first = await lose_first_disk(cluster)
    address, first.endpoint = first.endpoint, "elsewhere:9500"
    first.initial_peers = {1: first.endpoint}
    first.start()
    await cluster.until(lambda: first.broker.catalog.cluster_id, "another cluster")
    await first.stop()
    first.endpoint, first.initial_peers = address, {}
    first.start()
    await asyncio.sleep(3.0)
    named = f"a node of another cluster ({shown(first.cluster_id)}) answers at {address}"
    assert any(line.startswith(named) for line in problems_of(await view(cluster, 2)))
    await first.stop()
    await asyncio.sleep(2.0)
    assert not (await view(cluster, 2)).nodes[0].HasField("foreign_cluster_id")


@simulated(nodes=1)
async def test_a_first_start_takes_less_than_a_second(cluster: SimCluster) -> None:
    await cluster.nodes[1].crash(wipe=True)
    cluster.nodes[1].start()
    await cluster.until(lambda: cluster.nodes[1].cluster_id, "a cluster", within_s=0.7)


@pytest.mark.longer
@simulated(nodes=1)
async def test_a_partition_that_quiesced_before_the_node_was_heard_is_rebuilt(cluster: SimCluster):
    await create(cluster, 1, "t")
    first = await lose_first_disk(cluster)
    first.start()
    catalog = cluster.nodes[2].broker.catalog
    await cluster.until(lambda: catalog.member(1).incarnation == first.incarnation, "its join")
    cluster.network.isolate(1, cluster.nodes)
    await first.crash()
    await asyncio.sleep(2.5)
    cluster.network.heal()
    first.start()
    await asyncio.sleep(10)
    assert problems_of(await view(cluster, 2)) == []

"""Checks that operators see nodes, with workers as a detail."""

from __future__ import annotations

import asyncio

import pytest

from node.cli.nodes.cluster import problems_of
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import connections_pb2
from tests.simulation.admin_harness import ask, create, produce
from tests.simulation.cluster import SimCluster
from tests.simulation.harness import simulated
from tests.simulation.machines import WORKER_ID_STEP as STEP

PARTITIONS = 6
THROUGH = 1 + STEP


async def look(cluster: SimCluster):
    """Returns the cluster, its statistics and the nodes whose connections cannot be listed."""
    seen = await ask(cluster, THROUGH, methods.GET_CLUSTER, pb.GetClusterRequest())
    counted = await ask(cluster, THROUGH, methods.GET_STATISTICS, pb.GetStatisticsRequest())
    request = connections_pb2.ListConnectionsRequest()
    listed = await ask(cluster, THROUGH, methods.LIST_CONNECTIONS, request)
    return seen, counted, [(one.node_id, one.message) for one in listed.unlisted_nodes]


async def check_healthy_views(cluster: SimCluster) -> None:
    seen, counted, unlisted = await look(cluster)
    assert (problems_of(seen), unlisted, seen.answering_node_id) == ([], [], 1)
    assert [(node.node_id, node.replica_count) for node in seen.nodes] == [(1, 6), (2, 6), (3, 6)]
    assert sum(node.leader_count for node in seen.nodes) == PARTITIONS
    workers = [(one.worker, one.member_id, one.replica_count) for one in seen.nodes[1].workers]
    assert workers == [(0, 2, 3), (1, 2 + STEP, 3)]
    assert {one.node_id: one.workers for one in counted.nodes} == {n: [0, 1] for n in (1, 2, 3)}
    assert sum(one.counters["produce_records"] for one in counted.nodes) == PARTITIONS

    described = await ask(cluster, 2, methods.DESCRIBE_TOPIC, pb.DescribeTopicRequest(name="t"))
    metadata = await ask(cluster, 2, methods.GET_METADATA, pb.GetMetadataRequest(topics=["t"]))
    # Simulated workers have ports of their own, as with worker_listen.
    assert [node.node_id for node in metadata.nodes] == [1, 1, 2, 2, 3, 3]
    for partition, row in zip(described.partitions, metadata.topics[0].partitions, strict=True):
        assert [one.node_id for one in partition.replicas] == row.replica_node_ids == [1, 2, 3]
        leader = row.leader
        assert partition.replicas[leader.node_id - 1].worker == leader.worker
        process = cluster.nodes[leader.node_id + leader.worker * STEP]
        assert leader.client_endpoint == process.client_endpoint


@pytest.mark.longer
@simulated(workers=2)
async def test_a_dead_worker_is_named_and_a_dead_node_is_one_problem(cluster: SimCluster):
    await create(cluster, 1, "t", partitions=PARTITIONS)
    for partition in range(PARTITIONS):
        await produce(cluster, "t", partition, b"a")
    await asyncio.sleep(1)
    await check_healthy_views(cluster)

    await cluster.nodes[3].crash()  # Worker 0 has the node's id, but is not the node.
    await asyncio.sleep(5)
    seen, counted, unlisted = await look(cluster)
    down, lacking = problems_of(seen)
    assert down.startswith("worker 0 of node 3 is down: silent for ")
    assert lacking.startswith("3 partitions lack a replica that is in sync, on node 3")
    assert (seen.nodes[2].state, seen.nodes[2].connection_trouble) == (pb.NODE_STATE_ACTIVE, "")
    assert (counted.nodes[2].workers, counted.unreachable_nodes) == ([1], [])
    assert [(node_id, why[:16]) for node_id, why in unlisted] == [(3, "worker 0: silent")]

    await cluster.machines[3].crash()
    await asyncio.sleep(5)
    seen, counted, unlisted = await look(cluster)
    down, lacking = problems_of(seen)
    assert down.startswith("node 3 is down: silent for ")
    assert lacking.startswith("6 partitions lack a replica that is in sync, on node 3")
    assert [one.node_id for one in counted.unreachable_nodes] == [3]
    assert [(node_id, why[:6]) for node_id, why in unlisted] == [(3, "silent")]

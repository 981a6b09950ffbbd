"""Starts redrives of dead letters, and follows them to their end."""

from __future__ import annotations

import asyncio
from typing import Any

from node.partition.machine import PartitionMachine
from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.cluster import SimCluster, SimNode

SUCCEEDED, FAILED = admin.OPERATION_STATE_SUCCEEDED, admin.OPERATION_STATE_FAILED


def machine_of(cluster: SimCluster, group_id: int) -> PartitionMachine:
    """As its leader has it; one without anything while there is none."""
    local = cluster.leader(group_id)
    return PartitionMachine() if local is None else local.store.machine


def dead_group(cluster: SimCluster) -> int:
    topics = [b.controller.catalog.topic_by_name("default/dead") for b in cluster.brokers()]
    return next(topic.group_ids[0] for topic in topics if topic is not None)


async def begin(cluster: SimCluster, **wanted: Any) -> admin.Operation:
    request = admin.RedriveRequest(dead_letter_topic="dead", **wanted)
    return (await ask(cluster, 1, methods.REDRIVE, request)).operation


async def ended(cluster: SimCluster, operation: admin.Operation) -> admin.Operation:
    """Asked through whoever answers."""
    while operation.state == admin.OPERATION_STATE_RUNNING:
        request = admin.GetOperationRequest(
            operation_id=operation.operation_id, known_version=operation.version, wait_ms=1_000
        )
        node_id = next(n for n, node in cluster.nodes.items() if node.is_up)
        try:
            operation = (await ask(cluster, node_id, methods.GET_OPERATION, request)).operation
        except QuorumqError:
            await asyncio.sleep(0.1)
    return operation


async def redrive(cluster: SimCluster, **wanted: Any) -> admin.Operation:
    return await ended(cluster, await begin(cluster, **wanted))


def leading(cluster: SimCluster, group_id: int) -> SimNode:
    """Where the group is led, the controller's too."""
    leaders = [
        node
        for node in cluster.nodes.values()
        if node.broker is not None
        and (node.broker.cluster.leader_of(group_id) or (0, 0))[0] == node.node_id
    ]
    return leaders[-1]

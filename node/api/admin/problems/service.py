"""Adds the problems to the response of GetCluster."""

from __future__ import annotations

from cluster.controller.model import OperationState
from node.api.admin.cluster import AdminCluster
from node.api.admin.problems.cluster import cluster_problems, operation_problems
from node.api.admin.problems.model import concerning
from node.base.rpc.call import Call
from node.store.metadata.public_rows import operation_message
from quorumq.v1 import admin_pb2 as pb


async def judged_cluster(
    nodes: AdminCluster, request: pb.GetClusterRequest, call: Call
) -> pb.GetClusterResponse:
    """The rules see only what the caller may see, so their texts reveal nothing else."""
    cluster = await nodes.get_cluster(request, call)
    cluster.problems.extend(cluster_problems(cluster))
    for node in cluster.nodes:
        own = (one for one in cluster.problems if one.node_id == node.node_id)
        node.problem_kinds.extend(one.kind for one in own)
    now_ms = nodes.cluster.time.now_ms()
    for row in nodes.access.catalog.operations():
        if row.state is not OperationState.SUCCEEDED and call.may_list(row.owner_name or None):
            operation = operation_message(row)
            subject = pb.Problem(operation_id=operation.operation_id, node_id=operation.node_id)
            cluster.problems.extend(concerning(subject, operation_problems(operation, now_ms)))
    return cluster

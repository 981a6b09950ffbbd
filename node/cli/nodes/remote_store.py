"""Describes what the nodes report about the remote store, for `quorumq cluster health`."""

from __future__ import annotations

from node.log.tiering.status import KEEPS_ALL_RECORDS
from quorumq.v1 import admin_pb2 as pb


def problems_of(cluster: pb.GetClusterResponse) -> list[str]:
    problems = _reported(cluster) if _needs_store(cluster) else []
    names = sorted({name for node in cluster.nodes for name in node.damaged_remote_objects})
    if names:
        problems.append(
            "objects in the remote store are missing or damaged, and their records cannot be read:"
            f" {', '.join(names)}. Put them back, or purge the records. The nodes' logs name"
            " their topics and partitions"
        )
    return problems


def warnings_of(cluster: pb.GetClusterResponse) -> list[str]:
    return [] if _needs_store(cluster) else _reported(cluster)


def _needs_store(cluster: pb.GetClusterResponse) -> bool:
    return any(
        node.has_remote_store or node.remote_store_problem not in ("", KEEPS_ALL_RECORDS)
        for node in cluster.nodes
    )


def _reported(cluster: pb.GetClusterResponse) -> list[str]:
    nodes = (node for node in cluster.nodes if node.remote_store_problem)
    return [f"node {node.node_id}: {node.remote_store_problem}" for node in nodes]

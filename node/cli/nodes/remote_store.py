"""Describes what the nodes report about the remote store, and gives its ownership."""

from __future__ import annotations

import click

from node.cli.framework.session import change, confirm, current_output, yes_option
from node.log.tiering.status import KEEPS_ALL_RECORDS
from quorumq.v1 import admin_pb2 as pb


@click.command("own-remote-store")
@yes_option
def own_command(yes: bool) -> None:
    """Make this cluster the owner of its remote store.

    A cluster that runs on copied, restored or salvaged data only reads the store. Use this command
    if it replaces the original for good. It then offloads again, and after remote_grace_ms it
    deletes all objects that it does not need, including those that the original has added.
    """
    question = "Take the remote store? Any other copy of this cluster will lose remote records."
    confirm(yes, "taking the remote store", question)
    changed = change(lambda client: client.admin.own_remote_store())
    row = {"ownership": "taken" if changed else "unchanged"}
    current_output().items([row], (("ownership", "ownership"),))


def problems_of(cluster: pb.GetClusterResponse) -> list[str]:
    problems = _reported(cluster) if _needs_store(cluster) else []
    if reason := max((node.remote_ownership_problem for node in cluster.nodes), default=""):
        problems.append(
            f"the cluster does not own its remote store, because {reason}. It reads the store, but"
            " offloads and deletes nothing. If no other copy of the cluster is needed any more, run"
            " `quorumq cluster own-remote-store`"
        )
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

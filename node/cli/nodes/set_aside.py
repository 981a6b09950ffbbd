"""Describes and deletes the directories in which nodes have set aside damaged data."""

from __future__ import annotations

import sys

import click

from node.cli.framework import failures
from node.cli.framework.output import shown_bytes
from node.cli.framework.session import change, confirm, current_output, run, yes_option
from quorumq.v1 import admin_pb2 as pb

_COLUMNS = (("deleted", "path"), ("size", "size_bytes"))


def describe(cluster: pb.GetClusterResponse, node: pb.NodeInfo, aside: pb.SetAsideDirectory) -> str:
    """Returns one line for `cluster health`."""
    salvage = f" Salvaged with these findings: {'; '.join(aside.findings)}." * bool(aside.findings)
    reason = "" if aside.reason in aside.findings else f" ({aside.reason})"
    advice = f"Delete it with `quorumq cluster delete-set-aside {node.node_id}`"
    if cluster.counts.leaderless_partitions or not cluster.HasField("controller"):
        advice = "Keep it until every partition has a leader"
    return (
        f"node {node.node_id} keeps {shown_bytes(aside.size_bytes)} of damaged data in"
        f" {aside.path}{reason}.{salvage} {advice}"
    )


@click.command("delete-set-aside")
@click.argument("node_id", type=click.IntRange(1, (1 << 31) - 1))
@yes_option
def delete_command(node_id: int, yes: bool) -> None:
    """Delete the damaged data that a node has set aside.

    The deletion is refused while the controller or any partition has no leader, because the data
    could then be the best surviving copy.
    """
    if not yes:
        cluster = run(lambda client: client.admin.get_cluster())
        for node in cluster.nodes:
            for aside in node.set_aside if node.node_id == node_id else ():
                print(f"{aside.path}: {shown_bytes(aside.size_bytes)}", file=sys.stderr)
    confirm(yes, "deleting data", f"Delete the data that node {node_id} has set aside?")
    deleted = change(lambda client: client.admin.delete_set_aside(node_id))
    if not deleted:
        failures.warn(f"node {node_id} has set nothing aside")
    current_output().messages(deleted, _COLUMNS)

"""Implements the commands of `quorumq cluster` that concern storage.

They cover encryption at rest, the remote store of tiered storage, and the directories in which
nodes have set aside damaged data.
"""

from __future__ import annotations

import sys

import click

from node.api.admin.problems.model import WARNING
from node.api.admin.problems.storage import encryption_problems
from node.cli.framework import failures
from node.cli.framework.output import as_dict, shown_bytes, table
from node.cli.framework.session import change, confirm, current_output, run, yes_option
from node.cli.nodes import findings
from quorumq.v1 import admin_pb2 as pb

_DELETED_COLUMNS = (("deleted", "path"), ("size", "size_bytes"))


def encryption_state(node: pb.NodeInfo) -> str:
    if not node.HasField("encryption"):
        return "off" if node.disk_total_bytes else "unknown"
    if node.encryption.is_complete:
        return "encrypted"
    if node.encryption.converted_percent < 100:
        return f"converting ({node.encryption.converted_percent}%)"
    return "clear text set aside" if node.encryption.clear_text_paths else "unknown"


def uses_encryption(cluster: pb.GetClusterResponse) -> bool:
    return any(node.HasField("encryption") for node in cluster.nodes)


@click.command("encryption")
def show_encryption() -> int:
    """Show each node's encryption and keys; exit with code 1 while clear text may remain."""
    cluster = run(lambda client: client.admin.get_cluster())
    output = current_output()
    if output.form == "table":
        rows = [
            [str(node.node_id), encryption_state(node), ", ".join(node.encryption.key_ids) or "-"]
            for node in cluster.nodes
        ]
        table(rows, ("node", "encryption", "keys"))
        for warning in findings.lines(encryption_problems(cluster), WARNING):
            failures.warn(warning)
    else:
        items = [
            {"node_id": node.node_id, "state": encryption_state(node), **as_dict(node.encryption)}
            for node in cluster.nodes
        ]
        output.items(items, ())
    is_complete = all(node.encryption.is_complete for node in cluster.nodes)
    return failures.OK if is_complete else failures.OTHER


@click.command("own-remote-store")
@yes_option
def own_remote_store(yes: bool) -> None:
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


@click.command("delete-set-aside")
@click.argument("node_id", type=click.IntRange(1, (1 << 31) - 1))
@yes_option
def delete_set_aside(node_id: int, yes: bool) -> None:
    """Delete the damaged data that a node has set aside.

    The deletion is refused while the controller or any partition has no leader, because the data
    could then be the best surviving copy.
    """
    if not yes:
        cluster = run(lambda client: client.admin.get_cluster())
        for node in cluster.nodes:
            if node.node_id != node_id:
                continue
            for aside in node.set_aside:
                print(f"{aside.path}: {shown_bytes(aside.size_bytes)}", file=sys.stderr)
    confirm(yes, "deleting data", f"Delete the data that node {node_id} has set aside?")
    deleted = change(lambda client: client.admin.delete_set_aside(node_id))
    if not deleted:
        failures.warn(f"node {node_id} has set nothing aside")
    current_output().messages(deleted, _DELETED_COLUMNS)

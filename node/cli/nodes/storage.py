"""Implements the commands and health findings of `quorumq cluster` that concern storage.

They cover encryption at rest, the remote store of tiered storage, and the directories in which
nodes have set aside damaged data.
"""

from __future__ import annotations

import sys

import click

from node.cli.framework import failures
from node.cli.framework.output import as_dict, shown_bytes, table
from node.cli.framework.session import change, confirm, current_output, run, yes_option
from node.log.tiering.status import KEEPS_ALL_RECORDS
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


def encryption_warnings(cluster: pb.GetClusterResponse) -> list[str]:
    """Returns what the operator has to do about the encryption, one line each."""
    if not uses_encryption(cluster):
        return []
    warnings = []
    for node in cluster.nodes:
        name = f"node {node.node_id}"
        if encryption_state(node) == "off":
            warnings.append(f"{name} does not encrypt its data, although other nodes do")
        warnings += [f"encryption on {name}: {one}" for one in node.encryption.problems]
        warnings += [
            f"{name} keeps clear text in {path}. Delete it with"
            f" `quorumq cluster delete-set-aside {node.node_id}`"
            for path in node.encryption.clear_text_paths
        ]
    return warnings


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
        for warning in encryption_warnings(cluster):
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


def remote_store_problems(cluster: pb.GetClusterResponse) -> list[str]:
    problems = _reported_store_problems(cluster) if _needs_store(cluster) else []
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


def remote_store_warnings(cluster: pb.GetClusterResponse) -> list[str]:
    return [] if _needs_store(cluster) else _reported_store_problems(cluster)


def _needs_store(cluster: pb.GetClusterResponse) -> bool:
    return any(
        node.has_remote_store or node.remote_store_problem not in ("", KEEPS_ALL_RECORDS)
        for node in cluster.nodes
    )


def _reported_store_problems(cluster: pb.GetClusterResponse) -> list[str]:
    nodes = (node for node in cluster.nodes if node.remote_store_problem)
    return [f"node {node.node_id}: {node.remote_store_problem}" for node in nodes]


def describe_set_aside(
    cluster: pb.GetClusterResponse, node: pb.NodeInfo, aside: pb.SetAsideDirectory
) -> str:
    """Returns one line for `cluster health`."""
    findings = "; ".join(aside.findings)
    heading = "Salvaged with these findings" if aside.is_salvaged else "Findings"
    salvage = f" {heading}: {findings}." if aside.findings else ""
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

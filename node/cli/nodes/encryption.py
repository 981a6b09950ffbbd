"""Shows how the nodes encrypt their data at rest."""

from __future__ import annotations

import click

from node.cli.framework import failures
from node.cli.framework.output import as_dict, table
from node.cli.framework.session import current_output, run
from quorumq.v1 import admin_pb2 as pb


def state_of(node: pb.NodeInfo) -> str:
    if not node.HasField("encryption"):
        return "off" if node.disk_total_bytes else "unknown"
    if node.encryption.is_complete:
        return "encrypted"
    if node.encryption.converted_percent < 100:
        return f"converting ({node.encryption.converted_percent}%)"
    return "clear text set aside" if node.encryption.clear_text_paths else "unknown"


def is_used(cluster: pb.GetClusterResponse) -> bool:
    return any(node.HasField("encryption") for node in cluster.nodes)


def warnings_of(cluster: pb.GetClusterResponse) -> list[str]:
    """Returns what the operator has to do about the encryption, one line each."""
    warnings = []
    for node in cluster.nodes if is_used(cluster) else ():
        name = f"node {node.node_id}"
        if state_of(node) == "off":
            warnings.append(f"{name} does not encrypt its data, although other nodes do")
        warnings += [f"encryption on {name}: {one}" for one in node.encryption.problems]
        warnings += [
            f"{name} keeps clear text in {path}. Delete it with"
            f" `quorumq cluster delete-set-aside {node.node_id}`"
            for path in node.encryption.clear_text_paths
        ]
    return warnings


@click.command("encryption")
def command() -> int:
    """Show each node's encryption and keys; exit with code 1 while clear text may remain."""
    cluster = run(lambda client: client.admin.get_cluster())
    output = current_output()
    if output.form == "table":
        rows = [
            [str(node.node_id), state_of(node), ", ".join(node.encryption.key_ids) or "-"]
            for node in cluster.nodes
        ]
        table(rows, ("node", "encryption", "keys"))
        for warning in warnings_of(cluster):
            failures.warn(warning)
    else:
        items = [
            {"node_id": node.node_id, "state": state_of(node), **as_dict(node.encryption)}
            for node in cluster.nodes
        ]
        output.items(items, ())
    is_complete = all(node.encryption.is_complete for node in cluster.nodes)
    return failures.OK if is_complete else failures.OTHER

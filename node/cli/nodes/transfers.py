"""Implements `quorumq cluster throttle`, and shows the progress of transfers.

A transfer is a catch-up, in which a replica copies a partition, or an upload to the remote store.
"""

from __future__ import annotations

import click

from node.base.field_text import UNLIMITED
from node.base.units import shown_duration
from node.cli.framework import option
from node.cli.framework.numbers import ByteRate
from node.cli.framework.output import as_dict, shown_bytes, shown_name, table
from node.cli.framework.quantities import shown_quantity
from node.cli.framework.session import current_output, run
from quorumq import Client
from quorumq.v1 import admin_pb2 as pb

_COLUMNS = ("node", "transfer", "partitions", "done", "total", "rate", "remaining")
_KINDS = {pb.TRANSFER_KIND_CATCH_UP: "catch-up", pb.TRANSFER_KIND_UPLOAD: "upload"}


@click.command("throttle")
@click.argument("rate", type=ByteRate(0), required=False)
@option.flag("--reset", help="Let each node follow its transfer_bytes_per_s setting again.")
def throttle_command(rate: int | None, reset: bool) -> None:
    """Show or change the limit on catch-ups, moves and uploads.

    RATE is the bytes per second of each node, such as 50MB, or 0 for no limit. It also applies to
    the transfers that are running. Without RATE, show the limits and the progress.
    """
    if reset and rate is not None:
        raise click.UsageError("give RATE or --reset, not both")
    changes = reset or rate is not None

    async def work(client: Client) -> pb.GetClusterResponse:
        if changes:
            await client.admin.set_transfer_limit(rate)
        return await client.admin.get_cluster()

    cluster = run(work, changes=changes)
    output = current_output()
    is_set = cluster.HasField("transfer_bytes_per_s")
    if output.form != "table":
        nodes = [{"node_id": node.node_id, **as_dict(node.transfers)} for node in cluster.nodes]
        output.one(
            {"bytes_per_s": cluster.transfer_bytes_per_s if is_set else None, "nodes": nodes}
        )
    elif is_set:
        print(f"limit: {_limit(cluster.transfer_bytes_per_s)}")
    else:
        print(f"limit, by the nodes' settings: {_own_limits(cluster)}")
    if output.form == "table":
        show_transfers(cluster, each=True)


def show_transfers(cluster: pb.GetClusterResponse, *, each: bool = False) -> None:
    """Prints the sums of every node that has transfers. `each` adds the single transfers."""
    rows = []
    for node in cluster.nodes:
        own = node.transfers
        for kind, progress in zip(_KINDS, (own.catch_ups, own.uploads), strict=True):
            if progress.running_partitions or progress.waiting_partitions:
                rows.append([str(node.node_id), _KINDS[kind], *_cells(progress)])
            for transfer in own.running:
                if not each or transfer.kind != kind:
                    continue
                name = "controller"
                if transfer.topic:
                    name = f"{shown_name(transfer.topic)} {transfer.partition}"
                if transfer.is_urgent and own.limit_bytes_per_s:
                    name += " (not limited)"
                _partitions, *figures = _cells(transfer.progress)
                rows.append([str(node.node_id), _KINDS[kind], name, *figures])
    if any(node.transfers.HasField("pending_moves") for node in cluster.nodes):
        rows.append(["all", "catch-up", *_cells(cluster.catch_ups)])
    if rows:
        table(rows, _COLUMNS)


def describe_catch_ups(cluster: pb.GetClusterResponse) -> str:
    """Returns one line on the catch-ups of the whole cluster, or "" if there are none."""
    if not cluster.catch_ups.total_bytes:
        return ""
    partitions, done, total, rate, remaining = _cells(cluster.catch_ups)
    left = f", {remaining} remaining" if cluster.catch_ups.HasField("remaining_ms") else ""
    line = f"copied {done} of {total} at {rate}{left} (partitions: {partitions})"
    for node in cluster.nodes:
        if node.transfers.HasField("awaiting_space"):
            line += f"; node {node.node_id} waits for disk space"
    return line


def _cells(progress: pb.TransferProgress) -> list[str]:
    waiting = f", {progress.waiting_partitions:,} waiting" if progress.waiting_partitions else ""
    return [
        f"{progress.running_partitions:,} running{waiting}",
        shown_bytes(progress.done_bytes),
        shown_bytes(progress.total_bytes),
        f"{shown_bytes(progress.bytes_per_s)}/s",
        shown_duration(progress.remaining_ms) if progress.HasField("remaining_ms") else "-",
    ]


def _own_limits(cluster: pb.GetClusterResponse) -> str:
    nodes = [node for node in cluster.nodes if node.HasField("transfers")]
    limits = {node.node_id: _limit(node.transfers.limit_bytes_per_s) for node in nodes}
    distinct = set(limits.values())
    if len(distinct) == 1:
        return distinct.pop()
    return ", ".join(f"{limit} on node {node_id}" for node_id, limit in limits.items())


def _limit(bytes_per_s: int) -> str:
    return (bytes_per_s and shown_quantity("bytes_per_s", bytes_per_s)) or UNLIMITED

"""Implements `quorumq cluster`."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from typing import Any

import click

from node.api.admin.problems.cluster import is_down
from node.api.admin.problems.model import CRITICAL, NOTICE, WARNING
from node.base.config.values import ValueRefused, parse_endpoint
from node.base.field_text import enum_name
from node.base.units import shown_duration
from node.cli.completion import complete_topic
from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.output import Output, as_dict, shown, shown_bytes, table
from node.cli.framework.session import (
    change,
    confirm,
    current_output,
    current_target,
    options,
    run,
    yes_option,
)
from node.cli.framework.target import ClusterTarget
from node.cli.nodes import disk_space, findings, recovery, shrinking, storage, transfers
from node.cli.nodes.operations import (
    operate,
    operation_row,
    show_operation,
    wait_option,
)
from quorumq import Client, QuorumqError
from quorumq.errors import from_message
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2

_NODE_COLUMNS = (
    "node",
    "state",
    "zone",
    "clients",
    "peers",
    "version",
    "replicas",
    "leaders",
    "disk free",
    "clock skew",
)
_WORKER_COLUMNS = ("node", "worker", "member id", "state", "replicas", "leaders")
_OPERATION_COLUMNS = (
    ("operation", "operation_id"),
    ("kind", "kind"),
    ("state", "state"),
    ("node", "node_id"),
    ("topic", "topic"),
    ("done", "steps_done"),
    ("of", "steps_total"),
    ("progress", "progress"),
)
_OTHERS_TIMEOUT_MS = 3_000


def _parse_endpoint(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Raises click.BadParameter."""
    try:
        return parse_endpoint(value)
    except ValueRefused as error:
        raise click.BadParameter(str(error), ctx, param) from None


_node_id = click.argument("node_id", type=click.IntRange(1, (1 << 31) - 1))
_shrinking_options = options(
    option.flag(
        "--lower-replication",
        help="Lower every replication factor that exceeds the number of remaining nodes, also of"
        " internal topics. Shows the topics and asks first.",
    ),
    option.flag("--dry-run", help="With --lower-replication, only show the topics."),
    yes_option,
)


@click.group(
    "cluster",
    cls=CommandGroup,
    commands=[
        storage.show_encryption,
        storage.own_remote_store,
        storage.delete_set_aside,
        transfers.throttle_command,
    ],
)
def command() -> None:
    """Inspect and administer the cluster."""


# --- viewing --------------------------------------------------------------------------------------


@command.command("status")
@option.flag("--workers", help="Also list the worker processes of each node.")
def status(workers: bool) -> None:
    """Show nodes, replica counts, disk space and transfers, as the controller leader sees them."""
    cluster = run(lambda client: _seen(client, current_target()))
    output = current_output()
    if output.form != "table":
        output.one(as_dict(cluster))
        return
    controller = str(cluster.controller.node_id) if cluster.HasField("controller") else "-"
    output.one(
        {
            "cluster": cluster.cluster_id,
            "controller": f"node {controller}",
            "machine_version": _shown_machine_version(cluster),
            **_shown_counts(cluster.counts),
        }
    )
    protocols = sorted({name for node in cluster.nodes for name in node.protocol_endpoints})
    rows = [
        [*_node_row(node), *(node.protocol_endpoints.get(name, "-") for name in protocols)]
        for node in cluster.nodes
    ]
    columns = [*_NODE_COLUMNS, *protocols]
    if any(node.workers for node in cluster.nodes):
        columns.insert(2, "workers")
        for row, node in zip(rows, cluster.nodes, strict=True):
            row.insert(2, _worker_count(node))
    if storage.uses_encryption(cluster):
        columns.append("encryption")
        for row, node in zip(rows, cluster.nodes, strict=True):
            row.append(storage.encryption_state(node))
    table(rows, columns)
    if workers:
        table([row for node in cluster.nodes for row in _worker_rows(node)], _WORKER_COLUMNS)
    transfers.show_transfers(cluster)


def _shown_machine_version(cluster: pb.GetClusterResponse) -> str:
    """Names the nodes that hold the version back during an upgrade."""
    version = cluster.machine_version
    newest = max((node.machine_version for node in cluster.nodes), default=version)
    older = [f"node {node.node_id}" for node in cluster.nodes if node.machine_version < newest]
    if older and newest > version:
        return f"{version} ({newest} after the upgrade of {', '.join(older)})"
    return str(version)


def _shown_counts(counts: pb.ClusterCounts) -> dict[str, Any]:
    fields = as_dict(counts)
    if internal := fields.pop("internal_partitions", 0):
        fields["partitions"] = f"{counts.partitions - internal:,} (and {internal:,} internal)"
    return fields


@command.command("health")
@option.flag("--strict", help="Also exit with code 1 if there are warnings.")
@option.flag(
    "--production",
    help="Like --strict, and also warn of nodes without a memory limit, and of ports beyond"
    " loopback without TLS or authentication.",
)
def health(strict: bool, production: bool) -> int:
    """Check cluster health; exit with code 1 if unhealthy.

    A cluster is healthy when the controller has a leader, every node is reachable with all of its
    workers, enough disk space and an accurate clock, and every partition has a leader and all
    replicas in sync.

    Warnings name risks that waiting does not resolve, such as topics with too few replicas to
    survive the failure of a node, or a mirror that has stopped. Notices name what else the console
    shows, such as a queue without consumers, and never change the exit code. Both go to standard
    error.
    """

    async def check(client: Client) -> tuple[pb.GetClusterResponse, list[pb.Problem], list[str]]:
        seen = await _seen(client, current_target())
        if not seen.HasField("controller"):
            return seen, [], []
        of_space = await disk_space.space_warnings(client, seen)
        return seen, await findings.of_resources(client), of_space

    cluster, of_resources, of_space = run(check)
    problems = problems_of(cluster)
    seen_by = cluster.controller.node_id or cluster.answering_node_id
    warnings = warnings_of(cluster) + of_space + findings.lines(of_resources, WARNING)
    notices = findings.lines([*cluster.problems, *of_resources], NOTICE)
    if production:
        warnings += production_warnings(cluster)
    fails_on_warnings = (strict or production) and bool(warnings)
    output = current_output()
    if output.form != "table":
        verdict = {"healthy": not problems, "problems": problems, "warnings": warnings}
        output.one({**verdict, "notices": notices, "seen_by": seen_by})
    else:
        if problems:
            print(f"as node {seen_by} sees it:", *problems, sep="\n")
        elif fails_on_warnings:
            flag = "--production" if production else "--strict"
            count = "1 warning" if len(warnings) == 1 else f"{len(warnings):,} warnings"
            print(f"healthy, but {flag} fails because of {count}")
        else:
            print("healthy")
        sys.stdout.flush()
        for warning in warnings:
            failures.warn(warning)
        disk_space.print_advice(cluster)
        for notice in notices:
            print(f"notice: {notice}", file=sys.stderr)
    return failures.OTHER if problems or fails_on_warnings else failures.OK


def production_warnings(cluster: pb.GetClusterResponse) -> list[str]:
    """Names the settings that suit only development, and the nodes whose settings are unknown."""
    warnings = []
    for node in cluster.nodes:
        name = f"node {node.node_id}"
        if not node.HasField("exposure"):
            warnings.append(f"{name} was not checked: it did not answer")
            continue
        warnings += [f"{name}: {shown(problem)}" for problem in node.exposure.problems]
        if not node.memory_limit_bytes:
            warnings.append(f"{name} has no memory limit; set memory_limit")
        elif not node.memory_used_bytes:
            warnings.append(f"{name} cannot measure its memory; memory_limit needs Linux and /proc")
    return warnings


@command.command("operations")
@option.flag("--running", help="Show only running operations.")
def operations(running: bool) -> None:
    """List operations, newest first."""

    found = run(lambda client: client.admin.list_operations(running_only=running))
    current_output().messages(found, _OPERATION_COLUMNS, operation_row)


@command.command("cancel")
@click.argument("operation_id", metavar="OPERATION")
def cancel(operation_id: str) -> None:
    """Cancel a drain, removal or redrive. Completed steps are not undone."""
    operation = run(lambda client: client.admin.cancel_operation(operation_id))
    show_operation(operation)


async def _seen(client: Client, target: ClusterTarget) -> pb.GetClusterResponse:
    """Returns the view of the controller's leader. A node that knows no leader may be cut off, so
    its own view is used only if no other node knows one either."""
    cluster = await client.admin.get_cluster()
    if cluster.HasField("controller"):
        return cluster
    others = [node for node in cluster.nodes if node.node_id != cluster.answering_node_id]
    views = (_seen_through(target, node.client_endpoint) for node in others)
    for seen in await asyncio.gather(*views):
        if seen is not None and seen.HasField("controller"):
            failures.warn(_why_leaderless(cluster.answering_node_id, seen))
            return seen
    return cluster


def _why_leaderless(node_id: int, seen: pb.GetClusterResponse) -> str:
    if all(node.node_id != node_id for node in seen.nodes):
        return f"node {node_id} has been removed from the cluster, and still answers clients"
    return (
        f"node {node_id} sees no leader of the controller, and node {seen.answering_node_id} does:"
        " the first one is cut off from the others. Check its peer_advertise, and the network"
        " between them"
    )


async def _seen_through(target: ClusterTarget, endpoint: str) -> pb.GetClusterResponse | None:
    """Returns the view through one node, or None if it does not answer."""
    if not endpoint:
        return None
    try:
        async with target.connect(endpoint=endpoint, timeout_s=_OTHERS_TIMEOUT_MS / 1000) as client:
            client.admin.timeout_ms = _OTHERS_TIMEOUT_MS
            return await client.admin.get_cluster()
    except QuorumqError, ValueError:
        return None


def problems_of(cluster: pb.GetClusterResponse) -> list[str]:
    """Returns one line for each reason why the cluster is unhealthy."""
    return findings.lines(cluster.problems, CRITICAL)


def warnings_of(cluster: pb.GetClusterResponse) -> list[str]:
    """Returns the risks of a cluster that may be working as configured, one line each."""
    return findings.lines(cluster.problems, WARNING)


def _node_row(node: pb.NodeInfo) -> list[str]:
    room = "-"
    if node.disk_total_bytes:
        share = 100 * node.disk_free_bytes // node.disk_total_bytes
        full = ", FULL" if node.disk_full else ""
        room = f"{shown_bytes(node.disk_free_bytes)} ({share}%{full})"
    return [
        str(node.node_id),
        enum_name(pb.NodeState.DESCRIPTOR, node.state),
        node.zone or "-",
        node.client_endpoint,
        node.peer_endpoint,
        node.version or "-",
        f"{node.replica_count:,}",
        f"{node.leader_count:,}" + (" (leads last)" if node.leads_last else ""),
        room,
        "-" if node.state == pb.NODE_STATE_DEAD else shown_duration(node.clock_skew_ms),
    ]


def _worker_count(node: pb.NodeInfo) -> str:
    total = len(node.workers) or 1
    down = sum(map(is_down, node.workers))
    retiring = sum(worker.is_retiring for worker in node.workers)
    count = f"{total - down} of {total}" if down else str(total)
    return f"{count} ({retiring} retiring)" if retiring else count


def _worker_rows(node: pb.NodeInfo) -> list[list[str]]:
    only = pb.WorkerInfo(
        member_id=node.node_id,
        state=node.state,
        replica_count=node.replica_count,
        leader_count=node.leader_count,
    )
    return [
        [
            str(node.node_id),
            str(worker.worker),
            str(worker.member_id),
            enum_name(pb.NodeState.DESCRIPTOR, worker.state)
            + (", retiring" if worker.is_retiring else ""),
            f"{worker.replica_count:,}",
            f"{worker.leader_count:,}",
        ]
        for worker in node.workers or [only]
    ]


# --- changing -------------------------------------------------------------------------------------


@command.command("add-node")
@_node_id
@click.argument("peer_endpoint", callback=_parse_endpoint)
@wait_option
def add_node(node_id: int, peer_endpoint: str, wait: bool) -> None:
    """Add a running node to the cluster. Other nodes connect to it at PEER_ENDPOINT."""
    operate(lambda client: client.admin.add_node(node_id, peer_endpoint), wait=wait)


@command.command("drain")
@_node_id
@option.flag("--cancel", help="Cancel a drain or pending removal and return the node to service.")
@_shrinking_options
@wait_option
def drain(
    node_id: int, cancel: bool, lower_replication: bool, dry_run: bool, yes: bool, wait: bool
) -> None:
    """Move all replicas and leaders off a node.

    The drain waits while a topic has more replicas than the other nodes can hold. Add a node, or
    use --lower-replication.
    """
    _check_shrinking(lower_replication, dry_run, conflict="--cancel" if cancel else "")
    if cancel:
        show_operation(run(lambda client: client.admin.drain_node(node_id, cancel=True)))
    elif lower_replication:
        _shrink(node_id, dry_run=dry_run, yes=yes, wait=wait)
    else:
        operate(lambda client: client.admin.drain_node(node_id), wait=wait)


def _check_shrinking(lower_replication: bool, dry_run: bool, *, conflict: str) -> None:
    """Raises click.UsageError. `conflict` is a given option that excludes shrinking."""
    if dry_run and not lower_replication:
        raise click.UsageError("--dry-run needs --lower-replication")
    if lower_replication and conflict:
        raise click.UsageError(f"--lower-replication cannot be combined with {conflict}")


def _shrink(node_id: int, *, dry_run: bool, yes: bool, wait: bool) -> None:
    plan = shrinking.preview(node_id, dry_run=dry_run, yes=yes)
    if not dry_run:
        operate(lambda client: shrinking.start_shrinking(client, plan), wait=wait)


@command.command("remove-node")
@_node_id
@option.flag(
    "--force", help="If the removal is unsafe, show what would be lost and ask for confirmation."
)
@_shrinking_options
@wait_option
def remove_node(
    node_id: int, force: bool, lower_replication: bool, dry_run: bool, yes: bool, wait: bool
) -> None:
    """Remove a drained or dead node from the cluster.

    A node is dead after dead_after_ms without contact (30 s by default). The removal is rejected if
    a partition would lose its majority. A removed node cannot rejoin, and data stored only on that
    node is permanently lost.

    With --lower-replication, the node is drained first. This shrinks a cluster in one command.
    """
    _check_shrinking(lower_replication, dry_run, conflict="--force" if force else "")
    if lower_replication and dry_run:
        _shrink(node_id, dry_run=True, yes=yes, wait=True)
        return
    if lower_replication:
        with contextlib.redirect_stdout(sys.stderr):  # The command's result is the removal.
            _shrink(node_id, dry_run=False, yes=yes, wait=True)

    async def remove(client: Client) -> pb.Operation | str:
        """The operation, or why it is refused."""
        try:
            return await client.admin.remove_node(node_id)
        except QuorumqError as error:
            if not force or error.reason != "OPERATION_CONFLICT":
                raise
            return error.message

    begun = change(remove)
    if isinstance(begun, str):
        print(begun, file=sys.stderr)
        confirm(yes, "forcing a removal", f"Remove node {node_id} all the same?")

    async def start(client: Client) -> pb.Operation:
        if isinstance(begun, pb.Operation):
            return begun
        return await client.admin.remove_node(node_id, force=True)

    operate(start, wait=wait)


@command.command("move-replica")
@click.argument("topic", shell_complete=complete_topic)
@click.argument("partition", type=click.IntRange(0))
@click.option("--from", "from_node_id", type=int, required=True, help="Source node id.")
@click.option("--to", "to_node_id", type=int, required=True, help="Destination node id.")
@wait_option
def move_replica(topic: str, partition: int, wait: bool, **nodes: int) -> None:
    """Move a replica of PARTITION of TOPIC to another node."""
    operate(lambda client: client.admin.move_replica(topic, partition, **nodes), wait=wait)


@command.command("recover")
@click.argument("topic", shell_complete=complete_topic, required=False)
@click.argument("partition", type=click.IntRange(0), required=False)
@option.flag(
    "--all",
    "everything",
    help="Recover the controller, remove the lost nodes and recover every topic.",
)
@option.flag("--dry-run", help="With --all, only show what would be done.")
@option.flag("--controller", help="Recover the controller. Do this before recovering partitions.")
@option.repeated(
    "--lost",
    "lost_nodes",
    type=int,
    help="With --all or --controller, the id of a permanently lost node. Can be repeated.",
)
@yes_option
def recover(
    topic: str | None,
    partition: int | None,
    everything: bool,
    dry_run: bool,
    controller: bool,
    lost_nodes: tuple[int, ...],
    yes: bool,
) -> None:
    """Recover from the permanent loss of a majority.

    With --all, show a preview and then recover the whole cluster. Otherwise recover the controller,
    one PARTITION, or all leaderless partitions of TOPIC; remove the lost nodes with remove-node
    --force before recovering a topic.

    --all also applies when the disks of a majority were damaged, as by a power failure. Each group
    then continues with the best copy that its nodes have salvaged.

    Records stored only on the lost nodes are discarded, even if they were acknowledged. Restart
    those nodes instead if possible. After a recovery, never start them with their old data.
    """
    if [everything, controller, topic is not None].count(True) != 1:
        raise click.UsageError("give --all, TOPIC, or --controller")
    if everything:
        _recover_all(lost_nodes, dry_run=dry_run, yes=yes)
        return
    if dry_run:
        raise click.UsageError("--dry-run needs --all")
    if topic is None:
        doing = "recovering the controller"
        question = "Give up what only lost nodes knew of topics, members and settings?"
    else:
        doing = "recovering partitions"
        question = f"Give up what only lost nodes had of {topic}, acknowledged or not?"
    confirm(yes, doing, question)

    async def work(client: Client) -> list[dict[str, Any]]:
        partitions = [partition or 0]
        if topic is not None and partition is None:
            (info,) = (await client.admin.metadata(topic)).topics
            if info.HasField("error"):
                raise from_message(info.error)
            partitions = [row.partition for row in info.partitions if not row.HasField("leader")]
        rows = []
        for number in partitions:
            leader = await client.admin.recover_partition(
                topic or "", number, lost_node_ids=lost_nodes
            )
            rows.append({"partition": number, "leader": leader.node_id})
        return rows

    rows = change(work)
    if not rows:
        failures.warn(f"nothing to recover: all partitions of {topic} have a leader")
    output = current_output()
    if topic is None:
        output.items([{"leader": row["leader"]} for row in rows], (("leader", "leader"),))
    else:
        output.items(rows, (("partition", "partition"), ("leader", "leader")))


def _recover_all(lost_nodes: tuple[int, ...], *, dry_run: bool, yes: bool) -> None:
    target = current_target()
    output = current_output()

    async def preview(client: Client) -> recovery.RecoveryPlan:
        cluster = await _seen(client, target)
        lost = lost_nodes or (recovery.silent_nodes(cluster) if dry_run else ())
        plan = await recovery.plan_recovery(client, cluster, lost)
        # A node that is only cut off from its peers could continue as a second cluster.
        nodes = [node for node in cluster.nodes if node.node_id in plan.lost]
        views = await asyncio.gather(*(_seen_through(target, n.client_endpoint) for n in nodes))
        for view in filter(None, views):
            if view.cluster_id == cluster.cluster_id and view.answering_node_id in plan.lost:
                raise failures.CommandFailed(
                    "OPERATION_CONFLICT",
                    f"node {view.answering_node_id} still answers clients: repair the network"
                    " between the nodes, or stop it for good",
                )
        return plan

    plan = run(preview)
    if dry_run or plan.is_empty:
        recovery.show_plan(output, plan, is_done=False)
        return
    if not yes:
        with contextlib.redirect_stdout(sys.stderr):
            recovery.show_plan(Output("table"), plan, is_done=False)
        confirm(yes, "recovering the cluster", "Give up what the surviving copies lack?")
        # A node may have come back while the question was open.
        if run(preview).lost != plan.lost:
            raise failures.CommandFailed("OPERATION_CONFLICT", "the nodes have changed: try again")
    change(lambda client: recovery.carry_out(client, plan))
    recovery.show_plan(output, plan, is_done=True)
    recovery.check_outcome(plan)


@command.command("transfer-leader")
@click.argument("topic", shell_complete=complete_topic, required=False)
@click.argument("partition", type=click.IntRange(0), required=False)
@option.flag("--controller", help="Transfer leadership of the controller.")
@click.option(
    "--to",
    "to_node",
    type=int,
    help="Node id of the new leader. Default: the most up-to-date replica.",
)
def transfer_leader(
    topic: str | None,
    partition: int | None,
    controller: bool,
    to_node: int | None,
) -> None:
    """Transfer leadership of a partition or the controller."""
    if controller == (topic is not None) or (topic is None) != (partition is None):
        raise click.UsageError("give TOPIC and PARTITION, or --controller")

    async def work(client: Client) -> errors_pb2.Leader:
        return await client.admin.transfer_leader(topic or "", partition or 0, to_node_id=to_node)

    current_output().one(as_dict(change(work)))

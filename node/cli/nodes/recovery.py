"""Plans and carries out `quorumq cluster recover --all`.

It recovers the controller, removes the lost nodes, and then recovers each partition that has lost
its majority. A *salvaged* node runs on what it could read from a damaged disk. A *member* is a
node or one of its worker processes. An *incarnation* tells a node from a replacement with its id.

Each step is an ordinary request that the cluster checks by itself, and is skipped if it has been
done. An interrupted recovery therefore continues when the command is repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field

from node.base.background.timing import every
from node.base.work.steps import slices
from node.cli.framework.failures import OTHER, CommandFailed
from node.cli.framework.output import Output
from node.store.metadata.topics.model import INTERNAL_TOPICS
from quorumq import Client, QuorumqError
from quorumq.v1 import admin_pb2 as pb

# The outcomes of a LostPartition.
RECOVER = "recover"
GONE = "no replica left"
RECOVERED = "recovered"
FAILED = "failed"

_COLUMNS = (
    ("topic", "topic"),
    ("partition", "partition"),
    ("lost replicas", "lost_node_ids"),
    ("surviving replicas", "surviving_node_ids"),
    ("outcome", "outcome"),
)
_TOPICS_PER_REQUEST = 1_000
_AT_ONCE = 16
_NO_REPLICA = "no replica of it is left"  # This begins a refusal of cluster/recovery.py.
_ATTEMPTS = 10
_PAUSE_S = 0.5
_RESUMED_WITHIN_S = 120.0
_POLL_S = 0.2


@dataclass(slots=True)
class LostPartition:
    """A partition whose majority was on lost nodes. `error` says why its recovery failed."""

    topic: str
    partition: int
    lost_node_ids: list[int]
    surviving_node_ids: list[int]
    outcome: str
    error: str = ""


@dataclass(slots=True)
class RecoveryPlan:
    """What a recovery changes. `lost` maps the ids of the members to remove to incarnations.

    It may include single workers of surviving nodes, whose incarnations are unknown.
    """

    lost: dict[int, str]
    recovers_controller: bool
    partitions: list[LostPartition] = field(default_factory=list)
    unaffected_partitions: int = 0
    worker_names: dict[int, str] = field(default_factory=dict)
    salvaged: dict[int, list[str]] = field(default_factory=dict)  # the findings, by node id

    @property
    def is_empty(self) -> bool:
        return not (self.lost or self.recovers_controller or self.partitions)

    def name_of(self, member_id: int) -> str:
        return self.worker_names.get(member_id, f"node {member_id}")

    def count(self, outcome: str) -> int:
        return sum(partition.outcome == outcome for partition in self.partitions)


def silent_nodes(cluster: pb.GetClusterResponse) -> list[int]:
    """Returns the ids of the nodes that do not answer, and of such workers of the other nodes."""
    silent = []
    for node in cluster.nodes:
        if _is_silent(node):
            silent.append(node.node_id)
        else:
            # Worker 0 has the node's id, and cannot be lost without the node.
            silent += [one.member_id for one in node.workers if one.worker and _is_silent(one)]
    return silent


def _is_silent(member: pb.NodeInfo | pb.WorkerInfo) -> bool:
    """Includes drained members that have been stopped."""
    is_stopped = member.state == pb.NODE_STATE_DRAINED and bool(member.connection_trouble)
    return member.state == pb.NODE_STATE_DEAD or is_stopped


def _lost_workers(node: pb.NodeInfo, lost_nodes: Collection[int]) -> dict[int, str]:
    """Returns the names of a surviving node's lost workers by id. Raises CommandFailed."""
    names = {}
    for worker in node.workers:
        name = f"worker {worker.worker} of node {node.node_id}"
        is_named = worker.member_id in lost_nodes
        if is_named and not _is_silent(worker):
            raise CommandFailed("OPERATION_CONFLICT", f"{name} is running, not lost")
        if _is_silent(worker) and not is_named:
            advice = f", or add --lost {worker.member_id} if its directory is lost"
            raise CommandFailed(
                "OPERATION_CONFLICT",
                f"{name} does not answer and may have more records: wait until the node has"
                f" restarted it{advice if worker.worker else ''}",
            )
        if is_named:
            names[worker.member_id] = name
    return names


async def plan_recovery(
    client: Client, cluster: pb.GetClusterResponse, lost_nodes: Collection[int]
) -> RecoveryPlan:
    """Changes nothing. Raises CommandFailed unless exactly the silent members are named as lost.

    A name that is no member is accepted, because an earlier attempt may have removed it.
    """
    silent = silent_nodes(cluster)
    for node in cluster.nodes:
        if node.node_id in lost_nodes and node.node_id not in silent:
            raise CommandFailed("OPERATION_CONFLICT", f"node {node.node_id} is running, not lost")
        if node.node_id in silent and node.node_id not in lost_nodes:
            raise CommandFailed(
                "OPERATION_CONFLICT",
                f"node {node.node_id} does not answer and may have more records: start it, or add"
                f" --lost {node.node_id} if it never comes back",
            )
    plan = RecoveryPlan(
        lost={node.node_id: node.incarnation for node in cluster.nodes if node.node_id in silent},
        recovers_controller=not cluster.HasField("controller"),
        salvaged={n.node_id: _findings(n) for n in cluster.nodes if n.salvaged_replicas},
    )
    for node in cluster.nodes:
        if node.node_id not in silent:
            plan.worker_names |= _lost_workers(node, lost_nodes)
    plan.lost |= dict.fromkeys(plan.worker_names, "")
    await _find_lost_partitions(client, cluster, plan)
    return plan


def _findings(node: pb.NodeInfo) -> list[str]:
    """Returns the damage that the latest salvage of each of the node's workers has found."""
    latest = {one.member_id: one for one in node.set_aside if one.is_salvaged}
    return [finding for one in latest.values() for finding in one.findings or [one.reason]]


async def _find_lost_partitions(
    client: Client, cluster: pb.GetClusterResponse, plan: RecoveryPlan
) -> None:
    """Sets the plan's partitions that need recovery, and the number of the others."""
    survivors = {node.node_id for node in cluster.nodes} - plan.lost.keys()
    # Shared topics are recovered with their groups. The metadata of an internal topic that does
    # not exist yet has an error and no partitions.
    topics = await client.admin.list_topics(placement=pb.PLACEMENT_DEDICATED)
    names = [*(topic.name for topic in topics), *INTERNAL_TOPICS]
    affected = list[LostPartition]()
    unaffected = 0
    for part in slices(names, _TOPICS_PER_REQUEST):
        for topic in (await client.admin.metadata(*part)).topics:
            for row in topic.partitions:
                surviving = [n for n in row.replica_node_ids if n in survivors]
                lost = [n for n in row.replica_node_ids if n not in survivors]
                # Since the replicas include those that do not vote, a partition without a leader is
                # tried even if most survive. And a leader may not have noticed the loss yet.
                has_leader = row.leader.node_id in survivors
                if has_leader and not _lacks_majority(plan, surviving, lost):
                    unaffected += 1
                else:
                    outcome = RECOVER if surviving else GONE
                    affected.append(
                        LostPartition(topic.name, row.partition, lost, surviving, outcome)
                    )
    plan.partitions = affected
    plan.unaffected_partitions = unaffected


def _lacks_majority(plan: RecoveryPlan, surviving: list[int], lost: list[int]) -> bool:
    """Returns whether lost or salvaged nodes leave a partition without an intact majority."""
    is_outnumbered = len(surviving) <= len(lost) and any(n in plan.lost for n in lost)
    intact = [n for n in surviving if n not in plan.salvaged]
    needs_salvaged = intact != surviving and 2 * len(intact) <= len(surviving) + len(lost)
    return is_outnumbered or needs_salvaged


async def carry_out(client: Client, plan: RecoveryPlan) -> None:
    """Recovers the cluster, and replaces the plan's partitions with the outcomes."""
    if plan.recovers_controller:
        await _recover_controller(client, plan)
    if plan.salvaged:
        await _await_catalogs(client, plan.lost)
    await _remove_lost_members(client, plan)
    # The recovered controller may know topics that the node behind the preview did not.
    await _find_lost_partitions(client, await client.admin.get_cluster(), plan)
    slots = asyncio.Semaphore(_AT_ONCE)
    wanted = [partition for partition in plan.partitions if partition.outcome == RECOVER]
    await asyncio.gather(*(_recover(client, partition, slots) for partition in wanted))
    # A partition that is still marked RECOVER has a leader after all.
    plan.unaffected_partitions += plan.count(RECOVER)
    plan.partitions = [partition for partition in plan.partitions if partition.outcome != RECOVER]


async def _remove_lost_members(client: Client, plan: RecoveryPlan) -> None:
    for node_id, incarnation in plan.lost.items():
        cluster = await client.admin.get_cluster()
        # A node with an empty disk may have taken its place meanwhile.
        if node_id in plan.worker_names:
            is_lost = node_id in silent_nodes(cluster)
        else:
            is_lost = any(
                (n.node_id, n.incarnation) == (node_id, incarnation) for n in cluster.nodes
            )
        if is_lost:
            await client.admin.remove_node(node_id, force=True)
            _report(f"removed {plan.name_of(node_id)}")


async def _recover_controller(client: Client, plan: RecoveryPlan) -> None:
    try:
        await client.admin.recover_partition("", lost_node_ids=list(plan.lost))
    except QuorumqError as error:
        # A node with a salvaged catalog restarts as soon as another node leads the controller.
        if not plan.salvaged or error.outcome_known:
            raise
    else:
        _report("recovered the controller")


async def _await_catalogs(client: Client, lost: Collection[int]) -> None:
    """Waits until the nodes that had a salvaged catalog have the controller's instead."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_RESUMED_WITHIN_S):
            async for _ in every(_POLL_S, at_once=True):
                with contextlib.suppress(QuorumqError):
                    cluster = await client.admin.get_cluster()
                    nodes = [
                        node
                        for node in cluster.nodes
                        if {node.node_id, *(w.member_id for w in node.workers)}.isdisjoint(lost)
                    ]
                    if cluster.HasField("controller") and all(n.has_current_catalog for n in nodes):
                        return
    raise CommandFailed("INCOMPLETE", "not all nodes follow the controller yet: try again")


async def _recover(client: Client, lost: LostPartition, slots: asyncio.Semaphore) -> None:
    """Sets the outcome, which stays RECOVER if the partition turns out to have a leader."""
    for _ in range(_ATTEMPTS):
        try:
            async with slots:
                await client.admin.recover_partition(lost.topic, lost.partition)
        except QuorumqError as error:
            lost.error = error.message
            if error.message.startswith(_NO_REPLICA):  # It was on a lost worker of a survivor.
                lost.outcome = GONE
                lost.error = ""
                return
            if error.reason != "OPERATION_CONFLICT":
                break
        else:
            lost.outcome = RECOVERED
            lost.error = ""
            return
        # A leader takes a moment to notice that its majority is gone, and a majority to elect one.
        await asyncio.sleep(_PAUSE_S)
    async with slots:
        (topic,) = (await client.admin.metadata(lost.topic)).topics
    if not any(r.partition == lost.partition and r.HasField("leader") for r in topic.partitions):
        lost.outcome = FAILED


def _report(text: str) -> None:
    print(text, file=sys.stderr)


def show_plan(output: Output, plan: RecoveryPlan, *, is_done: bool) -> None:
    """Prints the preview or the result."""
    rows = [asdict(one) | {"error": one.error or None} for one in plan.partitions]
    if output.form != "table":
        output.one(
            {
                "done": is_done,
                "lost_node_ids": list(plan.lost),
                "recovers_controller": plan.recovers_controller,
                "salvaged": [{"node_id": n, "findings": f} for n, f in plan.salvaged.items()],
                "partitions": rows,
                "unaffected_partitions": plan.unaffected_partitions,
            }
        )
        return
    if rows:
        output.items(rows, (*_COLUMNS, ("error", "error")) if plan.count(FAILED) else _COLUMNS)
    print("\n".join(_result(plan) if is_done else _preview(plan)))


def _preview(plan: RecoveryPlan) -> Sequence[str]:
    if plan.is_empty:
        return ["Nothing to recover: all nodes answer and all partitions have a leader."]
    lines = [*_losses(plan), "The recovery will:"]
    if plan.recovers_controller:
        lines.append("- recover the controller, which may forget the latest topics and settings")
    if plan.lost:
        lines.append(f"- permanently remove {', '.join(map(plan.name_of, plan.lost))}")
    if count := plan.count(RECOVER):
        lines.append(f"- recover {count:,} partitions, which may lose acknowledged records")
    if count := plan.count(GONE):
        lines.append(f"- give up all records of {count:,} partitions that have no replica left")
    return [*lines, f"{plan.unaffected_partitions:,} other partitions keep their majority."]


def _losses(plan: RecoveryPlan) -> list[str]:
    lines = []
    for node_id, findings in plan.salvaged.items():
        lines.append(f"Node {node_id} has salvaged its data from a damaged disk:")
        lines += [f"- {finding}" for finding in findings]
    if lines:
        lines.append("Each group keeps its most complete copy. What that copy lacks is lost.")
    return lines


def _result(plan: RecoveryPlan) -> Sequence[str]:
    advice = "The other replicas are being restored."
    if plan.lost:
        advice = (
            "Never start the lost nodes with their old data. Start empty nodes in their place, and"
            " the replicas are restored."
        )
    return [*_losses(plan), f"Recovered {plan.count(RECOVERED):,} partitions. {advice}"]


def check_outcome(plan: RecoveryPlan) -> None:
    """Raises CommandFailed if a partition is still unavailable after `carry_out`."""
    problems = []
    if count := plan.count(FAILED):
        problems.append(f"{count:,} partitions could not be recovered")
    if count := plan.count(GONE):
        problems.append(
            f"{count:,} partitions have no replica left: delete their topics, and create them again"
            " or restore them from a backup"
        )
    if problems:
        raise CommandFailed("INCOMPLETE", "; ".join(problems), exit_code=OTHER)

"""Finds the problems of the controller, the nodes, the replicas and the operations."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from datetime import timedelta

from cluster.controller.model import WAITS
from cluster.withdrawal import DISK_HANGS, FLUSH_OVERDUE
from node.api.admin.problems import storage
from node.api.admin.problems.model import CRITICAL, NOTICE, WARNING, concerning, problem
from node.base.units import shown_bytes, shown_duration
from node.store.metadata.topics.model import SHARED_TOPIC
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.errors_pb2 import REASON_RECORD_NOT_FOUND

_CLOCK_SKEW_MS_MAX = 500
_FAILURE_SHOWN_MS = 3_600_000
_HANGING_ADVICE = "Its disk hangs. Repair or replace the disk"
_LEAVING = pb.NODE_STATE_DRAINING, pb.NODE_STATE_DRAINED
_EMPTYING = {pb.OPERATION_KIND_DRAIN_NODE: "drain", pb.OPERATION_KIND_REMOVE_NODE: "removal"}


def cluster_problems(cluster: pb.GetClusterResponse) -> list[pb.Problem]:
    """Returns all problems that follow from the other fields of the response."""
    found = [*_controller_problems(cluster), *_clock_jump(cluster), *_fragile_topics(cluster)]
    for node in cluster.nodes:
        subject = pb.Problem(node_id=node.node_id)
        found += concerning(subject, _contact_problems(node))
        found += concerning(subject, _node_problems(cluster, node))
        found += concerning(subject, storage.disk_problems(node))
        found += concerning(subject, storage.damage_problems(cluster, node))
    found += replica_problems(cluster.counts, cluster.nodes)
    found += storage.remote_store_problems(cluster)
    found += storage.encryption_problems(cluster)
    return found


def is_down(worker: pb.WorkerInfo) -> bool:
    return worker.state == pb.NODE_STATE_DEAD or bool(worker.connection_trouble)


def _controller_problems(cluster: pb.GetClusterResponse) -> Iterator[pb.Problem]:
    if cluster.HasField("controller"):
        return
    advice = (
        f"Most nodes are down, or node {cluster.answering_node_id} is cut off from them. Start the"
        " missing nodes. If they are lost for good, see `quorumq cluster recover --all --dry-run`"
    )
    yield problem("no_controller", CRITICAL, "the controller has no leader", advice)


def _clock_jump(cluster: pb.GetClusterResponse) -> Iterator[pb.Problem]:
    if not cluster.clock_jump_ms:
        return
    seconds = cluster.clock_jump_ms / 1000
    span = timedelta(seconds=round(abs(seconds)))
    may_be_downtime = cluster.clock_jump_may_be_downtime
    if seconds < 0:
        summary = f"the clocks jumped back by {span}"
        advice = "The cluster follows unless they are corrected"
    else:
        cause = ", or the cluster was down that long" if may_be_downtime else ""
        summary = f"the clocks jumped forward by {span}{cause}"
        advice = (
            "Correct them if they are wrong: after clock_jump_grace_ms, retention and expiry delete"
            " data by the new time"
        )
    severity = WARNING if may_be_downtime else CRITICAL
    yield problem("clocks_jumped", severity, summary, advice, value=abs(seconds))


def _fragile_topics(cluster: pb.GetClusterResponse) -> Iterator[pb.Problem]:
    if not (count := cluster.fragile_topic_count):
        return
    names = [
        shlex.quote(name) + (" (all shared queues and streams)" if name == SHARED_TOPIC else "")
        for name in cluster.fragile_topics
    ]
    if names and count > len(names):
        names.append(f"and {count - len(names):,} more")
    subject = "1 topic has" if count == 1 else f"{count:,} topics have"
    listed = f": {', '.join(names)}" if names else ""
    summary = f"{subject} fewer than 3 replicas and cannot survive the failure of a node{listed}"
    advice = "Add a third node"
    if sum(node.state not in _LEAVING for node in cluster.nodes) > 2:
        advice = "Run `quorumq topic alter TOPIC --replication-factor 3`"
    yield problem("fragile_topics", WARNING, summary, advice, value=count)


def replica_problems(
    counts: pb.ClusterCounts | pb.StatisticsTotals, nodes: Iterable[pb.NodeInfo] = ()
) -> Iterator[pb.Problem]:
    """Takes the counts of the cluster or, if the caller may not see it, of its topics."""
    if count := counts.leaderless_partitions:
        subject = "1 partition has" if count == 1 else f"{count:,} partitions have"
        advice = "Start the missing nodes"
        yield problem("no_leader", CRITICAL, f"{subject} no leader", advice, value=count)
    if count := counts.under_replicated_partitions:
        missing = sorted({n for node in nodes for n in node.out_of_sync_node_ids})
        where = f", on {', '.join(f'node {n}' for n in missing)}" if missing else ""
        subject = "1 partition lacks" if count == 1 else f"{count:,} partitions lack"
        summary = f"{subject} a replica that is in sync{where}"
        advice = "Do not stop another node meanwhile"
        if isinstance(counts, pb.ClusterCounts) and counts.internal_partitions:
            advice = f"The count includes internal partitions. {advice}"
        yield problem("under_replicated", CRITICAL, summary, advice, value=count)


def _contact_problems(node: pb.NodeInfo) -> Iterator[pb.Problem]:
    """Yields why the other nodes cannot work with a node, or with some of its workers."""
    name = f"node {node.node_id}"
    occupants = list(_occupant(node))
    if node.state == pb.NODE_STATE_DEAD:
        summary = f"{name} is down: silent for {node.silent_ms // 1000} s"
        advice = "Start it again. If its disk is lost and most nodes are running, remove it"
        if DISK_HANGS in node.connection_trouble:
            advice = _HANGING_ADVICE
        yield problem("node_down", CRITICAL, summary, advice)
    elif not node.connection_trouble:
        yield from (_worker_problem(node, one) for one in node.workers if is_down(one))
    elif not occupants:
        summary = (
            f"{name} gets nothing: it cannot be reached at {node.peer_endpoint}"
            f" ({node.connection_trouble})"
        )
        yield problem("node_unreachable", CRITICAL, summary, "Check its peer_advertise")
    yield from occupants


def _worker_problem(node: pb.NodeInfo, worker: pb.WorkerInfo) -> pb.Problem:
    why = worker.connection_trouble
    if worker.state == pb.NODE_STATE_DEAD:
        why = f"silent for {worker.silent_ms // 1000} s"
    summary = f"worker {worker.worker} of node {node.node_id} is down: {why}"
    advice = "The node restarts it, and its log has the cause"
    if DISK_HANGS in worker.connection_trouble:
        advice = _HANGING_ADVICE
    return problem("worker_down", CRITICAL, summary, advice)


def _occupant(node: pb.NodeInfo) -> Iterator[pb.Problem]:
    """Describes the node that answers in place of a member, if there is one."""
    where = f"{node.peer_endpoint}, the address of node {node.node_id}"
    if node.HasField("foreign_cluster_id"):
        which = f" ({node.foreign_cluster_id})" if node.foreign_cluster_id else ""
        summary = f"a node of another cluster{which} answers at {where}"
        advice = (
            "Records sent there do not reach this cluster: stop it, and start it with its own or an"
            " empty data directory"
        )
        yield problem("foreign_node", CRITICAL, summary, advice)
    elif node.has_empty_successor:
        summary = f"an empty node waits to rejoin at {where}"
        yield problem("empty_node", CRITICAL, summary, "Its log says what it waits for")


def _node_problems(cluster: pb.GetClusterResponse, node: pb.NodeInfo) -> Iterator[pb.Problem]:
    """Yields the problems of a node's memory, clock and settings, and its own warnings."""
    name = f"node {node.node_id}"
    if node.memory_alarm:
        where, effect = ("at", "blocks") if node.memory_full else ("near", "slows")
        summary = (
            f"{name} is {where} its memory_limit and {effect} publishers: workers use"
            f" {shown_bytes(node.memory_used_bytes)} of {shown_bytes(node.memory_limit_bytes)}"
        )
        advice = "Consume or purge a backlog, or raise memory_limit"
        yield problem("memory_alarm", CRITICAL, summary, advice)
    if node.state == pb.NODE_STATE_ACTIVE and abs(node.clock_skew_ms) > _CLOCK_SKEW_MS_MAX:
        summary = f"the clock of {name} is {shown_duration(node.clock_skew_ms)} off"
        advice = "Check its time synchronization"
        yield problem("clock_off", CRITICAL, summary, advice, value=abs(node.clock_skew_ms) / 1000)
    for text in node.warnings:
        if text.startswith(FLUSH_OVERDUE):
            yield problem("disk_hangs", CRITICAL, f"{name}: {text}", "Repair or replace the disk")
        else:
            yield problem("node_warning", WARNING, f"{name}: {text}")
    if node.lists_no_peers:
        peers = ",".join(f"{one.node_id}={one.peer_endpoint}" for one in cluster.nodes)
        advice = (
            "If it loses its disk while the others are down, it founds a second cluster. Set its"
            f" peers to {peers} and restart it"
        )
        yield problem("no_peers", WARNING, f"{name} has no other node in `peers`", advice)


def operation_problems(operation: pb.Operation, now_ms: int) -> Iterator[pb.Problem]:
    """Yields a drain or removal that cannot finish by itself, or a recent failure."""
    noun = _EMPTYING.get(operation.kind)
    is_running = operation.state == pb.OPERATION_STATE_RUNNING
    has_failed = operation.state == pb.OPERATION_STATE_FAILED and not _is_refused_input(operation)
    if noun and is_running and operation.progress.startswith(WAITS):
        summary = f"the {noun} of node {operation.node_id} {operation.progress}"
        yield problem("operation_waits", WARNING, summary)
    elif has_failed and now_ms - operation.ended_at_ms < _FAILURE_SHOWN_MS:
        kind = pb.OperationKind.Name(operation.kind).removeprefix("OPERATION_KIND_")
        cause = operation.error.message or operation.progress
        summary = f"an operation has failed ({kind.lower().replace('_', ' ')}): {cause}"
        yield problem("operation_failed", NOTICE, summary)


def _is_refused_input(operation: pb.Operation) -> bool:
    """Returns whether a redrive has failed only because it names no waiting record, or because a
    replacement was refused. Neither leaves anything for an operator to finish."""
    if operation.kind != pb.OPERATION_KIND_REDRIVE or operation.steps_done:
        return False
    is_replacement = operation.moves_backlog and operation.destination_topic == operation.topic
    return is_replacement or operation.error.reason == REASON_RECORD_NOT_FOUND

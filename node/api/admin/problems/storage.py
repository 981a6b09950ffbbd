"""Finds the problems of the nodes' disks, of the remote store and of encryption at rest."""

from __future__ import annotations

from collections.abc import Iterator

from node.api.admin.problems.model import CRITICAL, NOTICE, WARNING, concerning, problem
from node.base.units import counted, shown_bytes, shown_duration
from node.log.tiering.status import KEEPS_ALL_RECORDS
from quorumq.v1 import admin_pb2 as pb

_FULL_SOON_MS = 6 * 3_600_000
_FILLING_MS = 24 * 3_600_000
_FREE_SHARE_MIN = 0.1


def is_short_of_space(node: pb.NodeInfo) -> bool:
    return any(one.severity >= WARNING for one in disk_problems(node))


def disk_problems(node: pb.NodeInfo) -> Iterator[pb.Problem]:
    name = f"node {node.node_id}"
    free = shown_bytes(node.disk_free_bytes)
    if node.disk_full:
        yield problem("disk_full", CRITICAL, f"{name} refuses records: its disk has {free} free")
    elif node.HasField("disk_full_in_ms") and node.disk_full_in_ms < _FILLING_MS:
        left_ms = node.disk_full_in_ms
        summary = f"the disk of {name} will be full in {shown_duration(left_ms)}"
        severity = WARNING if left_ms < _FULL_SOON_MS else NOTICE
        yield problem("disk_filling", severity, summary, value=left_ms / 1000)
    elif node.disk_free_bytes < _FREE_SHARE_MIN * node.disk_total_bytes:
        yield problem("disk_low", NOTICE, f"{name} is low on disk space: it has {free} free")
    if node.transfers.HasField("awaiting_space"):
        waiting = node.transfers.awaiting_space
        count = waiting.waiting_partitions
        summary = (
            f"the catch-up of {counted(count, 'partition')} on {name} waits for disk space, with"
            f" {shown_bytes(waiting.total_bytes)} to copy"
        )
        advice = (
            "Free some, enlarge the disk, or run"
            f" `quorumq cluster move-replica TOPIC PARTITION --from {node.node_id} --to NODE`"
        )
        yield problem("catch_up_waits", WARNING, summary, advice, value=count)


def damage_problems(cluster: pb.GetClusterResponse, node: pb.NodeInfo) -> Iterator[pb.Problem]:
    name = f"node {node.node_id}"
    for aside in node.set_aside:
        reason = "" if aside.reason in aside.findings else f" ({aside.reason})"
        size = shown_bytes(aside.size_bytes)
        summary = f"{name} keeps {size} of damaged data in {aside.path}{reason}"
        advice = f"Delete it with `quorumq cluster delete-set-aside {node.node_id}`"
        if cluster.counts.leaderless_partitions or not cluster.HasField("controller"):
            advice = "Keep it until every partition has a leader"
        if aside.findings:
            heading = "Salvaged with these findings" if aside.is_salvaged else "Findings"
            advice = f"{heading}: {'; '.join(aside.findings)}. {advice}"
        yield problem("data_set_aside", CRITICAL if node.disk_full else WARNING, summary, advice)
    if count := node.salvaged_replicas:
        summary = (
            f"{name} has {count:,} replicas that were salvaged from a damaged or restored disk"
        )
        advice = "If they have no leader, see `quorumq cluster recover --all --dry-run`"
        yield problem("salvaged_replicas", CRITICAL, summary, advice, value=count)


def remote_store_problems(cluster: pb.GetClusterResponse) -> Iterator[pb.Problem]:
    nodes = cluster.nodes
    is_needed = any(
        node.has_remote_store or node.remote_store_problem not in ("", KEEPS_ALL_RECORDS)
        for node in nodes
    )
    for node in nodes:
        if node.remote_store_problem:
            summary = f"node {node.node_id}: {node.remote_store_problem}"
            failing = problem("remote_store", CRITICAL if is_needed else WARNING, summary)
            yield from concerning(pb.Problem(node_id=node.node_id), [failing])
    if reason := max((node.remote_ownership_problem for node in nodes), default=""):
        summary = f"the cluster does not own its remote store, because {reason}"
        advice = (
            "It reads the store, but offloads and deletes nothing. If no other copy of the cluster"
            " is needed any more, run `quorumq cluster own-remote-store`"
        )
        yield problem("remote_store_unowned", CRITICAL, summary, advice)
    if names := sorted({name for node in nodes for name in node.damaged_remote_objects}):
        summary = (
            "objects in the remote store are missing or damaged, and their records cannot be read:"
            f" {', '.join(names)}"
        )
        advice = (
            "Put them back, or purge the records. The nodes' logs name their topics and partitions"
        )
        yield problem("remote_objects_damaged", CRITICAL, summary, advice, value=len(names))


def encryption_problems(cluster: pb.GetClusterResponse) -> Iterator[pb.Problem]:
    if any(node.HasField("encryption") for node in cluster.nodes):
        for node in cluster.nodes:
            yield from concerning(pb.Problem(node_id=node.node_id), _encryption_of(node))


def _encryption_of(node: pb.NodeInfo) -> Iterator[pb.Problem]:
    name = f"node {node.node_id}"
    has_answered = node.disk_total_bytes > 0
    if has_answered and not node.HasField("encryption"):
        summary = f"{name} does not encrypt its data, although other nodes do"
        yield problem("encryption", WARNING, summary)
    for text in node.encryption.problems:
        yield problem("encryption", WARNING, f"encryption on {name}: {text}")
    for path in node.encryption.clear_text_paths:
        advice = f"Delete it with `quorumq cluster delete-set-aside {node.node_id}`"
        yield problem("encryption", WARNING, f"{name} keeps clear text in {path}", advice)

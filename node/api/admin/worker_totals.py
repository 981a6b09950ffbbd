"""Merges what the workers of a node report into one report for the node.

Each function takes messages whose `node_id` is that of a member, in the order of the workers.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, Sequence

from cluster.controller.catalog import Catalog
from node.api.admin.transfers import add_up_workers
from node.store.metadata.workers import worker_of
from quorumq.v1 import admin_pb2 as pb

_HISTOGRAMS = ("produce_latency", "delivery_latency", "loop_delay")


def node_info(catalog: Catalog, workers: Sequence[pb.NodeInfo]) -> pb.NodeInfo:
    """Takes the node's identity from worker 0, and its liveness from its healthiest worker."""
    if len(workers) == 1:
        return workers[0]
    node = pb.NodeInfo()
    node.CopyFrom(workers[0])
    best = min(workers, key=lambda w: (w.state == pb.NODE_STATE_DEAD, bool(w.connection_trouble)))
    node.state = best.state
    node.connection_trouble = best.connection_trouble
    node.clock_skew_ms = best.clock_skew_ms
    node.silent_ms = min(one.silent_ms for one in workers)
    node.replica_count = sum(one.replica_count for one in workers)
    node.leader_count = sum(one.leader_count for one in workers)
    if any(one.HasField("under_replicated_partitions") for one in workers):
        node.under_replicated_partitions = sum(one.under_replicated_partitions for one in workers)
    node.out_of_sync_node_ids[:] = sorted({n for one in workers for n in one.out_of_sync_node_ids})
    _set_disk(node, workers)
    add_up_workers(node, workers)
    node.memory_limit_bytes = sum(one.memory_limit_bytes for one in workers)
    node.memory_used_bytes = sum(one.memory_used_bytes for one in workers)
    node.memory_alarm = any(one.memory_alarm for one in workers)
    node.has_remote_store = any(one.has_remote_store for one in workers)
    node.remote_store_problem = max(one.remote_store_problem for one in workers)
    node.remote_ownership_problem = max(one.remote_ownership_problem for one in workers)
    damaged = sorted({name for one in workers for name in one.damaged_remote_objects})
    node.damaged_remote_objects[:] = damaged[:16]
    node.salvaged_replicas = sum(one.salvaged_replicas for one in workers)
    node.has_current_catalog = all(one.has_current_catalog for one in workers)
    node.set_aside.extend(aside for one in workers[1:] for aside in one.set_aside)
    _set_encryption(node, workers)
    for one in workers:
        member = catalog.member(one.node_id)
        node.workers.add(
            worker=worker_of(catalog, one.node_id),
            member_id=one.node_id,
            state=one.state,
            is_retiring=member is not None and member.is_retiring,
            replica_count=one.replica_count,
            leader_count=one.leader_count,
            silent_ms=one.silent_ms,
            connection_trouble=one.connection_trouble,
        )
    return node


def node_statistics(catalog: Catalog, workers: Sequence[pb.NodeStatistics]) -> pb.NodeStatistics:
    """Adds up the workers that have answered. The node counts as started with the last of them."""
    node_id = catalog.machine_of(workers[0].node_id)
    if len(workers) == len(catalog.workers_of(node_id)) == 1:
        return workers[0]
    youngest = min(workers, key=lambda one: one.uptime_ms)
    node = pb.NodeStatistics(
        node_id=node_id,
        started_at_ms=max(one.started_at_ms for one in workers),
        uptime_ms=youngest.uptime_ms,
        cpu_ms=sum(one.cpu_ms for one in workers) or None,
        resident_bytes=sum(one.resident_bytes for one in workers) or None,
        workers=[worker_of(catalog, one.node_id) for one in workers],
    )
    _set_disk(node, workers)
    protocols: dict[str, pb.ProtocolStatistics] = {}
    for one in workers:
        _add_counts(node.counters, one.counters)
        _add_counts(node.errors, one.errors)
        for name in _HISTOGRAMS:
            _add_histogram(getattr(node, name), getattr(one, name))
        for part in one.protocols:
            total = protocols.setdefault(
                part.protocol, pb.ProtocolStatistics(protocol=part.protocol)
            )
            total.connections += part.connections
            _add_counts(total.requests, part.requests)
            _add_counts(total.errors, part.errors)
    node.protocols.extend(protocols[name] for name in sorted(protocols))
    return node


def _set_disk(
    node: pb.NodeInfo | pb.NodeStatistics, workers: Sequence[pb.NodeInfo | pb.NodeStatistics]
) -> None:
    """Reports the fullest disk. Workers normally share one, which must not be counted twice."""
    if known := [one for one in workers if one.disk_total_bytes]:
        fullest = min(known, key=lambda one: one.disk_free_bytes)
        node.disk_free_bytes = fullest.disk_free_bytes
        node.disk_total_bytes = fullest.disk_total_bytes
    node.disk_full = any(one.disk_full for one in workers)


def _set_encryption(node: pb.NodeInfo, workers: Sequence[pb.NodeInfo]) -> None:
    """A worker that has not answered may hold clear text, or need another key."""
    parts = [one.encryption for one in workers if one.HasField("encryption")]
    if not parts:
        return
    problems = sorted({problem for one in parts for problem in one.problems})
    if len(parts) < len(workers):
        problems.append("a worker has not answered, so its state and its keys are unknown")
    total = pb.EncryptionInfo(
        is_complete=all(one.encryption.is_complete for one in workers),
        key_ids=sorted({key_id for one in parts for key_id in one.key_ids}),
        converted_percent=sum(one.converted_percent for one in parts) // len(parts),
        clear_text_paths=[path for one in parts for path in one.clear_text_paths],
        problems=problems,
    )
    node.encryption.CopyFrom(total)


def _add_counts(total: MutableMapping[str, int], part: Mapping[str, int]) -> None:
    for name, count in part.items():
        total[name] = total.get(name, 0) + count


def _add_histogram(total: pb.LatencyHistogram, part: pb.LatencyHistogram) -> None:
    if not total.counts:
        total.CopyFrom(part)
    elif total.bounds_seconds == part.bounds_seconds:
        total.counts[:] = [a + b for a, b in zip(total.counts, part.counts, strict=True)]
        total.sum_seconds += part.sum_seconds

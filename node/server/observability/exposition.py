"""Collects a node's Prometheus metrics, which are read from its parts at each scrape.

This module has those of the node as a whole. replica_metrics.py has those of its partitions.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields
from functools import partial
from importlib.metadata import version
from itertools import accumulate

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import (
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from node.base.counters import Histogram, NodeCounters, ScheduleGauges
from node.base.tls.terminator import TlsTerminator
from node.protocols.http.monitoring import MonitoringPort, ScraperCheck, node_page
from node.server.broker import Broker
from node.server.observability import feature_metrics
from node.server.observability.families import counter, dropped_lines, gauge
from node.server.observability.health import Health
from node.server.observability.problem_metrics import problem_gauge
from node.server.observability.replica_metrics import replica_metrics
from node.server.services import Services
from node.store.metadata.topics.replication import fragile_topics
from node.store.storage.disk_watch import DiskWatch
from node.store.storage.engine import RocksEngine
from quorumq.v1 import errors_pb2


@dataclass(frozen=True, slots=True)
class Sources:
    """Holds the parts of a node that metrics are read from."""

    node_id: int  # A worker has a different id as a member of the cluster.
    broker: Broker
    services: Services
    engine: RocksEngine
    disk: DiskWatch
    health: Health
    tls: TlsTerminator | None


class NodeCollector(Collector):
    """Collects one scrape. `of_replicas` is a fresh result of `replica_metrics`."""

    def __init__(self, sources: Sources, of_replicas: Iterable[Metric]) -> None:
        self._sources = sources
        self._of_replicas = of_replicas

    def collect(self) -> Iterator[Metric]:
        broker = self._sources.broker
        services = self._sources.services
        yield from self._node()
        yield dropped_lines()
        yield from self._clock()
        yield from _declared(broker.counters)
        yield from _protocols(broker.counters)
        yield from _schedules(broker.counters.schedules)
        yield from feature_metrics.mirror_metrics(broker.catalog, services.mirrors.tools.board)
        yield gauge(
            "inflight_bytes",
            "Bytes that this node took from producers and has not answered yet.",
            services.inflight_bytes,
        )
        yield gauge(
            "waiting_requests",
            "Requests that wait on this node for a leader or for room.",
            services.held_requests,
        )
        yield from self._of_replicas
        yield from feature_metrics.tiering_metrics(broker.tiering.status())
        yield from self._disk()
        yield from feature_metrics.transfer_metrics(broker.cluster.host.transfers)
        yield from feature_metrics.encryption_metrics(self._sources.disk.encryption)
        if self._sources.tls is not None:
            yield from feature_metrics.tls_metrics(self._sources.tls)

    def _node(self) -> Iterator[Metric]:
        sources = self._sources
        cluster = self._sources.broker.cluster
        info = {(sources.node_id, version("quorumq-server")): 1}
        yield gauge(
            "node_info",
            "This node's id and version. The value is always 1.",
            info,
            "node_id",
            "version",
        )
        yield gauge(
            "ready",
            "1 while this node follows the controller's leader and is not stopping, else 0.",
            sources.health.is_ready,
        )
        yield gauge(
            "loop_gap_max_seconds",
            "Longest time that this node waited for its event loop since it started.",
            sources.broker.counters.loop_gap_seconds.max,
        )
        alive = {n: any(map(cluster.is_alive, ids)) for n, ids in _other_nodes(sources).items()}
        yield gauge(
            "peer_alive", "1 while this node hears from the other node, else 0.", alive, "peer_id"
        )
        yield from _membership(sources)

    def _clock(self) -> Iterator[Metric]:
        cluster = self._sources.broker.cluster
        yield gauge(
            "clock_skew_seconds",
            "This node's wall clock minus the median of all nodes' clocks.",
            cluster.clock_ahead_ms() / 1000,
        )
        yield gauge(
            "clock_jump_seconds",
            "How far the clocks of most nodes have jumped, until the cluster has accepted that.",
            cluster.time.jump_ms / 1000,
        )
        yield gauge(
            "clock_downtime_seconds",
            "The size of the clock jump if the cluster may have been stopped that long, else 0.",
            cluster.time.jump_ms / 1000 if cluster.time.may_be_downtime else 0,
        )
        yield gauge(
            "clock_timestamp_seconds",
            "The median of all nodes' wall clocks, as a Unix time.",
            (cluster.time.confirmed_ms() + cluster.time.jump_ms) / 1000,
        )

    def _disk(self) -> Iterator[Metric]:
        engine = self._sources.engine
        yield gauge(
            "disk_free_bytes",
            "Free room on the disk that holds the data folder.",
            engine.disk_free_bytes(),
        )
        yield gauge(
            "disk_full",
            "1 while this node refuses records because its disk has too little room, else 0.",
            self._sources.disk.full,
        )
        health = self._sources.broker.cluster.disk
        yield gauge(
            "disk_slow",
            "1 while this node avoids leadership because its disk is slower than others, else 0.",
            health.slow.is_set(),
        )
        yield gauge(
            "disk_hangs",
            "1 while this node counts as down because its disk hangs, else 0.",
            health.hangs,
        )
        yield gauge(
            "set_aside_bytes",
            "Size of the damaged data that this node has set aside.",
            sum(one.size_bytes for one in self._sources.disk.set_aside),
        )
        yield gauge(
            "storage_pressure_ratio",
            "How near RocksDB is to stalling writes. From 1 on this node takes no records.",
            engine.pressure,
        )
        yield gauge(
            "flush_running_seconds",
            "Age of the flush that is under way, 0 while there is none.",
            engine.flush_running_s(),
        )
        yield gauge(
            "flush_max_seconds",
            "Longest flush to the disk since this node started.",
            engine.flushes.seconds.max,
        )
        yield _histogram(
            "flush_seconds",
            "Time that flushes of the write-ahead log to the disk took.",
            engine.flushes.seconds,
        )
        for name, meaning, figure in _ROCKSDB:
            yield gauge(f"rocksdb_{name}", meaning, engine.figure(figure))


# Name, meaning, and RocksDB's own name.
_ROCKSDB = (
    ("memtable_bytes", "Memory that RocksDB's memtables take.", "cur-size-all-mem-tables"),
    (
        "immutable_memtables",
        "Full memtables of RocksDB that wait to be written to a file.",
        "num-immutable-mem-table",
    ),
    ("level0_files", "Table files of RocksDB that wait to be merged.", "num-files-at-level0"),
    (
        "pending_compaction_bytes",
        "Bytes that RocksDB still has to rewrite, as it estimates.",
        "estimate-pending-compaction-bytes",
    ),
    ("table_file_bytes", "Size of RocksDB's table files.", "total-sst-files-size"),
    ("blob_file_bytes", "Size of RocksDB's blob files.", "total-blob-file-size"),
    (
        "blob_garbage_bytes",
        "Bytes in RocksDB's blob files that belong to deleted entries.",
        "live-blob-file-garbage-size",
    ),
    ("block_cache_bytes", "Memory that RocksDB's block cache takes.", "block-cache-usage"),
)


def _other_nodes(sources: Sources) -> dict[int, list[int]]:
    """Returns the member ids of each other node's workers. It leaves out removed nodes, which
    the setting `peers` may still list."""
    catalog = sources.broker.catalog
    nodes: dict[int, list[int]] = {}
    for member_id in sources.broker.cluster.peers:
        node_id = catalog.machine_of(member_id)
        is_removed = catalog.cluster_id and catalog.member(member_id) is None
        if node_id != sources.node_id and not is_removed:
            nodes.setdefault(node_id, []).append(member_id)
    return nodes


def _membership(sources: Sources) -> Iterator[Metric]:
    foreign = {}
    for node_id, members in _other_nodes(sources).items():
        occupants = map(sources.broker.cluster.occupant, members)
        foreign[node_id] = any(occupant and occupant.has_cluster for occupant in occupants)
    yield gauge(
        "peer_foreign",
        "1 while a node of another cluster answers at the other node's address, else 0.",
        foreign,
        "peer_id",
    )
    yield gauge(
        "fragile_topics",
        "Topics with fewer than three replicas, in a cluster of more than one node.",
        len(fragile_topics(sources.broker.catalog)),
    )


def _declared(counters: NodeCounters) -> Iterator[Metric]:
    """Yields the metrics that the fields of NodeCounters declare in their metadata."""
    for field in fields(counters):
        name = field.metadata.get("name") or field.name.removesuffix("_now")
        value = getattr(counters, field.name)
        match field.metadata:
            case {"meaning": meaning}:
                yield counter(name, meaning, value)
            case {"labelled": meaning, "labels": labels}:
                yield counter(name, meaning, value, *labels)
            case {"gauge": meaning}:
                yield gauge(name, meaning, value)
            case {"histogram": meaning}:
                yield _histogram(name, meaning, value)
    # Zero counts are included, because `increase` misses the first sample of a new series.
    reasons = (name.removeprefix("REASON_") for name in errors_pb2.Reason.DESCRIPTOR.values_by_name)
    errors = {reason: counters.errors.get(reason, 0) for reason in reasons}
    yield counter("errors", "Errors that this node answered, by their reason.", errors, "reason")


def _schedules(gauges: ScheduleGauges) -> Iterator[Metric]:
    where = "Only the controller's leader reports it."
    yield gauge("schedules", f"Number of unfinished schedules. {where}", gauges.count)
    yield gauge(
        "schedules_blocked",
        f"Number of schedules whose next occurrence was refused. {where}",
        gauges.blocked,
    )
    yield gauge(
        "schedule_overdue_seconds",
        f"Time since the oldest unpublished occurrence was due. {where}",
        gauges.overdue_ms / 1000,
    )


def _protocols(counters: NodeCounters) -> Iterator[Metric]:
    protocols = counters.protocols.items()
    yield gauge(
        "protocol_connections",
        "Connections that are open on a protocol listener of this node.",
        {name: one.connections for name, one in protocols},
        "protocol",
    )
    yield counter(
        "protocol_requests",
        "Requests that a protocol listener of this node answered, by operation.",
        {(name, key): count for name, one in protocols for key, count in one.requests.items()},
        "protocol",
        "operation",
    )
    yield counter(
        "protocol_errors",
        "Requests that failed on a protocol listener of this node, by the protocol's error code.",
        {(name, key): count for name, one in protocols for key, count in one.errors.items()},
        "protocol",
        "code",
    )


def _histogram(name: str, meaning: str, histogram: Histogram) -> Metric:
    bounds = (*map(str, histogram.bounds), "+Inf")
    buckets = list(zip(bounds, accumulate(histogram.counts), strict=True))
    return HistogramMetricFamily(
        f"quorumq_{name}", meaning, buckets=buckets, sum_value=histogram.sum
    )


def metrics_port(
    sources: Sources, tls: TlsTerminator | None = None, check_scraper: ScraperCheck | None = None
) -> MonitoringPort:
    """Returns the monitoring port of a node that has no supervisor."""

    async def metrics() -> bytes:
        return generate_latest(await read_metrics(sources))

    pages = partial(
        node_page,
        is_ready=lambda: sources.health.is_ready,
        awaited=lambda: sources.health.awaited,
        metrics=metrics,
    )
    return MonitoringPort(pages, None if tls is None else tls.accept_http, check_scraper)


async def read_metrics(sources: Sources) -> CollectorRegistry:
    """Returns the metrics of this process. They must be collected at once."""
    broker = sources.broker
    problems = await sources.services.problems.current()
    of_replicas = await replica_metrics(
        broker.cluster,
        broker.catalog,
        broker.replicas.all(),
        sources.services.instances,
        broker.reconciler.count_unopened(),
    )
    registry = CollectorRegistry(auto_describe=False)  # Registering must not read any metric.
    registry.register(NodeCollector(sources, [*of_replicas, problem_gauge(problems)]))
    ProcessCollector(registry=registry)  # process_cpu_seconds_total and the like
    return registry

"""Combines the metrics of a node's workers into those of the node, under the same names.

Figures are added up, except for the gauges named here. A new gauge for which a sum is meaningless,
such as a flag, an age or a fact about the whole cluster, must be added to one of these sets.
"""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from node.protocols.http.monitoring import Page, Scraper, node_page
from node.server.observability.families import counter, dropped_lines, gauge
from node.server.workers.channel import CANNOT_CHECK_SCRAPER
from node.server.workers.process import Slot

LARGEST = frozenset(
    f"quorumq_{name}"
    for name in (
        *("node_info", "loop_gap_max_seconds", "loop_busy_max_seconds", "peer_foreign"),
        *("fragile_topics", "disk_full", "storage_pressure_ratio", "flush_running_seconds"),
        *("disk_slow", "disk_hangs"),
        *("flush_max_seconds", "commit_lag_max_entries", "apply_lag_max_entries"),
        *("controller_term", "controller_leader", "topic_leaderless_partitions"),
        *("partition_term", "partition_leader", "tls_reload_failed"),
        *("subscription_oldest_unsettled_seconds", "subscription_delay_seconds"),
        *("subscription_polled", "subscription_consumers", "rocksdb_level0_files"),
        *("transaction_oldest_open_seconds", "topic_oldest_transaction_seconds"),
        *("rocksdb_immutable_memtables", "schedule_overdue_seconds", "subscription_passive"),
        *("mirror_state", "mirror_lag_seconds", "mirror_stopped", "remote_store_failing"),
        *("remote_store_unowned", "subscription_last_removal_timestamp_seconds"),
        *("subscription_paused", "subscription_rate_limit_per_second"),
        *("failing_login_providers", "problem"),
        *("encryption_clear_text", "encryption_problems", "encryption_key_info"),
        *("transfer_remaining_seconds", "shared_topics", "memory_alarm"),
        *("clock_downtime_seconds", "clock_timestamp_seconds"),
    )
)
SMALLEST = frozenset(
    (
        *("quorumq_ready", "quorumq_peer_alive", "quorumq_disk_free_bytes"),
        *("quorumq_tls_expiry_timestamp_seconds", "quorumq_tls_trusted_cas"),
        *("quorumq_encryption_enabled", "quorumq_encryption_converted_ratio"),
        "process_start_time_seconds",
    )
)
FURTHEST_FROM_ZERO = frozenset(("quorumq_clock_skew_seconds", "quorumq_clock_jump_seconds"))


def combine(families: Iterable[Metric]) -> list[Metric]:
    """Returns one family for each name, with one sample for each set of labels."""
    combined: dict[str, Metric] = {}
    indexes: dict[object, int] = {}  # of each sample in its family
    for family in families:
        if family.name not in combined:
            combined[family.name] = Metric(family.name, family.documentation, family.type)
        samples = combined[family.name].samples
        merge = _rule_of(family.name)
        for sample in family.samples:
            index = indexes.setdefault((sample.name, *sample.labels.items()), len(samples))
            if index == len(samples):
                samples.append(sample)
            else:
                samples[index] = sample._replace(value=merge(samples[index].value, sample.value))
    return list(combined.values())


def cumulative(families: Iterable[Metric]) -> list[Metric]:
    """Returns the families that must not fall when the worker that reported them ends."""
    return [family for family in families if family.type in ("counter", "histogram")]


def _rule_of(name: str) -> Callable[[float, float], float]:
    if name in FURTHEST_FROM_ZERO:
        return lambda one, other: max(one, other, key=abs)
    if name in LARGEST:
        return max
    return min if name in SMALLEST else operator.add


@dataclass(eq=False)
class NodePages(Collector):
    """Serves the supervisor's monitoring pages, which cover all workers.

    `ended` returns the counters of the worker processes that have ended.
    """

    slots: Mapping[int, Slot]
    is_ready: Callable[[], bool]
    ended: Callable[[], Iterable[Metric]]

    async def page(self, path: str) -> Page:
        return await node_page(path, self.is_ready, self._awaited, self._metrics)

    async def check_scraper(self, scraper: Scraper) -> Page | None:
        """Asks the worker that is most likely to answer. Returns its refusal, if any."""
        running = [slot.process for slot in self.slots.values() if slot.process is not None]
        started = [process for process in running if process.status.accepts_peers]
        if not started:
            return CANNOT_CHECK_SCRAPER
        process = min(started, key=lambda one: (one.silent_ticks or 0, not one.status.is_ready))
        return await process.check_scraper(scraper)

    def _awaited(self) -> str:
        for slot in self.slots.values():
            if slot.process is not None and slot.process.status.awaited:
                return slot.process.status.awaited
        return ""

    def collect(self) -> Iterator[Metric]:
        running = [slot.process for slot in self.slots.values() if slot.process is not None]
        ready = gauge(
            "ready", "1 while all workers of this node are ready, else 0.", self.is_ready()
        )
        reported = (family for process in running for family in process.families)
        own = ProcessCollector(registry=None).collect()
        yield from combine((ready, *reported, *self.ended(), *own, dropped_lines()))
        yield from worker_metrics(self.slots)

    async def _metrics(self) -> bytes:
        running = [slot.process for slot in self.slots.values() if slot.process is not None]
        await asyncio.gather(*(process.refresh_metrics() for process in running))
        return generate_latest(self)


def worker_metrics(slots: Mapping[int, Slot]) -> Iterator[Metric]:
    """Yields the only metrics that tell workers apart."""
    ready = {}
    restarts = {}
    cpu_s = {}
    for worker, slot in sorted(slots.items()):
        ready[worker] = slot.is_ready
        restarts[worker] = slot.restarts
        for family in slot.process.families if slot.process else ():
            if family.name == "process_cpu_seconds":
                cpu_s[worker] = family.samples[0].value
    yield gauge("worker_ready", "1 while the worker is ready, else 0.", ready, "worker")
    meaning = "Times that the worker ended unexpectedly and was started again."
    yield counter("worker_restarts", meaning, restarts, "worker")
    meaning = "Processor time that the worker's present process has used."
    yield counter("worker_cpu_seconds", meaning, cpu_s, "worker")

"""Serves the monitoring pages of a node that has a supervisor."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from node.protocols.http.monitoring import node_page
from node.server.workers.metrics import combine
from node.server.workers.slot import Slot


class NodePages(Collector):
    """`ended` returns the counters of the worker processes that have ended."""

    def __init__(
        self,
        slots: Mapping[int, Slot],
        is_ready: Callable[[], bool],
        ended: Callable[[], Iterable[Metric]],
    ) -> None:
        self._slots = slots
        self._is_ready = is_ready
        self._ended = ended

    async def page(self, path: str) -> tuple[int, bytes]:
        return await node_page(path, self._is_ready, self._metrics)

    def collect(self) -> Iterator[Metric]:
        running = [slot.process for slot in self._slots.values() if slot.process is not None]
        ready = GaugeMetricFamily(
            "quorumq_ready", "1 while all workers of this node are ready, else 0.", self._is_ready()
        )
        reported = (family for process in running for family in process.families)
        own = ProcessCollector(registry=None).collect()
        yield from combine((ready, *reported, *self._ended(), *own))
        yield from worker_metrics(self._slots)

    async def _metrics(self) -> bytes:
        running = [slot.process for slot in self._slots.values() if slot.process is not None]
        await asyncio.gather(*(process.refresh_metrics() for process in running))
        return generate_latest(self)


def worker_metrics(slots: Mapping[int, Slot]) -> Iterator[Metric]:
    """Yields the only metrics that tell workers apart."""
    ready = GaugeMetricFamily(
        "quorumq_worker_ready", "1 while the worker is ready, else 0.", labels=["worker"]
    )
    restarts = CounterMetricFamily(
        "quorumq_worker_restarts",
        "Times that the worker ended unexpectedly and was started again.",
        labels=["worker"],
    )
    cpu = CounterMetricFamily(
        "quorumq_worker_cpu_seconds",
        "Processor time that the worker's present process has used.",
        labels=["worker"],
    )
    for worker, slot in sorted(slots.items()):
        ready.add_metric([str(worker)], slot.is_ready)
        restarts.add_metric([str(worker)], slot.restarts)
        for family in slot.process.families if slot.process else ():
            if family.name == "process_cpu_seconds":
                cpu.add_metric([str(worker)], family.samples[0].value)
    yield from (ready, restarts, cpu)

"""Serves the monitoring pages of a node that has a supervisor."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from node.protocols.http.monitoring import node_page
from node.server.observability.families import counter, gauge
from node.server.workers.metrics import combine
from node.server.workers.slot import Slot


@dataclass(eq=False)
class NodePages(Collector):
    """`ended` returns the counters of the worker processes that have ended."""

    slots: Mapping[int, Slot]
    is_ready: Callable[[], bool]
    ended: Callable[[], Iterable[Metric]]

    async def page(self, path: str) -> tuple[int, bytes]:
        return await node_page(path, self.is_ready, self._metrics)

    def collect(self) -> Iterator[Metric]:
        running = [slot.process for slot in self.slots.values() if slot.process is not None]
        ready = gauge(
            "ready", "1 while all workers of this node are ready, else 0.", self.is_ready()
        )
        reported = (family for process in running for family in process.families)
        own = ProcessCollector(registry=None).collect()
        yield from combine((ready, *reported, *self.ended(), *own))
        yield from worker_metrics(self.slots)

    async def _metrics(self) -> bytes:
        running = [slot.process for slot in self.slots.values() if slot.process is not None]
        await asyncio.gather(*(process.refresh_metrics() for process in running))
        return generate_latest(self)


def worker_metrics(slots: Mapping[int, Slot]) -> Iterator[Metric]:
    """Yields the only metrics that tell workers apart."""
    ready, restarts, cpu_s = {}, {}, {}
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

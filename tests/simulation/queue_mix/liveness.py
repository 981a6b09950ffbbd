"""Checks that a deliverable record and an idle eligible consumer never coexist for long."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from node.partition.queues.queue import Queue
from tests.simulation.queue_mix.model import Job, deliverable
from tests.simulation.queue_mix.workers import Worker

STALL_MS_MAX = 1_500


class Stalled(AssertionError):
    """Reports a record that an idle consumer should have received."""


class LivenessCheck:
    """Measures how long a record stays deliverable while a worker with room receives nothing."""

    def __init__(
        self, jobs: list[list[Job]], settings: Mapping[str, Any], workers: Sequence[Worker]
    ) -> None:
        self._jobs = jobs
        self._settings = settings
        self._workers = workers
        self._record_since: dict[int, dict[int, int]] = {}  # by partition and offset
        self._idle_since: dict[tuple[Worker, int, int], int] = {}  # worker, deliveries, partition

    def reset(self) -> None:
        """Restarts all measurements, which an election excuses."""
        self._idle_since = {}

    def sample(self, queues: Sequence[Queue], now_ms: int) -> None:
        """Takes the state of each partition's leader. Raises Stalled."""
        for partition, queue in enumerate(queues):
            before = self._record_since.get(partition, {})
            offsets = deliverable(queue, self._jobs[partition], self._settings, now_ms)
            self._record_since[partition] = {n: before.get(n, now_ms) for n in offsets}
        self._idle_since = {key: self._idle_since.get(key, now_ms) for key in self._idle(queues)}
        for (worker, _, partition), idle_since in self._idle_since.items():
            for offset, since in self._record_since[partition].items():
                if now_ms - max(since, idle_since) > STALL_MS_MAX:
                    raise Stalled(
                        f"offset {offset} of partition {partition} is deliverable, but"
                        f" {worker.session_id} with a window of {worker.window} stays idle"
                    )

    def _idle(self, queues: Sequence[Queue]) -> Iterator[tuple[Worker, int, int]]:
        # Suspects may reduce the window of any consumer to one record.
        has_suspects = any(
            row.history.is_suspect
            for queue in queues
            for rows in (queue.waiting, queue.leases)
            for row in rows.values()
        )
        for worker in self._workers:
            numbers = [queue.session_numbers.get(worker.session_id, 0) for queue in queues]
            held = sum(queue.held_by.get(n, 0) for queue, n in zip(queues, numbers, strict=True))
            assert held <= worker.window_max, f"{worker.session_id} holds {held} records"
            room = min(1, worker.window) if has_suspects or worker.window_bytes else worker.window
            if not worker.session_id or held >= room:
                continue
            for partition in sorted({*worker.partitions} - {*worker.paused}):
                is_oldest = numbers[partition] == min(queues[partition].sessions, default=0)
                if is_oldest or not self._settings["single_active_consumer"]:
                    yield worker, worker.deliveries, partition

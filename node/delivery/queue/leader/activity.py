"""Measures how fast the messages of a queue are published, delivered and acknowledged."""

from __future__ import annotations

import asyncio
from collections import deque

from node.delivery.queue.leader.context import QueueContext
from node.partition.queues.queue import Queue
from node.store.replica.store import PartitionStore
from quorumq.v1 import queues_pb2 as pb

WINDOW_S = 10.0
_STEP_S = 1.0

_Totals = tuple[int, int, int]  # published, delivered and acknowledged records


class ActivityMeter:
    """Derives rates from the queue's totals, so that no message costs any further work.

    The leader calls `observe` soon after each change. It costs nothing while the queue is idle.
    """

    def __init__(self, context: QueueContext) -> None:
        self._queue = context.queue
        self._store = context.reader.store
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._latest = self._totals()
        # Each step is a time at which the totals grew, with the totals before that.
        self._steps: deque[tuple[float, _Totals]] | None = None

    def observe(self) -> None:
        totals = self._totals()
        if totals == self._latest:
            return
        now = self._loop.time()
        if self._steps is None:
            self._steps = deque(maxlen=int(WINDOW_S / _STEP_S) + 1)
        if not self._steps or now - self._steps[-1][0] >= _STEP_S:
            self._steps.append((now, self._latest))
        self._latest = totals

    def report(self) -> pb.QueueActivity:
        """Returns the totals, and their growth per second in about the last WINDOW_S."""
        self.observe()
        now = self._loop.time()
        latest = self._latest
        # A step counts if most of it is in the window.
        since = now - WINDOW_S - _STEP_S / 2
        before = next((totals for at, totals in self._steps or () if at > since), latest)
        span_s = min(WINDOW_S, max(_STEP_S, now - self._started_at))
        published, delivered, acknowledged = (
            pb.MessageMeter(total=max(0, total), per_second=max(0, total - earlier) / span_s)
            for total, earlier in zip(latest, before, strict=True)
        )
        return pb.QueueActivity(published=published, delivered=delivered, acknowledged=acknowledged)

    def _totals(self) -> _Totals:
        queue = self._queue
        delivered = queue.delivered_records - queue.undelivered_records
        return self._store.machine.next_offset, delivered, queue.acknowledged_records


def parked_activity(store: PartitionStore, queue: Queue, now_ms: int) -> pb.QueueActivity:
    """Reports on a queue that has no meter because it is not loaded. Such a queue has no consumers,
    but still takes messages. Raises CorruptRow."""
    machine = store.machine
    activity = pb.QueueActivity()
    activity.published.total = machine.next_offset
    activity.delivered.total = max(0, queue.delivered_records - queue.undelivered_records)
    activity.acknowledged.total = queue.acknowledged_records
    since_ms = now_ms - int(WINDOW_S * 1000)
    if machine.next_offset and machine.wall_time_ms >= since_ms:
        recent_records = machine.next_offset - store.offset_appended_at(since_ms)
        activity.published.per_second = recent_records / WINDOW_S
    return activity

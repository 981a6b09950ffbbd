"""Finds the starved ones among consumers that are served from the memory of their own node.

Such a consumer waits for no Raft round, only for the event loop. It gets one window in every few
iterations, and the publishers' load makes those longer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sized
from math import ceil, inf

from node.delivery.queue.flow_control import FlowControl, waiting_weight

SOCKET_ITERATIONS = 2  # for a protocol that the event loop itself reads and writes


class RefillMeter:
    """Times the `iterations` of the event loop that follow a delivery from a backlog.

    The node needs them to write the delivery and to read its acknowledgement. The part of the
    window that is refilled meanwhile counts as empty. `on_waited` gets the weighted seconds.
    """

    def __init__(self, on_waited: Callable[[float], None], iterations: int) -> None:
        self._iterations = iterations
        self._on_waited = on_waited
        self._loop = asyncio.get_running_loop()
        self._since = 0.0
        self._refilled = 0
        self._held = 0

    def delivered(self, records: int, held: int, since: float = inf) -> None:
        """Takes one or more records. `held` counts the unacknowledged ones, including these.
        `since` is the loop time from which they have waited for the node, if they have."""
        if not self._refilled:
            self._since = max(self._since, min(since, self._loop.time()))
            self._loop.call_soon(self._count_down, self._iterations)
        self._refilled += records
        self._held = held

    def _count_down(self, iterations: int) -> None:
        if iterations > 1:
            self._loop.call_soon(self._count_down, iterations - 1)
            return
        now = self._loop.time()
        weight = waiting_weight(self._refilled, max(0, self._held - self._refilled))
        waited_s = weight * (now - self._since)
        self._since = now
        self._refilled = 0
        self._on_waited(waited_s)


class MemoryFlowControl(FlowControl):
    """Follows the `backlog` of a transient queue, or the live messages of an MQTT connection."""

    def __init__(self, backlog: Sized) -> None:
        super().__init__({}, 0, 0)  # It belongs to no partition, so its owner calls `charge`.
        self._backlog = backlog
        self._meter = RefillMeter(self._waited, SOCKET_ITERATIONS)
        self._delivered = 0
        self._measured_at = self._now()

    def delivered(self, held: int) -> None:
        """Takes a delivery that leaves a backlog. `held` messages are now unacknowledged."""
        self._delivered += 1
        self._meter.delivered(1, held)

    def charge(self) -> int:
        """Counts a new message, and returns its publisher's pause in milliseconds."""
        return ceil(1000 * self._charge(1)) if self.is_active else 0

    def _waited(self, waited_s: float) -> None:
        now = self._observe()
        if not self._is_replaying():
            since = self._measured_at
            self._starved_until = self._after_waiting(self._starved_until, waited_s, since)
        self._measured_at = now

    def _progress(self) -> tuple[int, int]:
        return self._delivered, len(self._backlog)

    def _has_consumers(self) -> bool:
        return True

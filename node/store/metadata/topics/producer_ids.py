"""Hands out producer ids from blocks that the controller allocates to this node."""

from __future__ import annotations

import asyncio

from cluster.api import Cluster, ControllerUnavailable
from node.store.metadata.topics import commands as t

PRODUCER_ID_BLOCK = 1000
# A block is discarded at this age, so that ids increase over time. Partitions rely on that to
# distinguish a new producer from one whose state has expired.
PRODUCER_ID_BLOCK_MAX_MS = 3_600_000


class ProducerIds:
    def __init__(self, cluster: Cluster) -> None:
        self._controller = cluster.controller
        self._clock = cluster.platform.clock
        self._next = 0
        self._end = 0
        self._allocated_at_ms = 0
        self._lock = asyncio.Lock()

    def discard_block(self) -> None:
        """Makes the next id come from a new block, so that it is the highest so far. A partition
        with too many producers may take even a recent id for an expired one."""
        self._next = self._end

    async def next(self, *, timeout_ms: int) -> int:
        """Returns an unused id. Raises ControllerUnavailable."""
        async with self._lock:
            now_ms = self._clock.monotonic_ms()
            if self._next == self._end or now_ms - self._allocated_at_ms > PRODUCER_ID_BLOCK_MAX_MS:
                allocate = t.AllocateProducerIds(count=PRODUCER_ID_BLOCK)
                reply = await self._controller.propose(allocate, timeout_ms=timeout_ms)
                if not isinstance(reply, t.ProducerIdsAllocated):
                    raise ControllerUnavailable(f"no producer ids: {reply}")
                self._next = reply.first
                self._end = reply.first + reply.count
                self._allocated_at_ms = now_ms
            self._next += 1
            return self._next - 1

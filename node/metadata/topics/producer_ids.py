"""Producer ids, handed out from blocks that the controller allocates to this node."""

from __future__ import annotations

import asyncio

from cluster.api import Cluster, ControllerUnavailable
from node.metadata.topics import commands as t

PRODUCER_ID_BLOCK = 1000
# A block is dropped after this long: ids should rise over time, see house §4.10 on expiry.
PRODUCER_ID_BLOCK_MAX_MS = 3_600_000


class ProducerIds:
    def __init__(self, cluster: Cluster) -> None:
        self._controller = cluster.controller
        self._clock = cluster.platform.clock
        self._next = 0
        self._end = 0
        self._taken_at_ms = 0
        self._filling = asyncio.Lock()

    async def next(self, *, timeout_ms: int) -> int:
        """Raises ControllerUnavailable."""
        async with self._filling:
            now_ms = self._clock.monotonic_ms()
            if self._next == self._end or now_ms - self._taken_at_ms > PRODUCER_ID_BLOCK_MAX_MS:
                allocate = t.AllocateProducerIds(count=PRODUCER_ID_BLOCK)
                reply = await self._controller.propose(allocate, timeout_ms=timeout_ms)
                if not isinstance(reply, t.ProducerIdsAllocated):
                    raise ControllerUnavailable(f"no producer ids: {reply}")
                self._next, self._end = reply.first, reply.first + reply.count
                self._taken_at_ms = now_ms
            self._next += 1
            return self._next - 1

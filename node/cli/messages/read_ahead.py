"""Limits how far `quorumq produce` reads ahead of the cluster's acknowledgements."""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial

from quorumq.batching import Batch

BYTES_MIN = 512 << 10
_RECENT_S = 2.0
_RECORD_OVERHEAD_BYTES = 16


class ReadAhead:
    """Allows BYTES_MIN of pending records, plus as much as was answered in the last two seconds.

    A record's timeout starts when it is buffered. Filling the producer's whole buffer at once
    would therefore time out against a slow cluster or a quota, although the transfer progresses.
    """

    def __init__(self) -> None:
        self._pending: dict[Batch, int] = {}
        self._answered: deque[tuple[float, int]] = deque()
        self._room_bytes = BYTES_MIN
        self._changed = asyncio.Event()
        self._time = asyncio.get_running_loop().time

    @property
    def is_full(self) -> bool:
        return self._room_bytes <= 0 and bool(self._pending)

    def add(self, batch: Batch, value_bytes: int) -> None:
        size = value_bytes + _RECORD_OVERHEAD_BYTES
        if batch not in self._pending:
            self._pending[batch] = 0
            batch.waiters.append(partial(self._resolved, batch))
        self._pending[batch] += size
        self._room_bytes -= size

    async def wait_for_room(self) -> None:
        while self.is_full:
            self._changed.clear()
            await self._changed.wait()

    def _resolved(self, batch: Batch) -> None:
        size, now = self._pending.pop(batch), self._time()
        self._answered.append((now, size))
        self._room_bytes += 2 * size  # It is no longer pending, and counts as answered.
        while self._answered[0][0] < now - _RECENT_S:
            self._room_bytes -= self._answered.popleft()[1]
        self._changed.set()

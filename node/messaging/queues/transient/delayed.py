"""Holds the delayed messages of a transient queue until they are due."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import count

_RELEASES_PER_TURN = 500


class DelayedMessages:
    """Passes each serialized record to `release` after its delay, with one timer for all."""

    __slots__ = ("_arrivals", "_heap", "_release", "_timer")

    def __init__(self, release: Callable[[bytes, bool], None]) -> None:
        self._release = release
        self._heap: list[tuple[float, int, bytes, bool]] = []
        self._arrivals = count()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, data: bytes, due_at: float, is_committed: bool) -> None:
        """`due_at` is in the loop's time. `release` also gets `is_committed`."""
        entry = due_at, next(self._arrivals), data, is_committed
        heapq.heappush(self._heap, entry)
        if self._heap[0] is entry:
            self._schedule()

    def clear(self) -> None:
        self._heap.clear()
        self._schedule()

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._heap:
            due_at = self._heap[0][0]
            self._timer = asyncio.get_running_loop().call_at(due_at, self._release_due, due_at)

    def _release_due(self, due_at: float) -> None:
        # A timer may run slightly before its time.
        now = max(asyncio.get_running_loop().time(), due_at)
        for _ in range(_RELEASES_PER_TURN):
            if not self._heap or self._heap[0][0] > now:
                break
            self._release(*heapq.heappop(self._heap)[2:])
        self._schedule()

"""Lets callers wait for the work that began before them, whatever begins later."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque


class Progress:
    """A barrier over operations that may end in any order.

    `begin` numbers an operation, and `end` takes that number. A waiter notes the latest number when
    it arrives, and resumes once all operations up to that number have ended.
    """

    __slots__ = ("_last", "_open", "_waiters")

    def __init__(self) -> None:
        self._last = 0
        self._open: OrderedDict[int, None] = OrderedDict()
        self._waiters: deque[tuple[int, asyncio.Future[None]]] | None = None

    def begin(self) -> int:
        self._last += 1
        self._open[self._last] = None
        return self._last

    def end(self, number: int) -> None:
        del self._open[number]
        while self._waiters:
            awaited, waiter = self._waiters[0]
            if self._open and next(iter(self._open)) <= awaited:
                break
            self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)

    def so_far(self) -> asyncio.Future[None] | None:
        """Returns a future for the end of all work that is open now, or None if there is none."""
        if not self._open:
            return None
        if self._waiters is None:
            self._waiters = deque()
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append((self._last, waiter))
        return waiter

    async def wait(self) -> None:
        if (earlier := self.so_far()) is not None:
            await earlier

"""Limits the memory of unanswered requests, so that producers cannot exhaust that of the node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

# During a memory alarm, the publishers of a partition wait while it has this much unconfirmed.
# A smaller limit for the whole node would let one partition without a leader block all others.
ALARMED_BYTES_MAX = 64 << 10


class Budget:
    """Limits bytes and requests. A request of any size fits into an empty budget, and none fits
    while it `is_closed`."""

    def __init__(self, *, bytes_max: int, requests_max: int = 1 << 30) -> None:
        self.bytes_max = bytes_max
        self.requests_max = requests_max
        self.bytes = 0
        self.requests = 0
        self.is_closed = False
        self._waiting: list[asyncio.Future[None]] = []

    def fits(self, size: int) -> bool:
        if not self.requests:
            return True
        return self.bytes + size <= self.bytes_max and self.requests < self.requests_max

    def take(self, size: int) -> None:
        """Charges one request. The caller checks `fits` first if the limit is to apply."""
        self.bytes += size
        self.requests += 1

    def add(self, size: int) -> None:
        """Charges more bytes to an accepted request, even if that exceeds the budget."""
        self.bytes += size

    def give(self, size: int) -> None:
        """Releases one request, and wakes the tasks that wait for room."""
        self.bytes -= size
        self.requests -= 1
        assert self.bytes >= 0, f"{size} bytes given back, {self.bytes} are left"
        if self._waiting:
            waiting = self._waiting
            self._waiting = []
            for waiter in waiting:
                if not waiter.done():
                    waiter.set_result(None)

    def set_closed(self, is_closed: bool) -> None:
        if is_closed and not self.is_closed:
            self.take(self.bytes_max)
        elif self.is_closed and not is_closed:
            self.give(self.bytes_max)
        self.is_closed = is_closed

    async def empty(self) -> None:
        """Waits until all requests have been released."""
        while self.requests:
            await self.given()

    async def given(self) -> None:
        """Waits until the next request is released."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        await waiter


class Gate(Budget):
    """A budget that is only opened and closed. Callers wait for it as for any other."""

    def __init__(self) -> None:
        super().__init__(bytes_max=0, requests_max=1)
        self.waiting_bytes = 0  # of the messages that are in memory, and wait for any budget

    @contextmanager
    def waiting(self, size: int) -> Iterator[None]:
        self.waiting_bytes += size
        try:
            yield
        finally:
            self.waiting_bytes -= size

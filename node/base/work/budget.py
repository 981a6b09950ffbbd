"""Bounds the scheduling work of a node per iteration of its event loop.

Work is counted in estimated microseconds and never read from a clock, so simulations repeat.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

ITERATION_US = 10_000
SLICE_US = 5_000

# Estimated costs. A queue update and a lease include applying the command and sending the records.
QUEUE_UPDATE_US = 100
LEASE_US = 60
BATCH_US = 15
STORED_BATCH_US = 60  # to read an index row and its log entry
ROW_US = 5
RECORD_US = 1
BYTES_PER_US = 500
LARGE_BYTES = SLICE_US * BYTES_PER_US  # Even copying such a value takes a time slice.


class WorkBudget:
    """Shares the event loop among all queues that a node leads, and its routing of messages.

    A queue may begin an update unless the budget `is_exhausted`; otherwise its dispatcher calls
    `defer`. Each stage of an update that has begun gets a `time_slice`, so that no stage starves
    the next. An iteration therefore exceeds ITERATION_US by at most one update of one queue.
    """

    def __init__(self) -> None:
        self.spent_us = 0
        self._deferred: OrderedDict[Callable[[], None], None] = OrderedDict()
        self._reserving = asyncio.Lock()

    @property
    def is_exhausted(self) -> bool:
        return self.spent_us >= ITERATION_US

    def spend(self, cost_us: int) -> None:
        """Charges work. The first charge schedules a refill for the next iteration of the loop."""
        if cost_us and not self.spent_us:
            asyncio.get_running_loop().call_soon(self._refill)
        self.spent_us += cost_us

    def time_slice(self) -> Callable[[], bool]:
        """Returns a function that is true until SLICE_US more have been spent."""
        end_us = self.spent_us + SLICE_US
        return lambda: self.spent_us < end_us

    def defer(self, callback: Callable[[], None]) -> None:
        """Runs the callback in a later iteration, after those that were deferred before it."""
        assert self.is_exhausted, "no refill is scheduled"
        self._deferred[callback] = None

    async def reserve(self, cost_us: int) -> None:
        """Waits for a turn, and spends the cost. Only one caller at a time is deferred, so that a
        crowd of them does not delay the updates of queues."""
        async with self._reserving:
            if self.is_exhausted:
                turn = asyncio.Event()
                self.defer(turn.set)
                await turn.wait()
            self.spend(cost_us)

    def _refill(self) -> None:
        self.spent_us = 0
        while self._deferred and not self.is_exhausted:
            callback, _ = self._deferred.popitem(last=False)
            try:
                callback()
            except Exception as error:  # one partition's failure must not strand the others
                context = {"message": "deferred scheduling work failed", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)

"""Makes the input of all clients take turns on the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TypeVar

from node.base.records.steps import Steps, reporting
from node.delivery.queue.scheduling.budget import WorkBudget

T = TypeVar("T")

# Charging schedules a callback, so cheap turns are added up first.
_CHARGED_S_MIN = 0.002


class InputTurns(WorkBudget):
    """Bounds the time that the input of all connections takes in one iteration of the event loop.

    The time is measured, not estimated. Without a clock, as in simulations, nothing has to wait.
    """

    def __init__(self, clock: Callable[[], float] = float) -> None:
        super().__init__()
        self._clock = clock
        self._uncharged_s = 0.0
        self._unfinished: deque[Steps[None]] = deque()

    def run(self, work: Callable[[], T]) -> T:
        began = self._clock()
        try:
            return work()
        finally:
            self._uncharged_s += self._clock() - began
            if self._uncharged_s >= _CHARGED_S_MIN:
                self.spend(int(self._uncharged_s * 1e6))
                self._uncharged_s = 0.0

    def start(self, steps: Steps[None]) -> None:
        """Runs the first step in its turn. Longer work then waits for all earlier such work, so
        that only one piece of it holds expanded memory. The steps must not raise."""
        if self.is_exhausted:
            self.defer(lambda: self.start(steps))
        elif self._step(steps):
            self._unfinished.append(steps)
            if len(self._unfinished) == 1:
                self._continue()

    async def finish(self, steps: Steps[T]) -> T:
        """Returns the result of the work, which ends if the caller is cancelled."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.start(reporting(steps, result))
        return await result

    def _step(self, steps: Steps[None]) -> bool:
        return self.run(lambda: next(steps, None)) is not None

    def _continue(self) -> None:
        while self._unfinished:
            if self.is_exhausted:
                self.defer(self._continue)
                return
            if not self._step(self._unfinished[0]):
                self._unfinished.popleft()

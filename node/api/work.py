"""Lets protocol adapters spread long work over several iterations of the event loop."""

from __future__ import annotations

from collections.abc import Callable

from node.consume.queue.scheduling.budget import WorkBudget
from node.records.steps import completed
from node.routing.paced_work import NotQuick, PacedWork, Steps

__all__ = ["InputTurns", "NotQuick", "PacedWork", "Steps", "completed"]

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

    def run(self, work: Callable[[], None]) -> None:
        began = self._clock()
        work()
        self._uncharged_s += self._clock() - began
        if self._uncharged_s >= _CHARGED_S_MIN:
            self.spend(int(self._uncharged_s * 1e6))
            self._uncharged_s = 0.0

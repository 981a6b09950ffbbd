"""Runs routing and parsing in steps, within the work budget that the node's queues also use."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TypeVar

from node.base.records.steps import Steps as Steps
from node.base.records.steps import reporting
from node.delivery.queue.scheduling.budget import WorkBudget

T = TypeVar("T")

# Work up to this cost is done at once. The lower bound applies while the budget is exhausted, so
# that ordinary messages never wait for costly ones.
_QUICK_US, _QUICK_WHEN_EXHAUSTED_US = 500, 50
# Longer work is charged this many times, which leaves it 2 ms of an iteration. Another client's
# publish takes about ten iterations, and waits for the routing work of each.
_WEIGHT = 5


class NotQuick(Exception):
    """The work has to wait for the budget."""


class PacedWork:
    """Lets pieces of work take turns, over as many iterations of the event loop as they need."""

    def __init__(self, budget: WorkBudget) -> None:
        self._budget = budget

    def quickly(self, steps: Steps[T]) -> T:
        """Returns the result of cheap work. Otherwise abandons it and raises NotQuick."""
        allowed_us = _QUICK_WHEN_EXHAUSTED_US if self._budget.is_exhausted else _QUICK_US
        spent_us = 0
        try:
            while spent_us <= allowed_us:
                spent_us += next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            is_ordinary = spent_us <= _QUICK_WHEN_EXHAUSTED_US
            self._budget.spend(spent_us if is_ordinary else spent_us * _WEIGHT)
        raise NotQuick

    def start(self, steps: Iterator[int]) -> None:
        """Runs at least the first step now, and the others as the budget allows."""
        budget = self._budget
        for cost_us in steps:
            budget.spend(cost_us * _WEIGHT)
            if budget.is_exhausted:
                budget.defer(lambda: self.start(steps))
                return

    async def run(self, steps: Steps[T]) -> T:
        """Returns the result of the work, which ends if the caller is cancelled."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.start(reporting(steps, result))
        return await result

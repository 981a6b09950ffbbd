"""Spreads long work over iterations of the event loop, so that it does not delay other requests.

The work is a generator that yields the cost of each step (steps.py). `PacedWork` charges that
estimate to a shared WorkBudget, and `InputTurns` charges the measured time. Both defer further
steps while the budget is exhausted. `WorkPace` and `PacedItems` insert pauses into a coroutine.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import TypeVar

from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps, reporting

T = TypeVar("T")

# Work up to this cost is done at once. The lower bound applies while the budget is exhausted, so
# that ordinary messages never wait for costly ones.
_QUICK_US = 500
_QUICK_WHEN_EXHAUSTED_US = 50
# Longer work is charged this multiple of its cost, which leaves it 2 ms of an iteration. More would
# delay other clients, because a publish takes about ten iterations and waits for the work in each.
_WEIGHT = 5
# Charging schedules a callback, so cheap turns are added up first.
_CHARGED_S_MIN = 0.002
_PACE_US = 4_000  # WorkPace pauses after this much work.
BACKGROUND_PAUSE_S = 0.003  # This leaves almost half of the time to requests.
_PAUSES_MAX = 50  # `count_item` pauses at most this often for one list of items.
_ITEMS_PER_PAUSE_MIN = 8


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


class InputTurns(WorkBudget):
    """Bounds the time that the input of all connections takes in one iteration of the event loop.

    The time is measured, not estimated. The default clock, `float`, always returns 0, so that
    nothing has to wait in simulations.
    """

    def __init__(self, clock: Callable[[], float] = float) -> None:
        super().__init__()
        self._clock = clock
        self._uncharged_s = 0.0  # Measured time that has not been charged to the budget yet.
        self._unfinished: deque[Steps[None]] = deque()  # Only the first of these makes progress.

    def run(self, work: Callable[[], T]) -> T:
        """Calls a function now, even if the budget is exhausted, and charges its time."""
        began = self._clock()
        try:
            return work()
        finally:
            self._uncharged_s += self._clock() - began
            if self._uncharged_s >= _CHARGED_S_MIN:
                self.spend(int(self._uncharged_s * 1e6))
                self._uncharged_s = 0.0

    def start(self, steps: Steps[None]) -> None:
        """Runs the first step as soon as the budget allows. Work with more steps then joins a FIFO
        queue, so that only one large input is expanded at a time. The steps must not raise."""
        if self.is_exhausted:
            self.defer(lambda: self.start(steps))
        elif self._step(steps):
            self._unfinished.append(steps)
            if len(self._unfinished) == 1:  # Otherwise `_continue` is running or deferred already.
                self._continue()

    async def finish(self, steps: Steps[T]) -> T:
        """Returns the result of the work, which ends if the caller is cancelled."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.start(reporting(steps, result))
        return await result

    async def call(self, work: Callable[[], T]) -> T:
        """Calls a function as soon as the budget allows, and charges its time."""

        def steps() -> Steps[T]:
            yield from ()  # This makes the function a generator.
            return work()

        return await self.finish(steps())

    def _step(self, steps: Steps[None]) -> bool:
        """Runs one step, and returns whether the work is unfinished."""
        return self.run(lambda: next(steps, None)) is not None

    def _continue(self) -> None:
        while self._unfinished:
            if self.is_exhausted:
                self.defer(self._continue)
                return
            if not self._step(self._unfinished[0]):
                self._unfinished.popleft()


class WorkPace:
    """Suspends its caller for `pause_s` after every few milliseconds of estimated work."""

    def __init__(self, pause_s: float = 0) -> None:
        self._pause_s = pause_s
        self._spent_us = 0
        self._items = 0

    async def count_item(self, total: int) -> None:
        """Pauses after every few of `total` items, but rarely enough for work with a deadline.

        It sleeps instead of merely yielding. A request takes several iterations of the event loop,
        and would otherwise wait for a share of this work in each.
        """
        self._items += 1
        if self._items >= max(_ITEMS_PER_PAUSE_MIN, total / _PAUSES_MAX):
            self._items = 0
            self._spent_us = 0
            await asyncio.sleep(BACKGROUND_PAUSE_S)

    async def spend(self, cost_us: int) -> None:
        self._spent_us += cost_us
        if self._spent_us >= _PACE_US:
            self._spent_us = 0
            await asyncio.sleep(self._pause_s)

    async def run(self, steps: Steps[T]) -> T:
        """Runs all steps, and spends the cost of each."""
        try:
            while True:
                await self.spend(next(steps))
        except StopIteration as end:
            result: T = end.value
            return result


class PacedItems(AsyncIterator[T]):
    """Iterates over items of similar cost, and yields to the event loop once per `per_turn`."""

    def __init__(self, items: Iterable[T], per_turn: int) -> None:
        self._numbered = enumerate(items, start=1)
        self._per_turn = per_turn

    async def __anext__(self) -> T:
        for number, item in self._numbered:  # This takes only the next item, if there is one.
            if number % self._per_turn == 0:
                await asyncio.sleep(0)
            return item
        raise StopAsyncIteration

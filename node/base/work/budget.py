"""Shares each iteration of the event loop among many pieces of work, which take turns."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial

from node.base.work import pace
from node.base.work.steps import Steps, reporting

ITERATION_NS = 10_000_000
STAGE_NS = 5_000_000  # for each stage of a queue's update
TURN_BYTES = 5_000_000  # One iteration can copy and send this much.
LARGE_BYTES = TURN_BYTES // 2  # Even copying such a value takes a time slice.

_CARRIED_SHARE = 0.2  # A refill costs a callback, so cheap iterations are added up to this first.

# `quickly` allows this much. The lower bound applies while the budget is exhausted, so that
# ordinary messages never wait for costly ones.
_QUICK_NS = 500_000
_QUICK_WHEN_EXHAUSTED_NS = 100_000


class NotQuick(Exception):
    """The work has to wait for the budget."""


class WorkBudget:
    """Measures the work that it runs, and defers further work once an iteration has had enough.

    A piece of work may begin unless the budget `is_exhausted`; otherwise its owner calls `defer`.
    An iteration therefore exceeds ITERATION_NS by at most one piece.
    """

    def __init__(self) -> None:
        self.spent_ns = 0
        self._began_ns: int | None = None  # while `measure` is running
        self._is_refill_due = False
        self._deferred: OrderedDict[Callable[[], None], None] = OrderedDict()
        self._reserving = asyncio.Lock()

    @property
    def is_exhausted(self) -> bool:
        running_ns = 0 if self._began_ns is None else pace.clock_ns() - self._began_ns
        return self.spent_ns + running_ns >= ITERATION_NS

    def measure[T](self, work: Callable[[], T]) -> T:
        """Calls a function now, even if the budget is exhausted, and charges its time."""
        if self._began_ns is not None:
            return work()  # The outer call charges it.
        began_ns = self._began_ns = pace.clock_ns()
        try:
            return work()
        finally:
            self._began_ns = None
            self.spent_ns += pace.clock_ns() - began_ns  # `_spend` would cost each input a call.
            if self.spent_ns >= ITERATION_NS * _CARRIED_SHARE:
                self._schedule_refill()

    def spend_ahead(self, share: float) -> None:
        """Charges a share of an iteration for work that follows later and cannot be measured yet,
        such as sending leased records. The caller counts its items or bytes."""
        self._spend(int(share * ITERATION_NS))

    def time_slice(self) -> Callable[[], bool]:
        """Begins a stage of an update. Each has its own time, so that none starves the next."""
        return pace.time_slice(STAGE_NS)

    def defer(self, callback: Callable[[], None]) -> None:
        """Runs the callback in a later iteration, after those that were deferred before it."""
        assert self.is_exhausted, "no refill is scheduled"
        self._deferred[callback] = None

    async def reserve(self, share: float) -> None:
        """Waits for a turn, and calls `spend_ahead`. Only one caller at a time is deferred, so that
        a crowd of them does not delay the updates of queues."""
        async with self._reserving:
            if self.is_exhausted:
                turn = asyncio.Event()
                self.defer(turn.set)
                await turn.wait()
            self.spend_ahead(share)

    def start(self, steps: Steps[object]) -> None:
        """Runs at least the first step now, and then at most one slice per iteration."""
        slice_ns = min(pace.SLICE_NS, ITERATION_NS - self.spent_ns)
        if self.measure(partial(_outlasts, steps, slice_ns)):
            self._spend(ITERATION_NS)  # A longer iteration would delay every other request.
            self.defer(partial(self.start, steps))

    async def run[T](self, steps: Steps[T]) -> T:
        """Returns the result of the work, which ends if the caller is cancelled."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.start(reporting(steps, result))
        return await result

    def quickly[T](self, steps: Steps[T]) -> T:
        """Returns the result of cheap work. Otherwise abandons it and raises NotQuick."""
        allowed_ns = _QUICK_WHEN_EXHAUSTED_NS if self.spent_ns >= ITERATION_NS else _QUICK_NS
        began_ns = pace.clock_ns()
        try:
            next(steps)
            while pace.clock_ns() - began_ns <= allowed_ns:
                next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            self._spend(pace.clock_ns() - began_ns)
        raise NotQuick

    def _spend(self, spent_ns: int) -> None:
        self.spent_ns += spent_ns
        if self.spent_ns >= ITERATION_NS * _CARRIED_SHARE and not self._is_refill_due:
            self._schedule_refill()

    def _schedule_refill(self) -> None:
        if not self._is_refill_due:
            self._is_refill_due = True
            asyncio.get_running_loop().call_soon(self._refill)

    def _refill(self) -> None:
        self.spent_ns = 0
        self._is_refill_due = False
        while self._deferred and not self.is_exhausted:
            callback, _ = self._deferred.popitem(last=False)
            try:
                callback()
            except Exception as error:  # one partition's failure must not strand the others
                context = {"message": "deferred scheduling work failed", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)


class InputTurns(WorkBudget):
    """The budget for the input of all connections. It expands only one large input at a time."""

    def __init__(self) -> None:
        super().__init__()
        self._unfinished: deque[Steps[object]] = deque()  # Only the first of these makes progress.

    def start(self, steps: Steps[object]) -> None:
        """Runs the first step as soon as the budget allows. Work with more steps then joins a FIFO
        queue. The steps must not raise."""
        if self.is_exhausted:
            self.defer(partial(self.start, steps))
        elif self.measure(partial(_outlasts, steps, 0)):
            self._unfinished.append(steps)
            if len(self._unfinished) == 1:  # Otherwise `_continue` is running or deferred already.
                self._continue()

    async def call[T](self, work: Callable[[], T]) -> T:
        """Calls a function as soon as the budget allows, and charges its time."""

        def steps() -> Steps[T]:
            yield from ()  # This makes the function a generator.
            return work()

        return await self.run(steps())

    def _continue(self) -> None:
        while self._unfinished:
            if self.is_exhausted:
                self.defer(self._continue)
                return
            if not self.measure(partial(_outlasts, self._unfinished[0], 0)):
                self._unfinished.popleft()


def _outlasts(steps: Steps[object], slice_ns: int) -> bool:
    """Runs at least one step, and returns True if the slice ends before the work does."""
    end_ns = pace.clock_ns() + slice_ns
    for _ in steps:  # noqa: SIM110, since a generator expression would slow every step
        if pace.clock_ns() >= end_ns:
            return True
    return False

"""Repeats work periodically, until it succeeds, or until a condition holds."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Protocol

from node.base.rpc.call import Deadline

# These are the pauses between attempts. The quick one is for work that a client waits for, and the
# slow one for failures that usually last.
QUICK_RETRY_S = 0.05
RETRY_S = 0.1
SLOW_RETRY_S = 1.0


class Cancellable(Protocol):
    def cancel(self) -> None: ...


class Timers(Protocol):
    """The part of an event loop that the cluster's RunningClock can replace."""

    def time(self) -> float: ...

    def call_later(self, delay_s: float, callback: Callable[[], object], /) -> Cancellable: ...


class _Ticks(AsyncIterator[int]):
    """This is not a generator, because the event loop closes an abandoned one in a new task."""

    def __init__(self, interval_s: float, at_once: bool) -> None:
        self._interval_s = interval_s
        self._is_due = at_once
        self._now = asyncio.get_running_loop().time
        self._ticked_at = self._now()

    async def __anext__(self) -> int:
        if not self._is_due:
            await asyncio.sleep(self._interval_s)
        self._is_due = False
        before, self._ticked_at = self._ticked_at, self._now()
        return int(min(self._ticked_at - before, 2 * self._interval_s) * 1000)


def every(interval_s: float, *, at_once: bool = False) -> AsyncIterator[int]:
    """Ticks forever, with a pause of `interval_s` before each tick. `at_once` skips the first one.

    A tick yields the milliseconds since the previous one. They are capped at two intervals, so that
    a suspension of this process does not count toward the timeouts of its clients.
    """
    return _Ticks(interval_s, at_once)


def until_multiple_s(interval_s: float) -> float:
    """Returns the time until the loop's clock next reaches a multiple of the interval.

    Most of the cost of a short periodic task is waking the process. Tasks that sleep this long
    share their wake-ups, if one's interval is a multiple of the other's.
    """
    left_s = interval_s - asyncio.get_running_loop().time() % interval_s
    # A timer may fire slightly early, and must not fire again for the same multiple.
    return left_s if left_s > interval_s / 10 else left_s + interval_s


async def retry[T, E: Exception](
    attempt: Callable[[], Awaitable[T]],
    deadline: Deadline | None = None,
    *,
    on: type[E],
    when: Callable[[E], bool] = lambda _error: True,
    pause_s: float | Callable[[E, int], float] = RETRY_S,
) -> T:
    """Repeats `attempt` while it raises an error of type `on` that `when` accepts.

    The deadline interrupts no attempt; the first error after it is raised. `pause_s` may be a
    function of the error and the number of failures so far.
    """
    failures = 0
    while True:
        try:
            return await attempt()
        except on as error:
            if not when(error) or (deadline is not None and not deadline.left_s()):
                raise
            failures += 1
            await asyncio.sleep(pause_s(error, failures) if callable(pause_s) else pause_s)


def backoff_s(failures: int, first_s: float, longest_s: float) -> float:
    """Returns a pause that doubles with each failure after the first, up to `longest_s`."""
    return min(first_s * 2.0 ** min(failures - 1, 64), longest_s)


async def poll_until(
    condition: Callable[[], object], interval_s: float, deadline: Deadline | None = None
) -> bool:
    """Waits for a condition that no event announces. Returns False if the deadline comes first."""
    while not condition():
        if deadline is not None and not deadline.left_s():
            return False
        await asyncio.sleep(interval_s)
    return True


async def wait_at_most(timeout_s: float | None, work: Awaitable[object]) -> None:
    """Awaits `work`, and cancels it without an error when the timeout expires."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await work


async def wait_until(
    condition: Callable[[], object], changed: asyncio.Event, timeout_s: float | None = None
) -> None:
    """Returns when the condition holds or the timeout expires. `changed` announces its changes."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not condition():
                changed.clear()
                await changed.wait()


class Timer:
    """Holds at most one delayed call. `pending` is None once it has begun or was cancelled."""

    pending: asyncio.Handle | None = None

    def start(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedules the call, unless one is pending."""
        if self.pending is None:
            self.pending = asyncio.get_running_loop().call_later(delay_s, self._fire, callback)

    def cancel(self) -> None:
        if self.pending is not None:
            self.pending.cancel()
            self.pending = None

    def _fire(self, callback: Callable[[], None]) -> None:
        self.pending = None
        callback()

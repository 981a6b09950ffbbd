"""A clock that excludes the time for which this process was paused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.interfaces import Clock

_STALL_TICKS = 5  # a busy event loop is delayed by less than this, so it loses no time
_ROUNDING_MS = 1  # the event loop's timers may fire so much too early


class RunningClock:
    """A Clock whose monotonic time stops while the process is paused.

    Consumers cannot reach a paused leader to extend their leases, so a pause must not count against
    them, just as time without a leader does not. The same holds for every timeout that blames a
    client for its silence. The owner calls `tick` every `tick_ms`.
    """

    def __init__(self, clock: Clock, *, tick_ms: int) -> None:
        self.wall_ms = clock.wall_ms
        self._clock = clock
        self._gap_ms_max = _STALL_TICKS * tick_ms
        self._ticked_at_ms = clock.monotonic_ms()
        self._ran_ms = 0

    def monotonic_ms(self) -> int:
        # The bound applies here too, because other timers may fire before the tick after a pause.
        return self._ran_ms + min(self._clock.monotonic_ms() - self._ticked_at_ms, self._gap_ms_max)

    def time(self) -> float:
        """Returns the monotonic time in seconds. It cannot be compared with the event loop's."""
        return self.monotonic_ms() / 1000

    def call_later(self, delay_s: float, callback: Callable[[], object], /) -> RunningTimer:
        """Calls back when the process has run for so long."""
        return RunningTimer(self, delay_s, callback)

    def tick(self) -> None:
        before_ms, self._ticked_at_ms = self._ticked_at_ms, self._clock.monotonic_ms()
        self._ran_ms += min(self._ticked_at_ms - before_ms, self._gap_ms_max)


class RunningTimer:
    """Leaves the callback to the event loop's handle, which drops it when it is cancelled."""

    __slots__ = ("_clock", "_due_ms", "_handle")

    def __init__(self, clock: RunningClock, delay_s: float, callback: Callable[[], object]) -> None:
        self._clock = clock
        self._due_ms = clock.monotonic_ms() + int(delay_s * 1000)
        self._handle = asyncio.get_running_loop().call_later(delay_s, self._fire, callback)

    def cancel(self) -> None:
        self._handle.cancel()

    def _fire(self, callback: Callable[[], object]) -> None:
        self._handle.cancel()  # This ends a reference cycle.
        left_ms = self._due_ms - self._clock.monotonic_ms()
        if left_ms > _ROUNDING_MS:
            loop = asyncio.get_running_loop()
            self._handle = loop.call_later(left_ms / 1000, self._fire, callback)
        else:
            callback()

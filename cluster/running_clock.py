"""A clock that excludes the time for which this process was paused."""

from __future__ import annotations

from cluster.interfaces import Clock

_STALL_TICKS = 5  # a busy event loop is delayed by less than this, so it loses no time


class RunningClock:
    """A Clock whose monotonic time stops while the process is paused.

    Consumers cannot reach a paused leader to extend their leases, so a pause must not count against
    them, just as time without a leader does not. The owner calls `tick` every `tick_ms`.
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

    def tick(self) -> None:
        before_ms, self._ticked_at_ms = self._ticked_at_ms, self._clock.monotonic_ms()
        self._ran_ms += min(self._ticked_at_ms - before_ms, self._gap_ms_max)

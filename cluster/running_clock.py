"""The time for which this process ran."""

from __future__ import annotations

from cluster.interfaces import Clock

_STALL_TICKS = 5  # a busy loop is late by less, and loses no time


class RunningClock:
    """A Clock whose monotonic time stands still while the process does. Nobody can reach a paused
    leader to extend a lease, so its pause counts as little as time without a leader. The owner
    calls `tick` every `tick_ms`."""

    def __init__(self, clock: Clock, *, tick_ms: int) -> None:
        self._clock = clock
        self._gap_ms_max = _STALL_TICKS * tick_ms
        self._ticked_at_ms = clock.monotonic_ms()
        self._ran_ms = 0

    def wall_ms(self) -> int:
        return self._clock.wall_ms()

    def monotonic_ms(self) -> int:
        # Bounded here too: after a pause, other timers may ring before the tick.
        return self._ran_ms + min(self._clock.monotonic_ms() - self._ticked_at_ms, self._gap_ms_max)

    def tick(self) -> None:
        before_ms, self._ticked_at_ms = self._ticked_at_ms, self._clock.monotonic_ms()
        self._ran_ms += min(self._ticked_at_ms - before_ms, self._gap_ms_max)

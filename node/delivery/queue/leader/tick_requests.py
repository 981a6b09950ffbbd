"""Asks the registry for the ticks of one partition, which gets none otherwise."""

from __future__ import annotations

import asyncio
from math import inf


class TickRequests:
    """Requests the next tick, or the first one after some time.

    Only the earliest time is kept. When it has come, `alarms` grows, and the owner has to request
    the later ones again.
    """

    def __init__(self, tick_due: dict[int, None], group_id: int) -> None:
        self.alarms = 0
        self._tick_due = tick_due
        self._group_id = group_id
        self._timer: asyncio.Handle | None = None
        self._timer_at = inf

    def request(self) -> None:
        self._tick_due[self._group_id] = None

    def request_in(self, delay_ms: float) -> None:
        loop = asyncio.get_running_loop()
        # The timer is a little early, so that it precedes a tick at the very time.
        at = loop.time() + (delay_ms - 1) / 1000
        if delay_ms <= 1:
            self._ring()
        elif at < self._timer_at:
            self._cancel()
            self._timer, self._timer_at = loop.call_at(at, self._ring), at

    def end(self) -> None:
        """Requests a last tick, at which the registry removes or replaces the dispatcher."""
        self._cancel()
        self._timer_at = -inf
        self.request()

    def _ring(self) -> None:
        self._cancel()
        self.alarms += 1
        self.request()

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self._timer_at = None, inf

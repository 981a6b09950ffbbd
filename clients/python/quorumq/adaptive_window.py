"""Sizes the default window of a queue consumer from the program's demand.

The window grows only while the program waits for records. It shrinks when the buffer holds more
than about two seconds of work, and the buffered records are then released to other consumers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from quorumq.consumed import ENLISTED, HELD
from quorumq.inbox import Inbox
from quorumq.settling import Settler

_WINDOW_INITIAL, WINDOW_MAX = 2, 1_000
_TICK_S = 0.25
_TICKS_PREFETCHED = 3
_RATE_PERIOD_S = 1.0
_BUFFERED_S_MAX = 2.0


class AdaptiveWindow:
    """Calls `resize` after changing `records`, which stays fixed until `enable` is called."""

    def __init__(self, inbox: Inbox, settler: Settler, resize: Callable[[], None]) -> None:
        self.records = settler.window_records
        self._inbox = inbox
        self._settler = settler
        self._resize = resize
        self._loop = asyncio.get_running_loop()
        self._is_enabled = False
        self._minimum = _WINDOW_INITIAL
        self._stalled_s = 0.0  # how long records were buffered while the program took none
        self._batch_records = 1
        self._waiters = 0
        self._is_growth_scheduled = False
        self._is_ticking = False
        self._has_shrunk = False
        self._received_at_tick = 0
        self._progress: deque[tuple[float, int]] = deque()  # loop time, records taken by then

    def enable(self, *, is_queue: bool) -> None:
        """Only leases shrink the window, so a stream subscription keeps the maximum."""
        self._is_enabled = True
        self._inbox.on_lease = self._start_ticking
        if is_queue:
            # A brief wait for the program's first request keeps its first batch in one piece.
            self._set(0 if self._batch_records == 1 else self._batch_records)

    def session_opened(self) -> None:
        if not self.records:
            self._loop.call_later(_TICK_S, lambda: self._set(max(self.records, self._minimum)))

    def expect_batches(self, records: int) -> None:
        """Makes room for the number of records that the program requests at a time."""
        self._batch_records = records
        if self._is_enabled and records > self.records:
            self._set(records)

    async def wait_for_records(self) -> None:
        """Waits until the empty inbox changes, and counts the caller as demand meanwhile."""
        self._progress.clear()
        if self._is_enabled and self.records < WINDOW_MAX and not self._is_growth_scheduled:
            self._is_growth_scheduled = True
            self._loop.call_soon(self._grow)  # once for all tasks that were woken together
        self._waiters += 1
        try:
            await self._inbox.changed.wait()
        finally:
            self._waiters -= 1

    def _grow(self) -> None:
        self._is_growth_scheduled = False
        unsettled = self._unsettled()
        in_use = max(0, unsettled - self._inbox.buffered_records)
        needed = in_use + max(1, self._waiters) * self._batch_records
        if needed > self.records:
            needed += in_use  # The program may collect many records before it settles any.
        # Only jobs that arrived and finished within one tick are short enough to prefetch.
        finished = max(0, self._inbox.received_records - self._received_at_tick - unsettled)
        self._set(max(self.records, self._minimum, needed + _TICKS_PREFETCHED * finished))

    def _start_ticking(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self._loop.call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        self._is_ticking = False
        has_received = self._inbox.received_records > self._received_at_tick
        self._received_at_tick = self._inbox.received_records
        if self._inbox.is_stopped or not self._settler.held:
            self._progress.clear()
            return
        self._start_ticking()
        if self._waiters and not has_received and self._settler.has_overdue_answers:
            # Settlements for an unavailable partition must not keep out the other partitions.
            held_records = sum(held.left for held in self._settler.held)
            self._set(max(self.records, 2 * held_records))
        self._shrink()

    def _shrink(self) -> None:
        had_shrunk, self._has_shrunk = self._has_shrunk, False
        buffered = self._inbox.buffered_records
        rate = self._measure_rate(self._inbox.received_records - buffered)
        self._stalled_s = self._stalled_s + _TICK_S if buffered and rate == 0 else 0.0
        if rate is None or not buffered:
            return
        in_use = self._unsettled() - buffered
        if in_use > 0 and _RATE_PERIOD_S + self._stalled_s > _BUFFERED_S_MAX:
            # With jobs this long, even one prefetched record is better given to another worker.
            self._minimum, needed = 1, in_use
        else:
            needed = max(self._minimum, in_use + self._batch_records)
            if buffered <= needed + rate * _BUFFERED_S_MAX:
                return
        # Releasing one tick later lets deliveries in flight arrive, so that they do not overtake.
        if had_shrunk:
            self._inbox.release_buffered()
            self._progress.clear()
        else:
            self._has_shrunk = True
            self._set(min(self.records, needed + int(rate * _TICK_S)))

    def _measure_rate(self, taken: int) -> float | None:
        """Returns records taken per second, or None if the program had to wait recently."""
        now, progress = self._loop.time(), self._progress
        progress.append((now, taken))
        while len(progress) > 1 and now - progress[1][0] >= _RATE_PERIOD_S:
            progress.popleft()
        since, taken_before = progress[0]
        return (taken - taken_before) / (now - since) if now - since >= _RATE_PERIOD_S else None

    def _unsettled(self) -> int:
        return sum(
            [one.states.count(HELD) + one.states.count(ENLISTED) for one in self._settler.held]
        )

    def _set(self, records: int) -> None:
        records = min(records, WINDOW_MAX)
        if records != self.records:
            self.records = self._settler.window_records = records
            self._resize()

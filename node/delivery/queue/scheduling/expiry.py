"""Withholds records whose time to live has passed, and chooses the rows to drop.

A waiting row holds records that share their priority, due time and expiry. Bit n of its `bits`
stands for the offset `base_offset + n`. A row therefore expires as a whole. `places` are positions
of records in their batch, and `Columns` has the batch's times by place.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from heapq import heapify, heappop, heappush

from node.base.records.delay_header import DELAYED_TTL_MS_MIN
from node.base.work.budget import ROW_US, WorkBudget
from node.delivery.queue.scheduling.delay import wall_times_ms
from node.delivery.queue.scheduling.ready_rows import Invalidate
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.v1.command_pb2 import Columns

_RETRY_MS = 1_000
_STALE_MAX = 1_000  # obsolete timers in the heap
# An expiry is rounded up to a tick, a power of two of milliseconds that grows with the TTL.
_TICK_MS_MAX = 256
_TICKS_PER_TTL = 32


def declared_expiries_ms(
    appended_ms: int, columns: Columns, places: Sequence[int], queue_ttl_ms: int | None
) -> list[int]:
    """Returns when records of a declared queue expire, by their own TTL or the queue's; 0 = never.

    The queue's TTL begins when a record is due. Times are rounded up by at most a 32nd of the TTL,
    so that neighbours can share a row.
    """

    def expiry_ms(at_ms: int, after_ms: int, due_ms: int) -> int:
        """Takes a record's absolute expiry, its TTL and its due time, each 0 if it has none."""
        own_ms = at_ms - appended_ms if at_ms else (after_ms or None)  # counted from the append
        queue_ms = queue_ttl_ms
        if queue_ms is not None and due_ms > appended_ms:
            queue_ms = due_ms - appended_ms + max(queue_ms, DELAYED_TTL_MS_MIN)
        ttl_ms = min((ms for ms in (own_ms, queue_ms) if ms is not None), default=None)
        if ttl_ms is None:
            return 0
        if ttl_ms < -_TICK_MS_MAX:
            # It expired before the append. `rows_to_drop` must see that the producer set this time.
            return max(1, at_ms - at_ms % _TICK_MS_MAX)
        if ttl_ms <= 1:  # A record's TTL of 0 means none, so 1 stands for "at once".
            return appended_ms
        exponent = max(0, (ttl_ms // _TICKS_PER_TTL).bit_length() - 1)
        tick_ms = min(_TICK_MS_MAX, 1 << exponent)
        return -(-(appended_ms + ttl_ms) // tick_ms) * tick_ms  # rounded up to a tick

    absolute = columns.expires_at_ms
    relative = columns.ttl_ms
    due = wall_times_ms(appended_ms, columns.deliver_at_ms, columns.delay_ms, places)
    record_times = [
        (absolute[place] if absolute else 0, relative[place] if relative else 0, due_ms)
        for place, due_ms in zip(places, due, strict=True)
    ]
    # Records usually share their times, so each combination is computed once.
    expiries = {times: expiry_ms(*times) for times in dict.fromkeys(record_times)}
    return [expiries[times] for times in record_times]


class ExpiryPolicy:
    """Tracks when the waiting rows of a queue expire. It implements EligibilityPolicy.

    `track` gives a row a timer. When `advance` fires it, the row joins `expired_rows`, and
    `invalidate` tells the scheduler to ask `eligible` again. `rows_to_drop` then selects the row,
    or *spares* it while the clock is in doubt. `track(row_id, None)` finally forgets it.
    """

    def __init__(self, queue: Queue, budget: WorkBudget, invalidate: Invalidate) -> None:
        self._queue = queue
        self._budget = budget
        self._invalidate = invalidate
        self._now_ms = 0
        # A heap of (expiry, row id). It keeps the entries of deleted rows until they surface.
        self._timers: list[tuple[int, int]] = []
        self._timer_of: dict[int, int] = {}  # the expiry of each row that still exists
        self.expired_rows: OrderedDict[int, None] = OrderedDict()  # until they have been dropped
        # Each expired row is either due to be dropped, or spared in a heap of wall time and row.
        self._to_drop: OrderedDict[int, None] = OrderedDict()
        self._spared: list[tuple[int, int]] = []

    @property
    def next_at_ms(self) -> int | None:
        """The wall time at which there is work next, or None if there is none."""
        while self._timers:
            _, row_id = self._timers[0]
            if row_id in self._timer_of:
                break
            heappop(self._timers)
        times = [at_ms for at_ms, _ in self._timers[:1]]
        if self.expired_rows:  # a new setting or machine version may allow dropping them
            times.append(self._now_ms + _RETRY_MS)
        return min(times, default=None)

    def track(self, row_id: int, row: Waiting | None) -> None:
        if row is None:
            self._timer_of.pop(row_id, None)
            self.expired_rows.pop(row_id, None)
            self._to_drop.pop(row_id, None)
        elif row.history.expires_at_ms and row_id not in self._timer_of:
            if len(self._timers) > 2 * len(self._timer_of) + _STALE_MAX:
                self._discard_stale_timers()
            at_ms = self._timer_of[row_id] = row.history.expires_at_ms
            heappush(self._timers, (at_ms, row_id))

    def _discard_stale_timers(self) -> None:
        self._timers = [(ms, row_id) for ms, row_id in self._timers if row_id in self._timer_of]
        heapify(self._timers)

    def eligible(self, _row_id: int, row: Waiting, /) -> int:
        """Returns the bits of the row's records that may be leased."""
        has_expired = 0 < row.history.expires_at_ms <= self._now_ms
        return 0 if has_expired else row.bits

    def advance(self, now_ms: int) -> None:
        """Fires timers for one time slice. If some are left, `next_at_ms` is in the past."""
        self._now_ms = now_ms
        has_time = self._budget.time_slice()
        while self._timers and self._timers[0][0] <= now_ms and has_time():
            self._budget.spend(ROW_US)
            _, row_id = heappop(self._timers)
            if row_id in self._timer_of:
                self.expired_rows[row_id] = None
                self._to_drop[row_id] = None
                self._invalidate(row_id)

    def rows_to_drop(self, records_max: int, *, confirmed_ms: int, newer_from: int) -> list[int]:
        """Returns the ids of expired rows, until they have `records_max` records or more.

        The clocks may have jumped ahead, so a row that has not expired by `confirmed_ms`, the
        latest trusted time, is spared. Records from the offset `newer_from` on were appended after
        the jump, and expire by the new time. If such an expiry is closer to `confirmed_ms` than to
        now, it comes from the producer's clock, and the row is spared too.
        """
        # Spared rows are due again once the trusted time has reached their expiry.
        has_time = self._budget.time_slice()
        while self._spared and self._spared[0][0] <= confirmed_ms and has_time():
            self._budget.spend(ROW_US)
            _, row_id = heappop(self._spared)
            if row_id in self.expired_rows:
                self._to_drop[row_id] = None

        rows = []
        spared = []
        has_time = self._budget.time_slice()
        for row_id in self._to_drop:
            if records_max <= 0 or not has_time():
                break
            self._budget.spend(ROW_US)
            if (row := self._queue.waiting.get(row_id)) is None:
                continue
            at_ms = row.history.expires_at_ms
            is_closer_to_now = at_ms - confirmed_ms > self._now_ms - at_ms
            expired_by_new_time = row.base_offset >= newer_from and is_closer_to_now
            if at_ms <= confirmed_ms or expired_by_new_time:
                rows.append(row_id)
                records_max -= row.bits.bit_count()
            else:
                heappush(self._spared, (at_ms, row_id))
                spared.append(row_id)
        for row_id in spared:
            del self._to_drop[row_id]
        return rows

"""Ends the leases of a queue at their deadlines."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from heapq import heapify, heappop, heappush
from typing import Generic, TypeVar

from node.delivery.queue.leader.settle_calls import SettlementBatch
from node.partition.commands import Stamp
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Lease
from node.partition.queues.turn import QueueTurn

R = TypeVar("R")

_RETRY_MS = 1_000
_STALE_MAX = 1_000  # The heap may exceed twice the number of rows by this much.
_OVERDUE_MAX = 20_000  # They take each replica 60 ms, and 200,000 records may expire together.


class Deadlines(Generic[R]):
    """Keeps a heap over `rows`, the live rows of the state machine by id. `time_of` returns the
    deadline of a row, which may rise, or 0 if it has none."""

    def __init__(self, rows: Mapping[int, R], time_of: Callable[[R], int]) -> None:
        self._rows = rows
        self._time_of = time_of
        self._heap: list[tuple[int, int]] = []  # time, id

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def next_ms(self) -> int | None:
        return self._heap[0][0] if self._heap else None

    def watch(self, row_id: int) -> None:
        """Adds a row. Stale entries stay until their time, or until there are too many."""
        if not (time_ms := self._time_of(self._rows[row_id])):
            return
        heappush(self._heap, (time_ms, row_id))
        if len(self._heap) > 2 * len(self._rows) + _STALE_MAX:
            times = ((self._time_of(row), row_id) for row_id, row in self._rows.items())
            self._heap = [(time_ms, row_id) for time_ms, row_id in times if time_ms]
            heapify(self._heap)

    def overdue(self, now_ms: int) -> tuple[int, ...]:
        """Returns the overdue rows, and returns them again a little later if they still exist. If
        there are too many for one call, `next_ms` stays in the past."""
        overdue: list[int] = []
        while self._heap and self._heap[0][0] <= now_ms and len(overdue) < _OVERDUE_MAX:
            _, row_id = heappop(self._heap)
            row = self._rows.get(row_id)
            if row is None or not (time_ms := self._time_of(row)):
                continue
            if time_ms > now_ms:
                heappush(self._heap, (time_ms, row_id))
            else:
                overdue.append(row_id)
        for row_id in overdue:  # in case the turn fails
            heappush(self._heap, (now_ms + _RETRY_MS, row_id))
        return tuple(overdue)


class LeaseExpiry(Deadlines[Lease]):
    """Orders leases by their deadlines, in log time.

    Every lease with a deadline is watched: a new one by the leader, and one that a turn extends or
    partly expires again when that turn has been applied.
    """

    def __init__(self, queue: Queue) -> None:
        super().__init__(queue.leases, lambda lease: lease.expires_at_ms)
        self.is_expiring = False  # The latest turn ends overdue leases and is not applied yet.
        self._rescheduled: tuple[int, ...] = ()

    def add_to(self, turn: QueueTurn, now: Stamp, batch: SettlementBatch) -> None:
        turn.expired = self.overdue(now.log_time_ms)
        self.is_expiring = bool(turn.expired)
        self._rescheduled = (*turn.expired, *batch.extended[::2])

    def turn_ended(self) -> None:
        self.is_expiring = False
        for lease_id in dict.fromkeys(self._rescheduled):
            if lease_id in self._rows:
                self.watch(lease_id)

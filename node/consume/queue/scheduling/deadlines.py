"""Rows of a queue by when their time is over."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from heapq import heapify, heappop, heappush
from typing import Generic, TypeVar

R = TypeVar("R")

_RETRY_MS = 1_000
_STALE_MAX = 1_000  # entries whose rows are gone, besides a share of the others
OVER_AT_ONCE = 20_000  # take each replica 60 ms; 200,000 records may expire together


class Deadlines(Generic[R]):
    """`rows` by id, as the machine has them now. `time_of` a row, 0 = never; it may rise."""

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
        """Entries of rows that are gone or have more time now stay until their time, but not too
        many."""
        if not (time_ms := self._time_of(self._rows[row_id])):
            return
        heappush(self._heap, (time_ms, row_id))
        if len(self._heap) > 2 * len(self._rows) + _STALE_MAX:
            times = ((self._time_of(row), row_id) for row_id, row in self._rows.items())
            self._heap = [(time_ms, row_id) for time_ms, row_id in times if time_ms]
            heapify(self._heap)

    def over(self, now_ms: int) -> tuple[int, ...]:
        """Whose time is over. They are told again a little later, unless they are gone by then. Not
        all if they are many: then `next_ms` is past."""
        over: list[int] = []
        while self._heap and self._heap[0][0] <= now_ms and len(over) < OVER_AT_ONCE:
            _, row_id = heappop(self._heap)
            row = self._rows.get(row_id)
            if row is None or not (time_ms := self._time_of(row)):
                continue
            if time_ms > now_ms:
                heappush(self._heap, (time_ms, row_id))
            else:
                over.append(row_id)
        for row_id in over:  # in case the turn comes to nothing
            heappush(self._heap, (now_ms + _RETRY_MS, row_id))
        return tuple(over)

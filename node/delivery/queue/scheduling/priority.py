"""Orders ready rows by priority, then by rank, without starving low priorities."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from heapq import heappop, heappush

OVERTAKES_MAX = 7
_STALE_MAX = 64


class PriorityPolicy:
    """Chooses the next among the ready rows of one tenant.

    After OVERTAKES_MAX leases have overtaken the oldest record, the next lease serves the oldest
    row. It is no larger than their average, so old records get at most an eighth of the deliveries.
    """

    __slots__ = ("_heaps", "_is_overtaking", "_overtakes", "_overtaking_records", "_ranks")

    def __init__(self) -> None:
        # By priority: the rank of each row, and a heap that may have stale entries.
        self._ranks: dict[int, dict[int, int]] = {}
        self._heaps: dict[int, list[tuple[int, int]]] = {}
        self._is_overtaking = False
        self._overtakes = self._overtaking_records = 0

    def __bool__(self) -> bool:
        return bool(self._ranks)

    def put(self, row_id: int, priority: int, rank: int) -> None:
        ranks = self._ranks.setdefault(priority, {})
        if ranks.get(row_id) != rank:
            ranks[row_id] = rank
            heap = self._heaps.setdefault(priority, [])
            heappush(heap, (rank, row_id))
            if len(heap) > 2 * len(ranks) + _STALE_MAX:
                heap[:] = sorted((first, row) for row, first in ranks.items())

    def remove(self, row_id: int, priority: int) -> None:
        del self._ranks[priority][row_id]
        if not self._ranks[priority]:
            del self._ranks[priority], self._heaps[priority]

    def next(self) -> tuple[int, int]:
        """Returns the next row and the most records that its lease may have."""
        urgent = self._first(max(self._heaps))
        oldest = min(map(self._first, self._heaps))
        self._is_overtaking = urgent != oldest and self._overtakes < OVERTAKES_MAX
        if self._is_overtaking or urgent == oldest:
            return urgent[1], sys.maxsize
        return oldest[1], self._overtaking_records // OVERTAKES_MAX

    def next_strictly(self) -> tuple[int, int | None]:
        """Returns the most urgent row, and the rank of the next one with its priority."""
        priority = max(self._heaps)
        _, row_id = first = self._first(priority)
        if len(self._ranks[priority]) == 1:
            return row_id, None
        heap = self._heaps[priority]
        while self._first(priority) == first:
            heappop(heap)
        following, _ = heap[0]
        heappush(heap, first)
        return row_id, following

    def in_strict_order(self) -> Iterator[tuple[int, int, int]]:
        """Yields the negated priority, the rank and the id of each row, as far as it is read."""
        for priority in sorted(self._heaps, reverse=True):
            heap, ranks, last = self._heaps[priority], self._ranks[priority], None
            frontier = [(self._first(priority), 0)]  # entries of the heap, with their positions
            while frontier:
                entry, at = heappop(frontier)
                for child in range(2 * at + 1, min(2 * at + 3, len(heap))):
                    heappush(frontier, (heap[child], child))
                if entry != last and ranks.get(entry[1]) == entry[0]:
                    yield -priority, *entry
                last = entry

    def charge(self, records: int) -> None:
        """Records a lease from the row that `next` returned."""
        if self._is_overtaking:
            self._overtakes += 1
            self._overtaking_records += records
        else:
            self._overtakes = self._overtaking_records = 0

    def _first(self, priority: int) -> tuple[int, int]:
        heap, ranks = self._heaps[priority], self._ranks[priority]
        while ranks.get(heap[0][1]) != heap[0][0]:
            heappop(heap)
        return heap[0]

"""Orders ready rows by priority, then by offset, without starving low priorities."""

from __future__ import annotations

import sys
from heapq import heappop, heappush

OVERTAKES_MAX = 7
_STALE_MAX = 64


class PriorityPolicy:
    """Chooses the next among the ready rows of one tenant.

    After OVERTAKES_MAX leases have overtaken the oldest record, the next lease serves the oldest
    row. It is no larger than their average, so old records get at most an eighth of the deliveries.
    """

    __slots__ = ("_heaps", "_is_overtaking", "_offsets", "_overtakes", "_overtaking_records")

    def __init__(self) -> None:
        # By priority: the first ready offset of each row, and a heap that may have stale entries.
        self._offsets: dict[int, dict[int, int]] = {}
        self._heaps: dict[int, list[tuple[int, int]]] = {}
        self._is_overtaking = False
        self._overtakes = self._overtaking_records = 0

    def __bool__(self) -> bool:
        return bool(self._offsets)

    def put(self, row_id: int, priority: int, offset: int) -> None:
        offsets = self._offsets.setdefault(priority, {})
        if offsets.get(row_id) != offset:
            offsets[row_id] = offset
            heap = self._heaps.setdefault(priority, [])
            heappush(heap, (offset, row_id))
            if len(heap) > 2 * len(offsets) + _STALE_MAX:
                heap[:] = sorted((first, row) for row, first in offsets.items())

    def remove(self, row_id: int, priority: int) -> None:
        del self._offsets[priority][row_id]
        if not self._offsets[priority]:
            del self._offsets[priority], self._heaps[priority]

    def next(self) -> tuple[int, int]:
        """Returns the next row and the most records that its lease may have."""
        urgent = self._first(max(self._heaps))
        oldest = min(map(self._first, self._heaps))
        self._is_overtaking = urgent != oldest and self._overtakes < OVERTAKES_MAX
        if self._is_overtaking or urgent == oldest:
            return urgent[1], sys.maxsize
        return oldest[1], self._overtaking_records // OVERTAKES_MAX

    def next_strictly(self) -> tuple[int, int | None]:
        """Returns the most urgent row, and the offset at which another of its priority is due."""
        priority = max(self._heaps)
        _, row_id = first = self._first(priority)
        if len(self._offsets[priority]) == 1:
            return row_id, None
        heap = self._heaps[priority]
        while self._first(priority) == first:
            heappop(heap)
        following, _ = heap[0]
        heappush(heap, first)
        return row_id, following

    def charge(self, records: int) -> None:
        """Records a lease from the row that `next` returned."""
        if self._is_overtaking:
            self._overtakes += 1
            self._overtaking_records += records
        else:
            self._overtakes = self._overtaking_records = 0

    def _first(self, priority: int) -> tuple[int, int]:
        heap, offsets = self._heaps[priority], self._offsets[priority]
        while offsets.get(heap[0][1]) != heap[0][0]:
            heappop(heap)
        return heap[0]

"""Orders a part of a queue's available records by priority, and then by offset.

A waiting row holds records that share their priority, due time and expiry. Bit n of its `bits`
stands for the offset `base_offset + n`.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import islice

from node.delivery.queue.scheduling.ready_rows import ReadyRows
from node.delivery.queue.targeting.available import AvailableRows
from node.partition.offset_bits import first_bit, lowest

_STALE_MAX = 1_000
_COUNTED_ROWS_MAX = 32

Head = tuple[int, int, int]  # negated priority, offset, row id


class Lane:
    """Holds the records that were added, for as long as they are available.

    `mask` hides some of a row's records for a while. A lane finds out by itself that records are
    gone or hidden, so leasing costs nothing in other lanes. Records that `mask` reveals again must
    be announced with `queue`.
    """

    __slots__ = ("_available", "_heap", "_mask", "_queued", "bits")

    def __init__(self, available: AvailableRows, mask: Callable[[int], int] | None = None) -> None:
        self.bits: dict[int, int] = {}  # by row
        self._available = available
        self._mask = mask
        self._heap: list[Head] = []
        self._queued: dict[int, int] = {}  # the offset of each row's valid entry in the heap

    def add(self, row_id: int, bits: int) -> None:
        if len(self.bits) > 2 * len(self._available.bits) + _STALE_MAX:
            self.bits = {n: one for n, one in self.bits.items() if n in self._available.bits}
            self._queued = {n: one for n, one in self._queued.items() if n in self.bits}
        self.bits[row_id] = self.bits.get(row_id, 0) | bits
        self.queue(row_id)

    def discard(self, row_id: int, bits: int) -> None:
        if rest := self.bits.get(row_id, 0) & ~bits:
            self.bits[row_id] = rest
        else:
            self.bits.pop(row_id, None)

    def queue(self, row_id: int) -> None:
        if not (bits := self.visible(row_id)):
            return
        row = self._available.rows[row_id]
        offset = row.base_offset + first_bit(bits)
        if offset < self._queued.get(row_id, offset + 1):
            if len(self._heap) > 2 * len(self._queued) + _STALE_MAX:
                self._heap = [one for one in self._heap if self._queued.get(one[2]) == one[1]]
                heapify(self._heap)
            self._queued[row_id] = offset
            heappush(self._heap, (-row.history.priority, offset, row_id))

    def visible(self, row_id: int) -> int:
        bits = self.bits.get(row_id, 0) & self._available.bits.get(row_id, 0)
        return bits & self._mask(row_id) if bits and self._mask is not None else bits

    def head(self) -> Head | None:
        """Returns the first visible record."""
        heap, available = self._heap, self._available
        while heap:
            _, offset, row_id = heap[0]
            if self._queued.get(row_id) != offset:
                heappop(heap)
                continue
            bits = self.visible(row_id)
            if bits and available.rows[row_id].base_offset + first_bit(bits) == offset:
                return heap[0]
            heappop(heap)
            del self._queued[row_id]
            self.discard(row_id, ~available.bits.get(row_id, 0))
            self.queue(row_id)
        return None

    def head_besides(self, row_id: int) -> Head | None:
        """Returns the first visible record of the other rows."""
        if (first := self.head()) is None or first[2] != row_id:
            return first
        heappop(self._heap)
        del self._queued[row_id]
        following = self.head()
        self.queue(row_id)
        return following

    def count(self) -> int:
        """Returns the number of visible records, which is too low if there are many rows."""
        rows = {row_id for _, _, row_id in islice(self._heap, _COUNTED_ROWS_MAX)}
        return sum(self.visible(row_id).bit_count() for row_id in rows)

    @property
    def has_many_rows(self) -> bool:
        return len(self._queued) >= _COUNTED_ROWS_MAX


class FairLane:
    """Offers the ready records as a Lane does, but those of the tenant whose turn it is."""

    def __init__(self, available: AvailableRows, ready: ReadyRows) -> None:
        self._available = available
        self._ready = ready

    def head(self) -> Head | None:
        if not self._ready:
            return None
        row_id, bits, _ = self._ready.next()
        row = self._available.rows[row_id]
        return -row.history.priority, row.base_offset + first_bit(bits), row_id

    def visible(self, _row_id: int) -> int:
        """Returns the records of the head's row that come before those of all other rows."""
        _, bits, records_max = self._ready.next()
        return lowest(bits, records_max)

    def head_besides(self, _row_id: int) -> None:
        return None

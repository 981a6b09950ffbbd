"""Indexes by offset the waiting records that some consumer could receive now.

A waiting row holds records that share their priority, due time and tenant. Bit n of its `bits`
stands for the offset `base_offset + n`. A *block* is a fixed range of consecutive offsets.

A *lane* orders a part of these records by priority, and then by offset.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Collection
from heapq import heapify, heappop, heappush
from itertools import islice
from weakref import WeakSet

from node.delivery.queue.scheduling.ready_rows import ReadyRows
from node.delivery.queue.targeting.equality_index import EqualityIndex
from node.partition.offset_bits import first_bit, lowest, range_bits
from node.partition.queues.rows import Waiting

BLOCK_OFFSETS = 4_096

_STALE_MAX = 1_000  # obsolete entries in a lane
_COUNTED_ROWS_MAX = 32

# The first visible record of a row, as (negated priority, offset, row id). The lowest goes first.
Head = tuple[int, int, int]


class AvailableRows:
    """Holds the records that are due, unexpired and not held back by key order.

    They include records that wait for a particular consumer, unlike the *ready* records, which any
    consumer may take. `put` calls `changed` with the row's id, the row and the bits it has gained.
    """

    def __init__(self, changed: Callable[[int, Waiting, int], None]) -> None:
        self.rows: dict[int, Waiting] = {}
        self.bits: dict[int, int] = {}  # the available records, by row id; never 0
        self.end = 0  # Every record that was ever available lies below this offset.
        self.ends: dict[int, int] = {}  # `end` for the records of each priority
        self.equalities = EqualityIndex()
        self.block_bits: dict[int, int] = {}  # results of `bits_in`, until the block gains records
        self._changed = changed
        self._blocks: dict[int, dict[int, None]] = {}  # row ids by block; no block is empty
        self._block_order: list[int] = []  # the keys of `_blocks`, sorted
        self._blocks_of: dict[int, range] = {}  # by row
        self._lanes = WeakSet[Lane]()
        self._removed_rows = 0  # since the lanes were last emptied

    def add_lane(self, lane: Lane) -> None:
        self._lanes.add(lane)

    def put(self, row_id: int, row: Waiting, bits: int) -> None:
        """Sets which records of a row are available."""
        if not bits:
            self.remove(row_id)
            return
        gained = bits & ~self.bits.get(row_id, 0)
        self.rows[row_id] = row
        self.bits[row_id] = bits
        if gained:
            end = row.base_offset + bits.bit_length()
            priority = row.history.priority
            self.end = max(self.end, end)
            self.ends[priority] = max(self.ends.get(priority, 0), end)
            first = row.base_offset + first_bit(bits)
            blocks = range(first // BLOCK_OFFSETS, (end - 1) // BLOCK_OFFSETS + 1)
            self._set_blocks(row_id, blocks)
        self._changed(row_id, row, gained)

    def take(self, row_id: int, bits: int) -> None:
        """Removes records that the update being planned takes from their row."""
        if rest := self.bits.get(row_id, 0) & ~bits:
            self.bits[row_id] = rest
        else:
            self.remove(row_id)

    def remove(self, row_id: int) -> None:
        if self.bits.pop(row_id, 0):
            del self.rows[row_id]
            self._set_blocks(row_id, range(0))
            self._removed_rows += 1
            if not self.bits and self._removed_rows > _STALE_MAX:
                # Lanes drop rows only while they are used, which may never follow a purge.
                self._removed_rows = 0
                for lane in self._lanes:
                    lane.clear()

    def block_from(self, offset: int) -> tuple[int, Collection[int]]:
        """Returns the end and the rows of the first block that has records from `offset` on."""
        at = bisect_left(self._block_order, offset // BLOCK_OFFSETS)
        if at == len(self._block_order):
            return self.end, ()
        block = self._block_order[at]
        return min(self.end, (block + 1) * BLOCK_OFFSETS), self._blocks[block]

    def locate(self, offset: int) -> tuple[int, int]:
        """Returns the block of an offset, and its offset delta in that block."""
        return divmod(offset, BLOCK_OFFSETS)

    def bits_in(self, block: int) -> int:
        """Returns the offset deltas of a block's records, and perhaps of some that have left
        since."""
        if (bits := self.block_bits.get(block)) is None:
            bits = 0
            first = block * BLOCK_OFFSETS
            for row_id in self._blocks[block]:
                row_bits = self.bits[row_id]
                shift = self.rows[row_id].base_offset - first  # A row may begin before the block.
                bits |= row_bits << shift if shift > 0 else row_bits >> -shift
            bits = self.block_bits[block] = bits & range_bits(0, BLOCK_OFFSETS)
            self.equalities.prune(block, bits.bit_count())
        return bits

    def _set_blocks(self, row_id: int, blocks: range) -> None:
        """Lists the row under exactly these blocks, and drops the blocks that become empty."""
        old_blocks = self._blocks_of.pop(row_id, range(0))
        if blocks:
            self._blocks_of[row_id] = blocks
        for block in blocks:
            if block not in self._blocks:
                self._blocks[block] = {}
                insort(self._block_order, block)
            self._blocks[block][row_id] = None
            self.block_bits.pop(block, None)
        for block in old_blocks:
            if block not in blocks:
                del self._blocks[block][row_id]
                if not self._blocks[block]:
                    del self._blocks[block]
                    self.block_bits.pop(block, None)
                    self.equalities.forget(block)
                    del self._block_order[bisect_left(self._block_order, block)]


class Lane:
    """A priority queue over some of the available records, such as the matches of a selector.

    A record is *visible* if it was added, is still available, and is among the bits that `mask`
    returns for its row. A lane skips other records lazily, in `head`, so leasing costs nothing in
    other lanes. When `mask` reveals records again, the owner must call `queue` for their row.
    """

    __slots__ = ("__weakref__", "_available", "_heap", "_mask", "_queued", "bits")

    def __init__(self, available: AvailableRows, mask: Callable[[int], int] | None = None) -> None:
        self.bits: dict[int, int] = {}  # the added records, by row id
        self._available = available
        self._mask = mask
        self._heap: list[Head] = []
        self._queued: dict[int, int] = {}  # the offset of each row's valid entry in the heap
        available.add_lane(self)

    def clear(self) -> None:
        self.bits.clear()
        self._heap.clear()
        self._queued.clear()

    def add(self, row_id: int, bits: int) -> None:
        if len(self.bits) > 2 * len(self._available.bits) + _STALE_MAX:
            self._drop_unavailable_rows()
        self.bits[row_id] = self.bits.get(row_id, 0) | bits
        self.queue(row_id)

    def _drop_unavailable_rows(self) -> None:
        available = self._available.bits
        self.bits = {row_id: bits for row_id, bits in self.bits.items() if row_id in available}
        self._queued = {
            row_id: offset for row_id, offset in self._queued.items() if row_id in self.bits
        }

    def discard(self, row_id: int, bits: int) -> None:
        if rest := self.bits.get(row_id, 0) & ~bits:
            self.bits[row_id] = rest
        else:
            self.bits.pop(row_id, None)

    def queue(self, row_id: int) -> None:
        """Puts the row into the heap at its first visible record, unless it is queued earlier."""
        bits = self.visible(row_id)
        if not bits:
            return
        row = self._available.rows[row_id]
        offset = row.base_offset + first_bit(bits)
        queued_offset = self._queued.get(row_id)
        if queued_offset is None or offset < queued_offset:
            if len(self._heap) > 2 * len(self._queued) + _STALE_MAX:
                self._drop_stale_entries()
            self._queued[row_id] = offset
            heappush(self._heap, (-row.history.priority, offset, row_id))

    def _drop_stale_entries(self) -> None:
        self._heap = [
            (order, offset, row_id)
            for order, offset, row_id in self._heap
            if self._queued.get(row_id) == offset
        ]
        heapify(self._heap)

    def visible(self, row_id: int) -> int:
        bits = self.bits.get(row_id, 0) & self._available.bits.get(row_id, 0)
        return bits & self._mask(row_id) if bits and self._mask is not None else bits

    def head(self) -> Head | None:
        """Returns the first visible record."""
        heap = self._heap
        available = self._available
        while heap:
            _, offset, row_id = heap[0]
            if self._queued.get(row_id) != offset:  # The entry is obsolete.
                heappop(heap)
                continue
            bits = self.visible(row_id)
            if bits and available.rows[row_id].base_offset + first_bit(bits) == offset:
                return heap[0]
            # That record is taken or hidden, so the row is queued again at its next one.
            heappop(heap)
            del self._queued[row_id]
            unavailable = ~available.bits.get(row_id, 0)
            self.discard(row_id, unavailable)
            self.queue(row_id)
        return None

    def head_besides(self, row_id: int) -> Head | None:
        """Returns the first visible record of the other rows."""
        if (first := self.head()) is None:
            return None
        _, _, first_row_id = first
        if first_row_id != row_id:
            return first
        # Take the row out of the heap to see what follows, and then put it back.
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
        """Returns None, because `visible` already ends before the records of other rows."""
        return None

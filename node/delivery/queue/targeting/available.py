"""Indexes by offset the waiting records that some consumer could receive now.

A waiting row holds records that share their priority, due time and expiry. Bit n of its `bits`
stands for the offset `base_offset + n`. A *block* is a fixed range of consecutive offsets.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Collection

from node.delivery.queue.targeting.equality_index import EqualityIndex
from node.partition.offset_bits import first_bit, run_bits
from node.partition.queues.rows import Waiting

BLOCK_OFFSETS = 4_096


class AvailableRows:
    """Holds the records that are due, unexpired and not held back by key order.

    Unlike the ready records, they include those that wait for a particular consumer. `changed` is
    called for each row that is put, with the records that it has gained.
    """

    def __init__(self, changed: Callable[[int, Waiting, int], None]) -> None:
        self.rows: dict[int, Waiting] = {}
        self.bits: dict[int, int] = {}  # by row; never 0
        self.end = 0  # Every record that was ever available lies below this offset.
        self.ends: dict[int, int] = {}  # the same by priority
        self.equalities = EqualityIndex()
        self.block_bits: dict[int, int] = {}  # results of `bits_in`, until the block gains records
        self._changed = changed
        self._blocks: dict[int, dict[int, None]] = {}  # row ids; no block is empty
        self._block_order: list[int] = []
        self._blocks_of: dict[int, range] = {}  # by row

    def put(self, row_id: int, row: Waiting, bits: int) -> None:
        if not bits:
            self.remove(row_id)
            return
        gained = bits & ~self.bits.get(row_id, 0)
        self.rows[row_id], self.bits[row_id] = row, bits
        if gained:
            end, priority = row.base_offset + bits.bit_length(), row.history.priority
            self.end = max(self.end, end)
            self.ends[priority] = max(self.ends.get(priority, 0), end)
            first = row.base_offset + first_bit(bits)
            self._place(row_id, range(first // BLOCK_OFFSETS, (end - 1) // BLOCK_OFFSETS + 1))
        self._changed(row_id, row, gained)

    def take(self, row_id: int, bits: int) -> None:
        """Removes records that the turn being planned takes from their row."""
        if rest := self.bits.get(row_id, 0) & ~bits:
            self.bits[row_id] = rest
        else:
            self.remove(row_id)

    def remove(self, row_id: int) -> None:
        if self.bits.pop(row_id, 0):
            del self.rows[row_id]
            self._place(row_id, range(0))

    def block_from(self, offset: int) -> tuple[int, Collection[int]]:
        """Returns the end and the rows of the first block that has records from `offset` on."""
        at = bisect_left(self._block_order, offset // BLOCK_OFFSETS)
        if at == len(self._block_order):
            return self.end, ()
        block = self._block_order[at]
        return min(self.end, (block + 1) * BLOCK_OFFSETS), self._blocks[block]

    def locate(self, offset: int) -> tuple[int, int]:
        """Returns the block of an offset, and its place in that block."""
        return divmod(offset, BLOCK_OFFSETS)

    def bits_in(self, block: int) -> int:
        """Returns the places of a block's records, and perhaps of some that have left since."""
        if (bits := self.block_bits.get(block)) is None:
            bits, first = 0, block * BLOCK_OFFSETS
            for row_id in self._blocks[block]:
                shift = self.rows[row_id].base_offset - first
                bits |= self.bits[row_id] << shift if shift > 0 else self.bits[row_id] >> -shift
            bits = self.block_bits[block] = bits & run_bits(0, BLOCK_OFFSETS)
            self.equalities.prune(block, bits.bit_count())
        return bits

    def _place(self, row_id: int, blocks: range) -> None:
        before = self._blocks_of.pop(row_id, range(0))
        if blocks:
            self._blocks_of[row_id] = blocks
        for block in blocks:
            if block not in self._blocks:
                self._blocks[block] = {}
                insort(self._block_order, block)
            self._blocks[block][row_id] = None
            self.block_bits.pop(block, None)
        for block in before:
            if block not in blocks:
                del self._blocks[block][row_id]
                if not self._blocks[block]:
                    del self._blocks[block]
                    self.block_bits.pop(block, None)
                    self.equalities.forget(block)
                    del self._block_order[bisect_left(self._block_order, block)]

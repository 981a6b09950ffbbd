"""Holds the dead letters that a queue keeps because they have nowhere to go.

A dead letter in transit has a number, is unsettled, and takes one of a limited number of rows. That
does not suit letters that may stay for months. The leader therefore moves those here. A kept letter
is settled, so the queue goes on as if it had left, but its record stays in the partition. If it is
*resumed*, it is in transit again under a new number.

Without numbers, letters can share a row in whatever order they fail. The table first has a row for
each failure, then one for each reason and block of offsets, and finally one for each cause and
block. A letter then takes about two bits.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from node.partition.accounts.account import Cause
from node.partition.offset_bits import BLOCK_OFFSETS, split_by_block
from node.partition.queues.rows import ROWS_PER_BLOCK, DeadLetters, History
from node.partition.queues.tables import RowIds, RowTable

DETAILED_ROWS_MAX = 10_000
ROWS_WITH_REASONS_MAX = 12_000
REASON_NOT_KEPT = "the reason was not kept"

_ShareKey = tuple[int, Cause, str]  # base offset, cause, reason


class KeptLetterTable(RowTable[DeadLetters]):
    """Invariants:
    - Each row has the `first_number` 0, by which a checkpoint tells it from a row in transit.
    - `blocks` has the offsets of all rows, as bits by block number, and no empty entry.

    `resumed_records` counts the letters that have got another number.
    """

    __slots__ = ("_shareable", "blocks", "resumed_records")

    def __init__(self, ids: RowIds) -> None:
        super().__init__(ids)
        self.blocks: dict[int, int] = {}
        self.resumed_records = 0
        # This depends only on the rows, so that a restored replica chooses the same one to share.
        self._shareable: dict[_ShareKey, list[int]] = {}

    def keep(self, row: DeadLetters, bits: int) -> None:
        """Adds these letters of a row in transit, in as much detail as there is room for."""
        if len(self) < DETAILED_ROWS_MAX:
            self.add(replace(row, bits=bits, first_number=0, gaps=0))
            return
        for number, part in split_by_block(row.base_offset, bits):
            self._share(row, number * BLOCK_OFFSETS, part)

    def _share(self, row: DeadLetters, base_offset: int, bits: int) -> None:
        reason = row.reason
        is_new = (base_offset, row.cause, reason) not in self._shareable
        is_consumers_text = row.cause not in (Cause.TTL, Cause.LENGTH_LIMIT)
        if is_new and is_consumers_text and len(self) >= ROWS_WITH_REASONS_MAX:
            reason = REASON_NOT_KEPT
        row_ids = self._shareable.get((base_offset, row.cause, reason))
        if row_ids is None:
            history = History(row.history.delivery_count, row.history.failed_attempts)
            at_ms = row.given_up_at_ms
            self.add(DeadLetters(base_offset, bits, history, 0, at_ms, reason, b"", row.cause))
            return
        row_id = row_ids[0]
        self[row_id] = replace(self[row_id], bits=self[row_id].bits | bits)
        self.records += bits.bit_count()
        self._note_change(row_id, base_offset, bits)

    def add(self, row: DeadLetters, row_id: int = 0) -> None:
        if not row_id:
            row_id = self.ids.allocate()
        self[row_id] = row
        self.records += row.bits.bit_count()
        self._toggle(row.base_offset, row.bits)
        if (key := _share_key(row)) is not None:
            self._shareable.setdefault(key, []).append(row_id)

    def remove(self, row_id: int, row: DeadLetters, bits: int) -> None:
        self.records -= bits.bit_count()
        self._note_change(row_id, row.base_offset, bits)
        if row.bits != bits:
            self[row_id] = replace(row, bits=row.bits ^ bits)
            return
        del self[row_id]
        if (key := _share_key(row)) is not None:
            self._shareable[key].remove(row_id)
            if not self._shareable[key]:
                del self._shareable[key]

    def _note_change(self, row_id: int, base_offset: int, bits: int) -> None:
        self.ids.changed_blocks[row_id // ROWS_PER_BLOCK] = None
        self._toggle(base_offset, bits)

    def _toggle(self, base_offset: int, bits: int) -> None:
        for number, part in split_by_block(base_offset, bits):
            if block := self.blocks.get(number, 0) ^ part:
                self.blocks[number] = block
            else:
                del self.blocks[number]

    def offsets(self) -> Iterator[tuple[int, int]]:
        """Yields the base offset and the bits of each block that has letters."""
        return ((number * BLOCK_OFFSETS, bits) for number, bits in self.blocks.items())

    def among(self, base: int, count: int) -> int:
        """Returns the letters from `base` on as bits, for at least `count` offsets."""
        first, skipped = divmod(base, BLOCK_OFFSETS)
        bits = 0
        for index in range((skipped + count) // BLOCK_OFFSETS + 1):
            bits |= self.blocks.get(first + index, 0) << index * BLOCK_OFFSETS
        return bits >> skipped


def _share_key(row: DeadLetters) -> _ShareKey | None:
    """Returns None if the row has details that other letters must not get."""
    if row.base_offset % BLOCK_OFFSETS or row.headers or row.history.attempts:
        return None
    return row.base_offset, row.cause, row.reason

"""Holds the dead letters that a queue keeps because they have nowhere to go.

A dead letter in transit has a number, is unsettled, and takes one of a limited number of rows. That
does not suit letters that may stay for months. The leader therefore moves those here. A kept letter
is settled, so the queue goes on as if it had left, but its record stays in the partition. If it is
*resumed*, it is in transit again under a new number.

Without numbers, letters can share a row in whatever order they fail. The table first has a row for
each failure. Further letters share rows within a block of offsets, and their reasons, headers and
histories stay on disk (stored_failures.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from node.partition.accounts.account import Cause
from node.partition.offset_bits import BLOCK_OFFSETS, first_bit, split_by_block
from node.partition.queues.rows import ROWS_PER_BLOCK, DeadLetters, History, encode_rows
from node.partition.queues.stored_failures import SegmentStore, StoredFailures, encode_failure
from node.partition.queues.tables import RowIds, RowTable

DETAILED_ROWS_MAX = 1_000
REASON_LOST = "the reason was lost with a damaged disk"
# A shared row's failures are read and written as a whole. It takes another letter while it has
# fewer than this many, and while as many failures like the new one would be below this size.
_SHARED_LETTERS_MAX = 256
_SHARED_BYTES_MAX = 256 << 10
# An update resumes further rows until it has reached one of these.
_RESUMED_FAILURES_MAX = 1_000
_RESUMED_BYTES_MAX = 256 << 10

_ShareKey = tuple[int, Cause]  # base offset, cause


class KeptLetterTable(RowTable[DeadLetters]):
    """Invariants:
    - Each row has the `first_number` 0, by which a checkpoint tells it from a row in transit.
    - `blocks` has the offsets of all rows, as bits by block number, and no empty entry.
    - A row is shared if its id is in `failures`. It then begins at a block.

    `resumed_records` counts the letters that have got another number.
    """

    __slots__ = ("_shared", "blocks", "failures", "resumed_records")

    def __init__(self, ids: RowIds) -> None:
        super().__init__(ids)
        self.blocks: dict[int, int] = {}
        self.failures = StoredFailures()
        self.resumed_records = 0
        # This depends only on the rows, so that a restored replica chooses the same one to share.
        self._shared: dict[_ShareKey, list[int]] = {}

    def keep(self, row: DeadLetters, bits: int, store: SegmentStore | None) -> None:
        """Adds these letters of a row in transit."""
        if len(self) < DETAILED_ROWS_MAX:
            self.add(_with_letters(row, row.base_offset, bits))
            return
        for number, part in split_by_block(row.base_offset, bits):
            self._share(row, number * BLOCK_OFFSETS, part, store)

    def _share(
        self, row: DeadLetters, base_offset: int, bits: int, store: SegmentStore | None
    ) -> None:
        skipped = first_bit(bits)
        encoded = encode_failure(_with_letters(row, base_offset + skipped, bits >> skipped))
        letters_max = min(_SHARED_LETTERS_MAX, _SHARED_BYTES_MAX // len(encoded))
        row_ids = self._shared.get((base_offset, row.cause))
        if row_ids and self[row_ids[-1]].bits.bit_count() < letters_max:
            row_id = row_ids[-1]
            self.failures.add(row_id, encoded, store)
            self[row_id] = _with_letters(self[row_id], base_offset, self[row_id].bits | bits)
            self.records += bits.bit_count()
            self._note_change(row_id, base_offset, bits)
            return
        row_id = self.ids.allocate()
        self.failures.add(row_id, encoded, store)
        history = History(row.history.delivery_count, row.history.failed_attempts)
        at_ms = row.given_up_at_ms
        self.add(DeadLetters(base_offset, bits, history, 0, at_ms, "", b"", row.cause), row_id)

    def add(self, row: DeadLetters, row_id: int = 0) -> None:
        if not row_id:
            row_id = self.ids.allocate()
        self[row_id] = row
        self.records += row.bits.bit_count()
        self._toggle(row.base_offset, row.bits)
        if row_id in self.failures:
            self._shared.setdefault((row.base_offset, row.cause), []).append(row_id)

    def remove(self, row_id: int, row: DeadLetters, bits: int) -> None:
        self.records -= bits.bit_count()
        self._note_change(row_id, row.base_offset, bits)
        is_shared = row_id in self.failures
        if is_shared:
            self.failures.note_removal(row_id, is_last=row.bits == bits)
        if row.bits != bits:
            self[row_id] = replace(row, bits=row.bits ^ bits)
            return
        del self[row_id]
        if is_shared:
            key = row.base_offset, row.cause
            self._shared[key].remove(row_id)
            if not self._shared[key]:
                del self._shared[key]

    def failures_of(self, row_id: int, store: SegmentStore | None) -> list[DeadLetters]:
        """Returns a row's letters with all their details, or nothing if the row has left."""
        if (row := self.get(row_id)) is None:
            return []
        if row_id not in self.failures:
            return [row]
        failures = self.failures.read(row_id, row, store)
        described = sum(one.bits << (one.base_offset - row.base_offset) for one in failures)
        if described != row.bits:
            failures.append(replace(row, bits=row.bits ^ described, reason=REASON_LOST))
        return failures

    def resumptions(self, row_ids: Iterable[int], store: SegmentStore | None) -> Iterator[bytes]:
        """Yields the values of `QueueUpdate.resumed_letters` that resume these rows."""
        resumed: list[tuple[int, DeadLetters]] = []
        size = 0
        for row_id in row_ids:
            for failure in self.failures_of(row_id, store):
                resumed.append((row_id, failure))
                size += len(encode_failure(failure))
            if len(resumed) >= _RESUMED_FAILURES_MAX or size >= _RESUMED_BYTES_MAX:
                yield encode_rows(resumed)
                resumed = []
                size = 0
        if resumed:
            yield encode_rows(resumed)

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


def _with_letters(row: DeadLetters, base_offset: int, bits: int) -> DeadLetters:
    """Returns a kept row with the details of `row`. The constructor is faster than replace()."""
    at_ms = row.given_up_at_ms
    return DeadLetters(base_offset, bits, row.history, 0, at_ms, row.reason, row.headers, row.cause)

"""Searches a queue's available records for those that match one selector.

A waiting row holds records that share their priority, due time and tenant. Bit n of its `bits`
stands for the offset `base_offset + n`. A *block* is a fixed range of consecutive offsets.
A *lane* orders records by priority and offset, and its *head* is the first of them.
`below(row, offset)` selects the row's records below an offset. The *equality index* knows of some
records, from earlier scans, that they cannot match.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Values, compile_selector
from node.base.work.pace import time_slice
from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.targeting.available import AvailableRows, Head, Lane
from node.delivery.queue.targeting.equality_index import IndexedSelector
from node.partition.offset_bits import lowest, offsets_of
from node.partition.queues.rows import Waiting, below
from node.store.replica.fetching import until_miss
from quorumq.v1.records_pb2 import Record

_MATCHES_AHEAD_MAX = 2_048
_BEHIND_ROWS_MAX = 10_000  # With more, the scan begins again instead of remembering them.
_STEP_NS = 1_000_000  # Scans take turns after this long.
_STEP_RECORDS_MAX = 333  # candidates for one step

NewRecord = tuple[int, int, Values]  # row id, the record's bit in it, and what selectors can test


def records_from(
    offset: int, available: AvailableRows, reader: BatchReader
) -> list[NewRecord] | None:
    """Decodes the available records from this offset on, once for all scans. Returns None if they
    are offloaded, or too large for one time slice."""
    decoded = []
    has_time = reader.budget.time_slice()
    while offset < available.end:
        block_end, row_ids = available.block_from(offset)
        for row_id in row_ids:
            row = available.rows[row_id]
            bits = available.bits[row_id] & below(row, block_end) & ~below(row, offset)
            for record_offset in offsets_of(row.base_offset, bits):
                if record_offset < reader.store.machine.local_offset or not has_time():
                    return None
                stored = reader.find(record_offset)
                record = reader.records(stored)[record_offset - stored.base_offset]
                values = selector_lookup(record, row.history.delivery_count + 1)
                decoded.append((row_id, 1 << (record_offset - row.base_offset), values))
        offset = block_end
    return decoded


class SelectorScan:
    """Moves through the records in offset order, and remembers only those that match.

    Every available record below `position` has been evaluated, is excluded by the equality index or
    is in `unexamined`. A record that becomes available behind the position, such as a retry, is
    added there. `mask` hides records from `matches` without forgetting them.

    Each `step` evaluates some of `unexamined`, and adds those that match to `matches`. When none is
    left, it moves `position` past the next block and refills `unexamined` from that.

    `consumers` and `callers` use the scan now, which was last used at loop time `used_at`.
    """

    def __init__(self, text: str, available: AvailableRows, mask: Callable[[int], int]) -> None:
        self.consumers: dict[AttachedConsumer, None] = {}
        self.callers = 0
        self.used_at = 0.0
        self._text = text
        self._mask = mask
        self.restart(available)

    def restart(self, available: AvailableRows) -> None:
        self.position = 0
        self.evaluations = 0
        self.matches = Lane(available, self._mask)
        self.unexamined = Lane(available)
        self._available = available
        self._selector: IndexedSelector | None = None

    def row_changed(self, row_id: int, row: Waiting, gained: int) -> None:
        """Follows a change of a row, of which the `gained` records have become available."""
        behind = gained & below(row, self.position) if gained else 0
        if behind:
            self.unexamined.add(row_id, behind)
            if len(self.unexamined.bits) > _BEHIND_ROWS_MAX and row.history.delivery_count:
                self.restart(self._available)
        if row_id in self.matches.bits:
            self.matches.queue(row_id)

    @property
    def is_complete(self) -> bool:
        return self.position >= self._available.end and self.unexamined.head() is None

    def is_certain(self, head: Head) -> bool:
        """Returns whether no record that has yet to be evaluated comes before this one."""
        unexamined = self.unexamined.head()
        if unexamined is not None and unexamined < head:
            return False
        position = self.position
        negated_priority, _, _ = head
        priority = -negated_priority
        if position >= self._available.end:
            return True
        # Beyond the position, only a record of a higher priority could come first.
        ends = self._available.ends
        return all(
            end <= position for other_priority, end in ends.items() if other_priority > priority
        )

    @property
    def has_match(self) -> bool:
        """Whether the next record is known."""
        head = self.matches.head()
        return head is not None and self.is_certain(head)

    @property
    def has_work(self) -> bool:
        """Whether the scan is incomplete and has less than its consumers could soon take."""
        if self.is_complete:
            return False
        if self.unexamined.head() is not None or not self.has_match:
            return True
        return not self.matches.has_many_rows and self.matches.count() < _MATCHES_AHEAD_MAX

    def selects(self, values: Values) -> bool:
        """Evaluates the selector for a record that is not available yet."""
        return self._compiled().selector.selects(values)

    def catch_up(self, records: Sequence[NewRecord]) -> list[int]:
        """Evaluates the result of `records_from(position)` for about a millisecond, and adds the
        rest to `unexamined`. Returns the rows in which it has found matches."""
        selects = self._compiled().selector.selects
        matched_rows = []
        has_time = time_slice(_STEP_NS)
        self.position = self._available.end
        for row_id, bit, values in records:
            if not has_time():
                self.unexamined.add(row_id, bit)
            elif selects(values):
                self.matches.add(row_id, bit)
                matched_rows.append(row_id)
        return matched_rows

    def step(self, reader: BatchReader) -> Iterator[int]:
        """Works for about a millisecond, and yields the rows in which it has found matches."""
        if (head := self.unexamined.head()) is None:
            self._enter_block()
            return
        available = self._available
        selector = self._compiled()
        _, offset, row_id = head
        row = available.rows[row_id]
        has_time = time_slice(_STEP_NS)
        # Other scans may have read these records since this one has entered their block.
        block, delta = available.locate(offset)
        if excluded := selector.excluded(block):
            block_start = offset - delta
            self.unexamined.discard(row_id, _relative_to_row(excluded, block_start, row))
        examined = 0
        matched = 0
        candidates = lowest(self.unexamined.visible(row_id), _STEP_RECORDS_MAX)
        for delta, record in until_miss(_records_of(row, candidates, reader)):
            values = selector_lookup(record, row.history.delivery_count + 1)
            if selector.selects(*available.locate(row.base_offset + delta), values):
                matched |= 1 << delta
            examined |= 1 << delta
            if not has_time():
                break
        self.evaluations += examined.bit_count()
        self.unexamined.discard(row_id, examined)
        if matched:
            self.matches.add(row_id, matched)
            yield row_id

    def _enter_block(self) -> None:
        """Moves past the next block, and adds its records that may match to `unexamined`."""
        available = self._available
        start = self.position
        self.position, row_ids = available.block_from(start)
        block, delta = available.locate(self.position - 1)
        excluded = self._compiled().excluded(block) if row_ids else 0
        if excluded and not available.bits_in(block) & ~excluded:
            return  # The index excludes the whole block.
        block_start = self.position - 1 - delta
        for row_id in row_ids:
            row = available.rows[row_id]
            passed = below(row, self.position) & ~below(row, start)
            bits = passed & ~_relative_to_row(excluded, block_start, row)
            if bits:
                self.unexamined.add(row_id, bits)

    def _compiled(self) -> IndexedSelector:
        """Compiles in a step of the scan, because all consumers reach a new leader at once."""
        if self._selector is None:
            index = self._available.equalities
            self._selector = IndexedSelector(compile_selector(self._text), index)
        return self._selector


def _relative_to_row(bits: int, base_offset: int, row: Waiting) -> int:
    """Makes bits that count from `base_offset` count from the beginning of the row."""
    shift = base_offset - row.base_offset
    return bits << shift if shift > 0 else bits >> -shift


def _records_of(row: Waiting, bits: int, reader: BatchReader) -> Iterator[tuple[int, Record]]:
    """Yields records with their offset deltas in the row."""
    for stored, batch_bits in reader.split(row.base_offset, bits):
        records = reader.records(stored)
        shift = row.base_offset - stored.base_offset
        for delta in offsets_of(0, batch_bits):
            yield delta, records[delta + shift]

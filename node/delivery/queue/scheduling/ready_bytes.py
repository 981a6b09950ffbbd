"""Measures the bodies of the records that count toward a queue's length.

The state machine counts only records, so a leader reads the sizes from the batches. The queue's
*cursor* is the first offset that it has not examined. Ready records below it are in waiting *rows*.
Bit n of a row's `bits` stands for the offset `base_offset + n`, and `inclusive_ranges` yields the
first and the last bit of each sequence of set bits.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import accumulate

from node.base.records.compression import COMPRESSED
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.partition.offset_bits import inclusive_ranges, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row
from node.partition.queues.tables import WaitingChanges
from node.store.replica.rows import row_features
from node.store.storage.record_index import RecordRow
from quorumq.v1.records_pb2 import Record

_RANGE_RECORDS_MAX = 4_096
AWAITED_SLICES_MAX = 20  # After these time slices, a measurement continues in the background.


class ReadyBytes:
    """The size of a queue's ready bodies, for its limit in bytes. It keeps up to 8 bytes per
    record.

    `in_rows` covers the rows that are due, and `total` adds all records from the cursor on.
    A new leader has to read both, which the queue's limit bounds. With `is_local`, offloaded
    records count as empty, which gives lower bounds without the remote store.
    """

    def __init__(self, queue: Queue, reader: BatchReader, *, is_local: bool = False) -> None:
        self._is_local = is_local
        self._queue = queue
        self._reader = reader
        self._seeks = queue.seeks
        self._changes = WaitingChanges(queue.waiting)
        self._unmeasured: OrderedDict[int, None] = OrderedDict()  # rows that may have changed
        self._letter_rows: list[int] = []
        self._letters_seen = 0, 0  # their count and their next number
        # By row id: the row as it was measured, and one size for each of its set bits, in order.
        self._rows: dict[int, tuple[Row, array[int]]] = {}
        self.in_rows = 0
        # Ranges of batches from the cursor on, as (base offset, sums). sums[n] is the size of the
        # range's first n records, so there is one more sum than there are records.
        self._ahead: deque[tuple[int, array[int]]] = deque()
        self._ahead_bytes = 0
        self._scanned_to = 0
        self._unfinished_slices = 0  # since `total` was last exact
        self.has_seen_compression = False

    @property
    def is_behind(self) -> bool:
        """Whether the current measurement takes too long for clients to wait for it."""
        return self._unfinished_slices > AWAITED_SLICES_MAX

    @property
    def total(self) -> int:
        """The size in bytes, which is exact after `sync_from_state` has returned True."""
        if not self._ahead:
            return self.in_rows
        base_offset, sums = self._ahead[0]
        records_below_cursor = min(max(0, self._queue.cursor - base_offset), len(sums) - 1)
        return self.in_rows + self._ahead_bytes - sums[records_below_cursor]

    @property
    def _measured_from(self) -> int:
        return self._reader.store.machine.local_offset if self._is_local else 0

    def sizes(self, row_id: int, bits: int) -> Iterator[int]:
        """Yields the sizes of these records of a row, in order."""
        row, sizes = self._rows[row_id]
        for first, last in inclusive_ranges(0, bits):
            at = _size_index(row.bits, first)
            yield from sizes[at : at + last - first + 1]

    def sync_from_state(self, backlog: BacklogIndex, *, with_letters: bool) -> bool:
        """Measures for one time slice, and returns whether it is done. `with_letters` includes the
        queue's dead letters. Raises as BatchReader does."""
        if self._sync_ahead() and self._sync_rows(backlog, with_letters):
            self._unfinished_slices = 0
            return True
        self._unfinished_slices += 1
        return False

    def _records(self, stored: RecordRow) -> Sequence[Record]:
        self.has_seen_compression |= bool(row_features(stored) & COMPRESSED)
        return self._reader.records(stored)

    def _sync_ahead(self) -> bool:
        """Measures the batches from the cursor on. Returns False if the time slice ends first."""
        queue = self._queue
        reader = self._reader
        ahead = self._ahead
        if self._seeks != queue.seeks:  # A seek may have moved the cursor back.
            self._seeks = queue.seeks
            self._ahead_bytes = 0
            self._scanned_to = 0
            ahead.clear()
        while ahead:  # Forget the batches that the cursor has passed.
            base_offset, sums = ahead[0]
            next_offset = base_offset + len(sums) - 1
            if next_offset > queue.cursor:
                break
            ahead.popleft()
            self._ahead_bytes -= sums[-1]
        has_time = reader.budget.time_slice()
        for stored in reader.scan(max(self._scanned_to, queue.cursor, self._measured_from)):
            if not has_time():
                return False
            sizes = [len(record.value) for record in self._records(stored)]
            is_adjacent = ahead and stored.base_offset == self._scanned_to
            if not is_adjacent or len(ahead[-1][1]) > _RANGE_RECORDS_MAX:
                ahead.append((stored.base_offset, array("Q", [0])))
            _, sums = ahead[-1]
            sums.extend(accumulate(sizes, initial=sums.pop()))
            self._ahead_bytes += sum(sizes)
            self._scanned_to = stored.next_offset
        return True

    def _sync_rows(self, backlog: BacklogIndex, with_letters: bool) -> bool:
        """Makes `_rows` match the rows that count. Returns False if the time slice ends first."""
        letters = self._queue.dead_letters
        unmeasured = self._unmeasured
        unmeasured.update(dict.fromkeys(self._changes.take(self._rows)))
        letters_seen = (letters.records, letters.next_number) if with_letters else (0, 0)
        if letters_seen != self._letters_seen:
            self._letters_seen = letters_seen
            unmeasured.update(dict.fromkeys((*self._letter_rows, *letters)))
            self._letter_rows = list(letters)
        has_time = self._reader.budget.time_slice()
        while unmeasured:
            row_id = next(iter(unmeasured))
            row: Row | None = letters.get(row_id) if with_letters else None
            if (waiting := self._queue.waiting.get(row_id)) is not None:
                due = backlog.due_bits(row_id, waiting)
                row = waiting if due == waiting.bits else replace(waiting, bits=due)
            measured, sizes = self._rows.get(row_id) or (None, ())
            if measured and not (row and row.bits and row.base_offset == measured.base_offset):
                del self._rows[row_id]
                self.in_rows -= sum(sizes)
                measured = None
            measured_bits = measured.bits if measured else 0
            if (
                row
                and row.bits != measured_bits
                and not (has_time() and self._measure(row_id, row, has_time))
            ):
                return False
            del unmeasured[row_id]
        return True

    def _measure(self, row_id: int, row: Row, has_time: Callable[[], bool]) -> bool:
        """Updates the sizes of a changed row: it removes the records that have left, and reads
        those that have joined. Returns False if the time slice ends first."""
        if row_id in self._rows:
            measured, old_sizes = self._rows[row_id]
            old_bits = measured.bits
            sizes = old_sizes[:]
        else:
            old_bits = 0
            sizes = array("I")
        bytes_change = 0

        # Remove from the end, so that the indexes of the earlier sizes stay valid.
        for first, last in reversed(list(inclusive_ranges(0, old_bits & ~row.bits))):
            at = _size_index(old_bits, first)
            bytes_change -= sum(sizes[at : at + last - first + 1])
            del sizes[at : at + last - first + 1]

        unread = row.bits & ~old_bits
        # With `is_local`, offloaded records get the size 0 without being read.
        offloaded_count = min(max(0, self._measured_from - row.base_offset), unread.bit_length())
        for first, last in inclusive_ranges(0, unread & range_bits(0, offloaded_count)):
            at = _size_index(row.bits, first)
            sizes[at:at] = array("I", [0]) * (last - first + 1)
        unread &= ~range_bits(0, offloaded_count)

        try:
            for stored, batch_bits in self._reader.split(row.base_offset, unread):
                records = self._records(stored)
                shift = row.base_offset - stored.base_offset
                for first, last in inclusive_ranges(0, batch_bits):
                    deltas = range(first + shift, last + shift + 1)
                    added = array("I", (len(records[delta].value) for delta in deltas))
                    at = _size_index(row.bits, first)
                    sizes[at:at] = added
                    bytes_change += sum(added)
                unread ^= batch_bits
                if not has_time():  # A row may span thousands of batches.
                    break
        finally:
            # Progress is kept even if a batch is not cached, because a row may span more offloaded
            # batches than the cache holds. A partial row differs from the queue's, so the next call
            # continues with it.
            measured_bits = row.bits ^ unread
            measured = replace(row, bits=measured_bits) if unread else row
            self._rows[row_id] = measured, sizes
            self.in_rows += bytes_change
        return not unread


class UnstableBytes:
    """The `total` size of the bodies that wait for open transactions: those from the partition's
    stable offset on."""

    def __init__(self, reader: BatchReader) -> None:
        self._reader = reader
        self._batches: deque[tuple[int, int]] = deque()  # next offset and size
        self._removals = 0  # The partition's count rises when it removes aborted records.
        self.total = 0

    def sync_from_state(self) -> bool:
        """Works for a time slice, and returns whether it is done. Raises as BatchReader does."""
        reader = self._reader
        batches = self._batches
        machine = reader.store.machine
        if self._removals != machine.transactions.removals:
            self._removals = machine.transactions.removals
            self.total = 0
            batches.clear()
        while batches:  # Forget the batches that have become stable.
            next_offset, size = batches[0]
            if next_offset > machine.stable_offset:
                break
            batches.popleft()
            self.total -= size
        offset = machine.stable_offset
        if batches:
            offset, _ = batches[-1]
        if offset >= machine.next_offset:
            return True
        has_time = reader.budget.time_slice()
        for stored in reader.store.live_rows(offset):
            if stored.base_offset >= machine.next_offset:
                break
            size = sum(len(record.value) for record in reader.records(stored))
            batches.append((stored.next_offset, size))
            self.total += size
            if not has_time():
                return False
        return True


def _size_index(bits: int, delta: int) -> int:
    """Returns how many bits are set below `delta`, which is that record's index in the sizes."""
    return (bits & range_bits(0, delta)).bit_count()

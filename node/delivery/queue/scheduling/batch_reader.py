"""Reads and decodes each stored batch once for all queues of its partition.

A batch is identified by its row in the record index, a RecordRow named `stored`. The BatchReader of
a partition decodes the parts of a batch on demand, and keeps them in the node's BatchCache.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from zlib import crc32

from cluster.buffers import Buffer
from node.base.filters.subjects import SubjectTrie, matches_subject
from node.base.records.batches import BatchCutter
from node.base.records.compression import decompressed
from node.base.records.groups import GROUPED, named_group, ordering_key
from node.base.records.sparse import padded
from node.base.work.budget import (
    WorkBudget,
)
from node.partition.offset_bits import first_bit, offsets_of, range_bits
from node.store.replica.rows import row_columns, row_features
from node.store.replica.store import PartitionStore
from node.store.storage.record_index import RecordRow
from node.v1.command_pb2 import Columns
from quorumq.v1.records_pb2 import Record, RecordBatch

CACHE_BYTES_MAX = 32 << 20
_SEARCHED_RECORDS_MAX = 1_000
_ROWS_BYTES_MAX = 8 << 20
_ROW_OVERHEAD_BYTES = 400
_BATCH_OVERHEAD_BYTES = 2_000
_RECORD_OVERHEAD_BYTES = 150
_CUTTER_RECORD_BYTES = 48  # an array slot, with room for the array's growth
_PARSED_RECORDS_MAX = 20_000
_TRACKED_CUTS_MAX = 64
_SEEK_BATCHES = 8  # a seek in the record index costs about as much as this many steps


@dataclass(slots=True)
class _SubjectMatches:
    """The result of matching a batch's subjects, from offset delta `first` to `end`, against all
    subject filters of the partition."""

    generation: int  # of the SubjectTrie, whose later patterns are not covered
    first: int
    end: int
    bits: dict[str, int] = field(default_factory=dict)  # the matching offset deltas, by pattern
    undecided: int = 0  # The trie gave up at these records, so each queue matches them itself.


@dataclass(slots=True)
class DecodedBatch:
    """Holds the parts of a batch that some queue has needed, and their estimated size."""

    size_bytes: int = 0
    data: bytes | None = None  # only of an offloaded batch
    columns: Columns | None = None
    body: RecordBatch | None = None
    cutter: BatchCutter | None = None
    matches: _SubjectMatches | None = None
    has_keys: bool | None = None
    names_groups: bool | None = None


class BatchCache:
    """Keeps the most recently used decoded batches of a node, and recently read index rows."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.size_bytes = 0
        self._batches: OrderedDict[tuple[object, int], DecodedBatch] = OrderedDict()
        # By owner, which stands for a partition: the sorted base offsets, and their rows.
        self._rows: dict[object, tuple[list[int], list[RecordRow]]] = {}
        self._rows_bytes = 0

    def row_at(self, owner: object, offset: int) -> RecordRow | None:
        offsets, rows = self._rows.get(owner) or ([], [])
        at = bisect_right(offsets, offset)
        return rows[at - 1] if at and offset < rows[at - 1].next_offset else None

    def add_row(self, owner: object, row: RecordRow) -> None:
        if self._rows_bytes > _ROWS_BYTES_MAX:  # rows are too cheap to be worth an LRU order
            self._rows = {}
            self._rows_bytes = 0
        offsets, rows = self._rows.setdefault(owner, ([], []))
        at = bisect_right(offsets, row.base_offset)
        if not at or offsets[at - 1] != row.base_offset:
            offsets.insert(at, row.base_offset)
            rows.insert(at, row)
            self._rows_bytes += _ROW_OVERHEAD_BYTES + len(row.columns)

    def get(self, owner: object, base_offset: int) -> DecodedBatch:
        """Returns the batch's entry, which is empty after a miss."""
        key = owner, base_offset
        batch = self._batches.get(key)
        if batch is None:
            batch = self._batches[key] = DecodedBatch()
            self.grow(batch, _BATCH_OVERHEAD_BYTES)
        else:
            self._batches.move_to_end(key)
        return batch

    def grow(self, batch: DecodedBatch, size_bytes: int) -> None:
        """Accounts for a new part of the entry that `get` returned last, which is never evicted."""
        batch.size_bytes += size_bytes
        self.size_bytes += size_bytes
        while self.size_bytes > CACHE_BYTES_MAX and len(self._batches) > 1:
            _, evicted = self._batches.popitem(last=False)
            self.size_bytes -= evicted.size_bytes

    def discard(self, owner: object, base_offset: int) -> None:
        if (batch := self._batches.pop((owner, base_offset), None)) is not None:
            self.size_bytes -= batch.size_bytes


class BatchReader:
    """Reads the batches of one partition.

    Reads raise CorruptRow, which includes NotCached, or CorruptEntry.
    """

    def __init__(self, store: PartitionStore, budget: WorkBudget, cache: BatchCache) -> None:
        self.store = store
        self.budget = budget
        self.subjects = SubjectTrie()
        self._cache = cache
        self._owner = object()  # unlike `self`, this does not keep the replica alive in the cache
        self._cut_batches: list[tuple[int, int]] = []  # the first and end offsets, oldest first

    def lookup(self, offset: int) -> RecordRow | None:
        """Returns the batch that holds the offset, or None if it was trimmed."""
        if offset == self.store.machine.next_offset - 1:
            return self.store.find(offset)  # The index keeps its newest row in memory.
        stored = self._cached_row(offset)
        if stored is None:
            stored = self.store.find(offset)
            if stored is not None:
                self._cache.add_row(self._owner, stored)
        return stored

    def find(self, offset: int) -> RecordRow:
        """Returns the batch of an unsettled record."""
        stored = self.lookup(offset)
        assert stored is not None, f"record {offset} is unsettled but not stored"
        return stored

    def load(self, stored: RecordRow) -> int:
        """Keeps an offloaded batch, so that its next reads cannot miss. Returns the bytes read."""
        if stored.base_offset >= self.store.machine.local_offset:
            return 0
        batch = self._cache.get(self._owner, stored.base_offset)
        if batch.data is not None:
            return 0
        batch.data = self.store.batch(stored)
        self._cache.grow(batch, len(batch.data))
        return len(batch.data)

    def batch(self, stored: RecordRow) -> bytes:
        return bytes(self.batch_view(stored))

    def batch_view(self, stored: RecordRow) -> Buffer:
        if stored.base_offset >= self.store.machine.local_offset:
            return self.store.batch_view(stored)
        self.load(stored)
        return self._cache.get(self._owner, stored.base_offset).data or b""

    def select(self, stored: RecordRow, deltas: Sequence[int]) -> bytes:
        """Returns a batch of the records at these ascending offset deltas."""
        return self.cutter(stored).select(deltas)

    def cutter(self, stored: RecordRow) -> BatchCutter:
        batch = self._cache.get(self._owner, stored.base_offset)
        if batch.cutter is None:
            batch.cutter = BatchCutter(self.batch(stored))
            self._cache.grow(
                batch, batch.cutter.size_bytes + _CUTTER_RECORD_BYTES * stored.record_count
            )
            self._discard_settled()
            self._cut_batches.append((stored.base_offset, stored.next_offset))
        return batch.cutter

    def _discard_settled(self) -> None:
        """Frees the cut batches that all queues have passed, which would otherwise fill the
        cache while a backlog is consumed."""
        cut = self._cut_batches
        while cut:
            base_offset, end = cut[0]
            if all(queue.settled.floor >= end for queue in self.store.machine.queues):
                self._cache.discard(self._owner, base_offset)
            elif len(cut) < _TRACKED_CUTS_MAX:
                return
            del cut[0]

    def is_cut(self, stored: RecordRow) -> bool:
        """Returns whether `select` has the batch decompressed already."""
        return self._cache.get(self._owner, stored.base_offset).cutter is not None

    def scan(self, offset: int) -> Iterator[RecordRow]:
        """Yields the stable batches from the one that holds `offset`."""
        end = self.store.machine.stable_offset
        while (cached := self._cached_row(offset)) is not None:
            yield cached
            offset = self.store.machine.live_offset(cached.next_offset)
        if offset >= end:
            return
        for stored in self.store.live_rows(offset):
            if stored.base_offset >= end:
                return
            self._cache.add_row(self._owner, stored)
            yield stored
            if stored.next_offset >= end:
                return

    def split(self, base_offset: int, bits: int) -> Iterator[tuple[RecordRow, int]]:
        """Yields each batch that holds some of these records, with its share of `bits`. Bit n
        stands for the offset `base_offset + n`."""
        while bits:
            before = bits
            for stored in self.scan(base_offset + first_bit(bits)):
                end = stored.next_offset - base_offset
                if share := bits & range_bits(0, end):
                    yield stored, share
                    bits ^= share
                if not bits or first_bit(bits) - end > _SEEK_BATCHES * stored.record_count:
                    break  # A new scan reaches a distant record faster.
            assert bits != before, f"records from {base_offset} on are unsettled but not stored"

    def columns(self, stored: RecordRow) -> Columns:
        batch = self._cache.get(self._owner, stored.base_offset)
        if batch.columns is None:
            batch.columns = Columns.FromString(row_columns(stored))
            self._decoded(batch, 8 * len(stored.columns))  # a one-byte varint becomes an int64
        return batch.columns

    def times(self, stored: RecordRow) -> tuple[int, Columns]:
        """Returns the time from which a batch's delays and TTLs count, and its columns, both for
        comparison with the wall time.

        They differ from the stored ones only for a batch that was appended after a jump of the
        clocks which the cluster ignores so far. If the clocks went back, the producer's absolute
        times may come from them, so those times wait for the clocks or for the end of that stage.
        """
        jump = self.store.clock.ignored_jump()
        columns = self.columns(stored)
        if jump.behind_ms and jump.precedes(stored.append_time_ms):
            columns = Columns(
                deliver_at_ms=map(jump.postponed_ms, columns.deliver_at_ms),
                delay_ms=columns.delay_ms,
                expires_at_ms=map(jump.postponed_ms, columns.expires_at_ms),
                ttl_ms=columns.ttl_ms,
            )
        return jump.undated_ms(stored.append_time_ms), columns

    def records(self, stored: RecordRow) -> Sequence[Record]:
        return self._body(stored).records.records

    def records_at(self, stored: RecordRow, deltas: Sequence[int]) -> Iterable[Record]:
        """Parses only these ascending offset deltas of a batch with very many records."""
        if stored.record_count <= _PARSED_RECORDS_MAX:
            return map(self.records(stored).__getitem__, deltas)
        return RecordBatch.FromString(self.select(stored, deltas)).records.records

    def has_keys(self, stored: RecordRow) -> bool:
        batch = self._cache.get(self._owner, stored.base_offset)
        if batch.has_keys is None:
            batch.has_keys = any(record.HasField("key") for record in self.records(stored))
        return batch.has_keys

    def names_groups(self, stored: RecordRow) -> bool:
        """Returns whether a batch with the feature GROUPED really has a header that names a message
        group. A very large batch is assumed to have one."""
        if stored.record_count > _SEARCHED_RECORDS_MAX:
            return True
        batch = self._cache.get(self._owner, stored.base_offset)
        if batch.names_groups is None:
            batch.names_groups = any(
                named_group(record) is not None for record in self.records(stored)
            )
        return batch.names_groups

    def keys(self, stored: RecordRow, deltas: Sequence[int]) -> Sequence[int | None]:
        """Returns the crc32 of the `ordering_key` at each ascending offset delta, or None without
        one."""
        body = self._body(stored)
        if column := body.key_hashes:
            are_consecutive = deltas[-1] - deltas[0] < len(deltas)
            hashes = (
                column[deltas[0] : deltas[-1] + 1]
                if are_consecutive
                else [column[n] for n in deltas]
            )
            if all(hashes):  # 0 stands for both an empty key and none
                return hashes
        records = map(body.records.records.__getitem__, deltas)
        if row_features(stored) & GROUPED:
            return [None if key is None else crc32(key) for key in map(ordering_key, records)]
        return [crc32(record.key) if record.HasField("key") else None for record in records]

    def match(self, stored: RecordRow, pattern: str, first: int, end: int) -> tuple[int, int]:
        """Matches the subjects from offset delta `first` to `end` against all patterns in
        `subjects`.

        Returns the bits that match `pattern` and the offset delta reached, which is below `end` if
        one time slice was not enough.
        """
        trie = self.subjects
        records = self.records(stored)
        batch = self._cache.get(self._owner, stored.base_offset)
        matches = batch.matches
        has_time = self.budget.time_slice()
        if (
            matches is None
            or matches.generation < trie.generation_of(pattern)
            or not matches.first <= first <= matches.end
        ):
            matches = batch.matches = _SubjectMatches(trie.generation, first, first)
        # Extend the result that all queues share.
        patterns_before = len(matches.bits)
        while matches.end < end:
            patterns, _ = trie.match(records[matches.end].subject)
            if patterns is None:
                matches.undecided |= 1 << matches.end
            for matched in patterns or ():
                matches.bits[matched] = matches.bits.get(matched, 0) | 1 << matches.end
            matches.end += 1
            if not has_time():
                break
        pattern_bytes = 64 + stored.record_count // 8  # an entry, with a bit for each record
        self._cache.grow(batch, (len(matches.bits) - patterns_before) * pattern_bytes)
        bits = matches.bits.get(pattern, 0)
        end = min(end, matches.end)
        # Match this one pattern where the trie gave up.
        for delta in offsets_of(0, matches.undecided & range_bits(first, end - first)):
            subject = records[delta].subject
            if matches_subject(pattern, subject):
                bits |= 1 << delta
            if not has_time():
                return bits, delta + 1
        return bits, end

    def _cached_row(self, offset: int) -> RecordRow | None:
        if self.store.machine.live_offset(offset) != offset:
            return None
        return self._cache.row_at(self._owner, offset)

    def _body(self, stored: RecordRow) -> RecordBatch:
        batch = self._cache.get(self._owner, stored.base_offset)
        if batch.body is None:
            data = decompressed(self.batch(stored))
            batch.body = padded(RecordBatch.FromString(data), stored.record_count)
            self._decoded(batch, len(data) + stored.record_count * _RECORD_OVERHEAD_BYTES)
        return batch.body

    def _decoded(self, batch: DecodedBatch, size_bytes: int) -> None:
        self._cache.grow(batch, size_bytes)

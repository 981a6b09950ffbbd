"""Holds the leases of a queue's named consumers, which Redis calls the pending entries list.

Other leases share a row per delivery, which costs hundreds of bytes. These may be a million single
deliveries, must keep their ids after their records are gone, and are listed and claimed in id
order, so they are stored in columns. Commands change a whole chunk with a few bit operations.
`chunk.py` defines chunks, rows, bitmaps and stamps. A chunk's key is offset // CHUNK_OFFSETS.

An entry *holds* its record while it is the lease on it; it can stay pending after the record is
gone. An entry's id is `ms << 64 | seq`.

An entry is staged while an open transaction acknowledges it. It stays pending until the commit.

The table also counts the entries of each consumer. That visits every entry, so a restore or a large
removal only queues the counting, and the counts are exact again when that queue is empty.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress, pairwise
from operator import itemgetter

from node.partition.offset_bits import SettledOffsets, offsets_of, range_bits
from node.partition.redis_groups.chunk import CHUNK_OFFSETS, Chunk, Pending, bitmap
from node.partition.redis_streams.ids import ID_MAX
from node.partition.state import FrozenSegment
from node.v1.pending_pb2 import GroupCheckpoint

ANY_STAMP = 1 << 63
_COUNTED_CHUNKS_MAX = 16  # in one step


@dataclass(slots=True)
class StagedAcks:
    """Holds the offsets that one open transaction acknowledges. Their counts and their stored form
    are kept up to date, because a commit or a checkpoint has no time to visit each."""

    keys: dict[int, None] = field(default_factory=dict)  # of their chunks
    by_consumer: Counter[int] = field(default_factory=Counter)  # of those that are pending
    stored: GroupCheckpoint = field(default_factory=GroupCheckpoint)


class PendingTable:
    """Finds entries by id and by offset. No chunk is empty.

    `held` counts the entries that hold their records, and `by_consumer` has no zero counts.
    Removing an entry that holds its record settles the record.
    """

    def __init__(self, settled: SettledOffsets) -> None:
        self.count = 0
        self.held = 0
        self._by_consumer: dict[int, int] = {}
        self._deferred: deque[Callable[[], object]] = deque()  # queued changes of the counts
        self.staged: dict[int, StagedAcks] = {}  # by transaction
        self._settled = settled
        self._chunks: dict[int, Chunk] = {}  # by key
        self._keys: list[int] = []  # sorted
        self._changed: dict[int, None] = {}  # since the last checkpoint
        # The bitmaps of one chunk are disjoint, so their sum is their union.
        self._staged_bits: dict[int, dict[int, int]] = {}  # by key and transaction
        # XSETID can lower the ids after a trim. A search among such ids must not meet removed
        # rows, because replicas drop those at different times and would find different entries.
        self._has_rising_ids = True

    # --- reading ---------------------------------------------------------------------------------

    @property
    def last_id(self) -> int:
        return self._chunks[self._keys[-1]].last_id

    @property
    def by_consumer(self) -> dict[int, int]:
        """Completes the deferred counting. A caller that can pause runs `update_counts` first."""
        self._range_deferred(len(self._deferred))
        return self._by_consumer

    def update_counts(self) -> Generator[None]:
        """Runs the deferred counting in steps."""
        while self._deferred:
            self._range_deferred(_COUNTED_CHUNKS_MAX)
            yield

    def get(self, entry_id: int) -> Pending | None:
        location = self._locate(entry_id)
        if location is None:
            return None
        chunk, row = location
        return chunk.entry(chunk.offsets[row])

    def at_offset(self, offset: int) -> Pending | None:
        chunk = self._chunks.get(offset // CHUNK_OFFSETS)
        return chunk.entry(offset) if chunk and (chunk.bits >> (offset - chunk.base)) & 1 else None

    def scan(
        self,
        first_id: int = 0,
        last_id: int = ID_MAX,
        *,
        consumer: int | None = None,
        stamp_max: int = ANY_STAMP,
    ) -> Iterator[Pending]:
        """Yields the matching entries in order. The table must not change meanwhile."""
        if consumer is not None and not (self._deferred or consumer in self._by_consumer):
            return
        for index in range(self._key_index(first_id), len(self._keys)):
            chunk = self._searchable(index)
            end = len(chunk.offsets) if chunk.last_id <= last_id else chunk.row_of(last_id + 1)
            bits = chunk.bits if consumer is None else chunk.owned_by(consumer)
            may_match = bits and chunk.stamp_floor <= stamp_max
            if may_match and (stamp_max == ANY_STAMP or chunk.lowest_stamp() <= stamp_max):
                bits &= chunk.in_rows(chunk.row_of(first_id), end)
                offsets: Iterable[int] = offsets_of(chunk.base, bits)
                if stamp_max != ANY_STAMP:
                    stamps = chunk.values(chunk.stamps, bits)
                    offsets = compress(offsets, [stamp <= stamp_max for stamp in stamps])
                yield from map(chunk.entry, offsets)
            if end < len(chunk.offsets):
                return

    def chunks(self, first: int = 0, end: int = 1 << 63) -> list[Chunk]:
        """Returns the chunks that overlap first <= offset < end."""
        keys = self._keys
        stop = bisect_left(keys, (end - 1) // CHUNK_OFFSETS + 1)
        return [self._chunks[key] for key in keys[bisect_left(keys, first // CHUNK_OFFSETS) : stop]]

    def bits(self, base: int, count: int) -> int:
        """Returns which of `count` offsets from `base` on are pending."""
        chunks = self.chunks(base, base + count)
        shift = base % CHUNK_OFFSETS
        bits = sum(chunk.bits << (chunk.base - base + shift) for chunk in chunks)
        return bits >> shift & range_bits(0, count)

    def ranges(self, ms: Sequence[int], seq: Sequence[int]) -> Iterator[tuple[Chunk, int] | None]:
        """Yields the chunk and the bits of each range of neighbours among the ids, and None for an
        id that is not pending. The caller may remove a range before it takes the next."""
        all_ms = array("Q", ms[:])
        all_seq = array("Q", seq[:])
        done = 0
        while done < len(all_ms):
            if (location := self._locate(all_ms[done] << 64 | all_seq[done])) is None:
                done += 1
                yield None
                continue
            chunk, row = location
            # Ids usually come in the order of the rows, so the longest range is tried first.
            count = min(len(all_ms) - done, len(chunk.offsets) - row)
            while count > 1 and (
                chunk.seq[row : row + count] != all_seq[done : done + count]
                or chunk.ms[row : row + count] != all_ms[done : done + count]
            ):
                count = count // 4 or 1
            done += count
            yield chunk, chunk.in_rows(row, row + count)

    def _key_index(self, entry_id: int) -> int:
        """Returns the position in `_keys` of the first chunk that ends at or after the id."""
        return bisect_left(self._keys, entry_id, key=lambda key: self._chunks[key].last_id)

    def _searchable(self, index: int) -> Chunk:
        """Returns the chunk at a position of `_keys`, prepared for a binary search by id."""
        chunk = self._chunks[self._keys[index]]
        if not self._has_rising_ids:
            chunk.drop_removed_rows()
        return chunk

    def _locate(self, entry_id: int) -> tuple[Chunk, int] | None:
        """Returns the chunk and the row of an entry, if it is pending."""
        if (index := self._key_index(entry_id)) == len(self._keys):
            return None
        chunk = self._searchable(index)
        row = chunk.row_of(entry_id)
        is_pending = (chunk.bits >> (chunk.offsets[row] - chunk.base)) & 1
        return (chunk, row) if is_pending and chunk.id_at(row) == entry_id else None

    # --- changing --------------------------------------------------------------------------------

    def put(self, entry: Pending) -> None:
        """Adds an entry, or replaces the one with its offset."""
        key, delta = divmod(entry.offset, CHUNK_OFFSETS)
        chunk = self._chunks.get(key)
        bit = 1 << delta
        if chunk and chunk.bits & bit and key not in self._staged_bits:
            _add_counts(self._by_consumer, ((chunk.update(entry), -1), (entry.consumer, 1)), 1)
            self.set_held(chunk, chunk.held | bit if entry.holds else chunk.held & ~bit)
        else:
            chunk = self._chunk_for(entry.offset, entry.id)
            columns = [[value] for value in entry[:-1]]  # Every field but `holds` has a column.
            self._write(chunk, bit, columns, entry.holds)

    def add_delivered(
        self, offsets: list[int], ms: list[int], seq: list[int], consumer: int, stamp: int
    ) -> None:
        """Adds or replaces sorted entries, as delivered once and holding their records."""
        first = 0
        while first < len(offsets):
            chunk = self._chunk_for(offsets[first], ms[first] << 64 | seq[first])
            end = bisect_left(offsets, chunk.base + CHUNK_OFFSETS, first)
            bits = bitmap(chunk.base, offsets[first:end])
            if chunk.between(offsets[first], offsets[end - 1]) & ~bits:  # Others lie in between.
                for at in range(first, end):
                    self.put(
                        Pending(
                            offsets[at], ms[at], seq[at], consumer, stamp, deliveries=1, holds=1
                        )
                    )
            else:
                per_entry = [offsets[first:end], ms[first:end], seq[first:end]]
                common = [[consumer], [stamp], [1]]  # The last is the delivery count.
                self._write(chunk, bits, [*per_entry, *common], holds=1)
            first = end

    def remove_ids(self, ms: Sequence[int], seq: Sequence[int]) -> int:
        """Removes those of the entries that are pending, and returns their number."""
        return sum(
            self._remove(*offset_range) for offset_range in self.ranges(ms, seq) if offset_range
        )

    def remove_range(self, first: int, end: int) -> int:
        """Removes the entries with first <= offset < end, and returns their number."""
        return self._remove_all(
            {chunk: chunk.between(first, end) for chunk in self.chunks(first, end)}
        )

    def remove_ranges(self, ranges: Sequence[tuple[int, int]]) -> int:
        """Removes the entries in sorted ranges, and returns their number."""
        removed = {}
        for chunk in self.chunks(ranges[0][0], ranges[-1][1]) if ranges else ():
            begin = bisect_right(ranges, chunk.offsets[0], key=itemgetter(1))
            near = ranges[begin : bisect_right(ranges, chunk.offsets[-1], key=itemgetter(0))]
            removed[chunk] = sum(chunk.between(*one) for one in near)
        return self._remove_all(removed)

    def remove_consumer(self, consumer: int) -> int:
        """Removes the entries of a consumer, and returns their number."""
        chunks = self.chunks() if self._deferred or consumer in self._by_consumer else ()
        for counts in (self._by_consumer, *(acks.by_consumer for acks in self.staged.values())):
            self._deferred.append(partial(counts.pop, consumer, 0))  # Numbers are never reused.
            self._range_deferred()
        return sum(self._clear(chunk, chunk.owned_by(consumer)) for chunk in chunks)

    def let_go(self, first: int, end: int) -> None:
        """Keeps the entries with first <= offset < end pending, but without their records."""
        for chunk in self.chunks(first, end) if self.held else ():
            if bits := chunk.held & chunk.between(first, end):
                self.set_held(chunk, chunk.held ^ bits)

    def set_held(self, chunk: Chunk, bits: int) -> None:
        """Replaces the set of a chunk's entries that hold their records."""
        self.held += bits.bit_count() - chunk.held.bit_count()
        chunk.held = bits
        self._changed[chunk.base // CHUNK_OFFSETS] = None

    def limit_stamps(self, stamp_max: int) -> None:
        """Lowers every later stamp to `stamp_max`."""
        for key, chunk in self._chunks.items():
            if max(chunk.stamps) > stamp_max:
                chunk.limit_stamps(stamp_max)
                self._changed[key] = None

    def _chunk_for(self, offset: int, entry_id: int) -> Chunk:
        """Returns the chunk for a new entry, and notes if its id is not above the one before."""
        if not self._keys:
            self._has_rising_ids = True
        key = offset // CHUNK_OFFSETS
        if (chunk := self._chunks.get(key)) is None:
            chunk = self._chunks[key] = Chunk(key * CHUNK_OFFSETS)
            insort(self._keys, key)
            self._range_deferred()
        if row := bisect_left(chunk.offsets, offset):
            self._has_rising_ids &= chunk.id_at(row - 1) < entry_id
        elif index := bisect_left(self._keys, key):
            self._has_rising_ids &= self._chunks[self._keys[index - 1]].id_at(-1) < entry_id
        return chunk

    def _write(self, chunk: Chunk, bits: int, columns: list[list[int]], holds: int) -> None:
        """Stores entries with `Chunk.write`, replacing any at their offsets, and counts them."""
        if replaced := chunk.bits & bits:
            self._count_owners(chunk, replaced, -1)
            self.held -= (chunk.held & bits).bit_count()
            chunk.remove(replaced)
        chunk.write(bits, columns)
        self.count += len(columns[0]) - replaced.bit_count()
        self._count_owners(chunk, bits, 1)
        self.set_held(chunk, chunk.held | bits if holds else chunk.held)

    def _remove(self, chunk: Chunk, bits: int, *, defers: bool = False) -> int:
        self._count_owners(chunk, bits, -1, defers=defers)
        return self._clear(chunk, bits)

    def _remove_all(self, removed: dict[Chunk, int]) -> int:
        defers = len(removed) > _COUNTED_CHUNKS_MAX
        return sum(
            self._remove(chunk, bits, defers=defers) for chunk, bits in removed.items() if bits
        )

    def _clear(self, chunk: Chunk, bits: int) -> int:
        """Removes entries, but leaves the counts of their consumers to the caller."""
        if count := bits.bit_count():
            if held := chunk.held & bits:
                self._settled.add(chunk.base, held)
            self.count -= count
            self.held -= held.bit_count()
            chunk.remove(bits)
            key = chunk.base // CHUNK_OFFSETS
            self._changed[key] = None
            if not chunk.bits:
                del self._chunks[key], self._keys[bisect_left(self._keys, key)]
        return count

    def _count_owners(self, chunk: Chunk, bits: int, sign: int, *, defers: bool = False) -> None:
        """Adds entries to the counts of their consumers, or subtracts them if `sign` is -1."""
        targets = [(self._by_consumer, bits)]
        for transaction, staged in self._staged_bits.get(chunk.base // CHUNK_OFFSETS, {}).items():
            if staged & bits:
                targets.append((self.staged[transaction].by_consumer, staged & bits))
        for counts, own in targets:
            if defers and own.bit_count() > 1:
                self._deferred.append(partial(_add_counts, counts, chunk.owners_later(own), sign))
            else:
                _add_counts(counts, chunk.owners(own), sign)

    def _range_deferred(self, count: int = 2) -> None:
        """Applies the oldest deferred changes. Every operation that can lead to one applies two,
        so that the queue stays bounded."""
        for _ in range(min(count, len(self._deferred))):
            self._deferred.popleft()()

    # --- transactions ----------------------------------------------------------------------------

    def is_staged(self, offset: int) -> bool:
        key, delta = divmod(offset, CHUNK_OFFSETS)
        return bool(sum(self._staged_bits.get(key, {}).values()) >> delta & 1)

    def unstaged(self, key: int, own_transaction: int = -1) -> int:
        """Returns the entries of a chunk that no other transaction acknowledges."""
        chunk = self._chunks.get(key)
        staged = self._staged_bits.get(key, {})
        others = sum(staged.values()) - staged.get(own_transaction, 0)
        return chunk.bits & ~others if chunk else 0

    def stage(self, transaction: int, key: int, bits: int) -> None:
        """Notes that a transaction acknowledges these entries of a chunk."""
        acks = self.staged.setdefault(transaction, StagedAcks())
        staged = self._staged_bits.setdefault(key, {})
        bits &= ~staged.get(transaction, 0)
        staged[transaction] = staged.get(transaction, 0) | bits
        acks.keys[key] = None
        acks.stored.staged_offsets.extend(offsets_of(key * CHUNK_OFFSETS, bits))
        acks.stored.staged_transactions.extend([transaction] * bits.bit_count())
        if (chunk := self._chunks.get(key)) and chunk.bits & bits:
            _add_counts(acks.by_consumer, chunk.owners(chunk.bits & bits), 1)

    def end_transaction(self, transaction: int, *, is_committed: bool) -> int:
        """Unstages a transaction's entries. A commit removes them, and returns their number."""
        acks = self.staged.pop(transaction)
        count = 0
        for key in sorted(acks.keys):
            bits = self._staged_bits[key].pop(transaction)
            if not self._staged_bits[key]:
                del self._staged_bits[key]
            if is_committed and (chunk := self._chunks.get(key)):
                count += self._clear(chunk, chunk.bits & bits)
        if is_committed:
            # Deferred changes to the transaction's own counts must come first.
            self._deferred.append(
                partial(_add_counts, self._by_consumer, acks.by_consumer.items(), -1)
            )
            self._range_deferred()
        return count

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        self._changed.update(dict.fromkeys(self._keys))

    def freeze(self, prefix: bytes) -> list[FrozenSegment]:
        """Returns a segment for each chunk that has changed or gone since the last call."""
        changed, self._changed = self._changed, {}
        chunks = ((key, self._chunks.get(key)) for key in changed)
        return [
            (prefix + b"%016x" % key, chunk.freeze() if chunk else None) for key, chunk in chunks
        ]

    def restore(self, name: bytes, key: int, data: bytes) -> None:
        chunk = self._chunks[key] = Chunk(key * CHUNK_OFFSETS)
        chunk.restore(name, data)
        index = bisect_left(self._keys, key)
        self._keys.insert(index, key)
        near = [self._chunks[one] for one in self._keys[max(0, index - 1) : index + 2]]
        is_in_order = all(one.last_id < later.id_at(0) for one, later in pairwise(near))
        self._has_rising_ids &= is_in_order and chunk.has_rising_ids
        self._count_owners(chunk, chunk.bits, 1, defers=True)
        self.count += chunk.bits.bit_count()
        self.held += chunk.held.bit_count()


def _add_counts(counts: dict[int, int], changes: Iterable[tuple[int, int]], sign: int) -> None:
    """Adds `sign` times each (consumer, count) to `counts`, and drops those that reach 0."""
    for consumer, change in changes:
        if count := counts.pop(consumer, 0) + sign * change:
            counts[consumer] = count

"""Holds the leases of a queue's named consumers, which Redis calls the pending entries list.

Other leases share a row per delivery, which costs hundreds of bytes. These may be a million single
deliveries, must keep their ids after their records are gone, and are listed and claimed in id
order, so they are stored in columns. A run of neighbours is added or removed as one slice.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, compress
from operator import itemgetter

from node.partition.offset_bits import SettledOffsets, bits_at
from node.partition.redis_groups.chunk import CHUNK_OFFSETS, Chunk, Pending
from node.partition.redis_groups.ids import ID_MAX
from node.partition.state import FrozenSegment

ANY_STAMP = 1 << 63
_SINGLE_REMOVALS_MAX = 32  # From so many in a chunk on, rewriting it is cheaper.


class PendingTable:
    """Finds entries by id and by offset. No chunk is empty.

    `held` counts the entries that hold their records, and `by_consumer` has no zero counts.
    Removing an entry that holds its record settles the record.
    """

    def __init__(self, settled: SettledOffsets) -> None:
        self.count = self.held = 0
        self.by_consumer: dict[int, int] = {}
        self._settled = settled
        self._chunks: dict[int, Chunk] = {}  # by offset // CHUNK_OFFSETS
        self._keys: list[int] = []  # sorted
        self._changed: dict[int, None] = {}  # since the last checkpoint

    # --- reading ---------------------------------------------------------------------------------

    @property
    def last(self) -> Pending:
        return self._chunks[self._keys[-1]][-1]

    def get(self, entry_id: int) -> Pending | None:
        found = self._locate(entry_id)
        return None if found is None else self._chunks[found[0]][found[1]]

    def at_offset(self, offset: int) -> Pending | None:
        if (chunk := self._chunks.get(offset // CHUNK_OFFSETS)) is None:
            return None
        at = bisect_left(chunk.offsets, offset)
        return chunk[at] if at < len(chunk) and chunk.offsets[at] == offset else None

    def scan(
        self,
        first_id: int = 0,
        last_id: int = ID_MAX,
        *,
        consumer: int | None = None,
        stamp_max: int = ANY_STAMP,
    ) -> Iterator[Pending]:
        """Yields the matching entries in order. The table must not change meanwhile."""
        if consumer is not None and consumer not in self.by_consumer:
            return
        for place in range(self._key_place(first_id), len(self._keys)):
            chunk = self._chunks[self._keys[place]]
            end = len(chunk) if chunk.last_id <= last_id else chunk.place_of(last_id + 1)
            is_owned = consumer is None or consumer in chunk.owners
            if is_owned and (stamp_max == ANY_STAMP or chunk.oldest <= stamp_max):
                consumers, stamps = chunk.consumers, chunk.stamps
                for at in range(chunk.place_of(first_id), end):
                    if stamps[at] <= stamp_max and consumer in (None, consumers[at]):
                        yield chunk[at]
            if end < len(chunk):
                return

    def chunks_from(self, offset: int) -> list[Chunk]:
        return [self._chunks[key] for key in self._keys_within(offset, ANY_STAMP)]

    def bits(self, base: int, count: int) -> int:
        """Returns which of `count` offsets from `base` on are pending."""
        places = [
            offset - base
            for key, first, end in self._slices(base, base + count)
            for offset in self._chunks[key].offsets[first:end]
        ]
        return bits_at(places, count) if places else 0

    def count_between(self, first: int, end: int) -> int:
        """Returns the number of entries with first <= offset < end."""
        return sum(stop - begin for _, begin, stop in self._slices(first, end))

    def runs(self, ms: Sequence[int], seq: Sequence[int]) -> Iterator[tuple[int, int, int] | None]:
        """Yields the key and the places of each run of neighbours among the ids, and None for an id
        that is not pending. The caller may remove a run before it takes the next."""
        all_ms, all_seq, done = array("Q", ms), array("Q", seq), 0
        while done < len(all_ms):
            if (found := self._locate(all_ms[done] << 64 | all_seq[done])) is None:
                done += 1
                yield None
                continue
            key, at = found
            chunk = self._chunks[key]
            count = min(len(all_ms) - done, len(chunk) - at)
            while count > 1 and (
                chunk.seq[at : at + count] != all_seq[done : done + count]
                or chunk.ms[at : at + count] != all_ms[done : done + count]
            ):
                count //= 4 if count > 4 else count
            done += count
            yield key, at, at + count

    def _key_place(self, entry_id: int) -> int:
        return bisect_left(self._keys, entry_id, key=lambda key: self._chunks[key].last_id)

    def _locate(self, entry_id: int) -> tuple[int, int] | None:
        if (place := self._key_place(entry_id)) == len(self._keys):
            return None
        chunk = self._chunks[key := self._keys[place]]
        at = chunk.place_of(entry_id)
        return (key, at) if chunk.ms[at] << 64 | chunk.seq[at] == entry_id else None

    def _keys_within(self, first: int, end: int) -> list[int]:
        keys = self._keys
        stop = bisect_left(keys, (end - 1) // CHUNK_OFFSETS + 1)
        return keys[bisect_left(keys, first // CHUNK_OFFSETS) : stop]

    def _slices(self, first: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yields the key and the places of each chunk's entries with first <= offset < end."""
        for key in self._keys_within(first, end):
            offsets = self._chunks[key].offsets
            if (begin := bisect_left(offsets, first)) < (stop := bisect_left(offsets, end)):
                yield key, begin, stop

    # --- changing --------------------------------------------------------------------------------

    def put(self, entry: Pending) -> None:
        """Adds an entry, or replaces the one with its offset."""
        key = entry.offset // CHUNK_OFFSETS
        chunk = self._changing(key)
        at = bisect_left(chunk.offsets, entry.offset)
        if at < len(chunk) and chunk.offsets[at] == entry.offset:
            self._tally(chunk.consumers[at], -1)
            self.held -= chunk.holds[at]
            for column, value in zip(chunk.columns, entry, strict=True):
                column[at] = value
        else:
            for column, value in zip(chunk.columns, entry, strict=True):
                column.insert(at, value)
        self._tally(entry.consumer, 1)
        self.held += entry.holds

    def add_delivered(
        self, offsets: list[int], ms: list[int], seq: list[int], consumer: int, stamp: int
    ) -> None:
        """Adds or replaces sorted entries, as delivered once and holding their records."""
        first = 0
        while first < len(offsets):
            key = offsets[first] // CHUNK_OFFSETS
            end = bisect_left(offsets, (key + 1) * CHUNK_OFFSETS, first)
            chunk, count = self._changing(key), end - first
            if chunk and chunk.offsets[-1] >= offsets[first]:
                for at in range(first, end):
                    self.put(Pending(offsets[at], ms[at], seq[at], consumer, stamp, 1, 1))
            else:
                common = [[value] * count for value in (consumer, stamp, 1, 1)]
                chunk.insert(
                    len(chunk), [offsets[first:end], ms[first:end], seq[first:end], *common]
                )
                self._tally(consumer, count)
                self.held += count
            first = end

    def remove_ids(self, ms: Sequence[int], seq: Sequence[int]) -> int:
        """Removes those of the entries that are pending, and returns their number."""
        before = self.count
        for run in filter(None, self.runs(ms, seq)):
            self._remove(*run)
        return before - self.count

    def remove_range(self, first: int, end: int) -> int:
        """Removes the entries with first <= offset < end, and returns their number."""
        before = self.count
        for found in self._slices(first, end):
            self._remove(*found)
        return before - self.count

    def remove_ranges(self, ranges: Sequence[tuple[int, int]]) -> int:
        """Does the same for sorted ranges, at a cost that follows the entries among them."""
        before = self.count
        for key in self._keys_within(ranges[0][0], ranges[-1][1]) if ranges else ():
            if key not in self._chunks:  # A range of an earlier chunk has emptied it.
                continue
            offsets = self._chunks[key].offsets
            begin = bisect_right(ranges, offsets[0], key=itemgetter(1))
            near = ranges[begin : bisect_right(ranges, offsets[-1], key=itemgetter(0))]
            if len(near) < _SINGLE_REMOVALS_MAX:
                for first, end in near:
                    self.remove_range(first, end)
            else:
                bounds = list(chain.from_iterable(near))
                self._remove_marked(key, [bisect_right(bounds, n) % 2 == 1 for n in offsets])
        return before - self.count

    def remove_offsets(self, offsets: Sequence[int]) -> int:
        """Removes those of the sorted offsets that are pending, and returns their number."""
        before, done = self.count, 0
        while done < len(offsets):
            key = offsets[done] // CHUNK_OFFSETS
            end = bisect_left(offsets, (key + 1) * CHUNK_OFFSETS, done)
            if end - done < _SINGLE_REMOVALS_MAX:
                for offset in offsets[done:end]:
                    self.remove_range(offset, offset + 1)
            elif (chunk := self._chunks.get(key)) is not None:
                self._remove_marked(
                    key, list(map(set(offsets[done:end]).__contains__, chunk.offsets))
                )
            done = end
        return before - self.count

    def remove_consumer(self, consumer: int) -> None:
        for key in [key for key in self._keys if consumer in self._chunks[key].owners]:
            self._remove_marked(key, list(map(consumer.__eq__, self._chunks[key].consumers)))

    def let_go(self, first: int, end: int) -> None:
        """Keeps the entries with first <= offset < end pending, but without their records."""
        for key, begin, stop in self._slices(first, end) if self.held else ():
            holds = self._chunks[key].holds
            if held := holds[begin:stop].tobytes().count(1):
                holds[begin:stop] = array("B", bytes(stop - begin))
                self.held -= held
                self._changed[key] = None

    def hold(self, base: int, bits: int) -> None:
        """Makes the entries at these offsets of the chunk at `base` hold their records."""
        chunk = self._changing(base // CHUNK_OFFSETS)
        for at, offset in enumerate(chunk.offsets):
            if bits >> offset - base & 1 and not chunk.holds[at]:
                chunk.holds[at] = 1
                self.held += 1

    def limit_stamps(self, stamp_max: int) -> None:
        for key, chunk in self._chunks.items():
            if max(chunk.stamps) > stamp_max:
                self._changing(key).stamps[:] = array(
                    "q", [min(n, stamp_max) for n in chunk.stamps]
                )

    def _changing(self, key: int) -> Chunk:
        if (chunk := self._chunks.get(key)) is None:
            chunk = self._chunks[key] = Chunk()
            insort(self._keys, key)
        chunk.forget_summaries()
        self._changed[key] = None
        return chunk

    def _remove(self, key: int, first: int, end: int) -> None:
        chunk = self._changing(key)
        if held := list(compress(chunk.offsets[first:end], chunk.holds[first:end])):
            base, span = held[0], held[-1] - held[0] + 1
            places = range(span) if len(held) == span else [offset - base for offset in held]
            self._settled.add(base, bits_at(places, span))
            self.held -= len(held)
        self._tally_all(chunk.consumers[first:end], -1)
        chunk.delete(first, end)
        if not chunk:
            del self._chunks[key], self._keys[bisect_left(self._keys, key)]

    def _remove_marked(self, key: int, marks: list[bool]) -> None:
        """Moves the marked entries to the end of their chunk, and removes them as one slice."""
        chunk, kept = self._chunks[key], marks.count(False)
        if kept == len(marks):
            return
        if kept:
            reorder = itemgetter(*sorted(range(len(marks)), key=marks.__getitem__))
            for column in chunk.columns:
                if column != column[:1] * len(column):
                    column[:] = array(column.typecode, reorder(column))
        self._remove(key, kept, len(marks))

    def _tally_all(self, consumers: array[int], sign: int) -> None:
        if consumers == consumers[:1] * len(consumers):
            self._tally(consumers[0], sign * len(consumers))
        else:
            for consumer, count in Counter(consumers).items():
                self._tally(consumer, sign * count)

    def _tally(self, consumer: int, change: int) -> None:
        self.count += change
        if count := self.by_consumer.pop(consumer, 0) + change:
            self.by_consumer[consumer] = count

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        self._changed.update(dict.fromkeys(self._keys))

    def freeze(self, prefix: bytes) -> list[FrozenSegment]:
        """Encodes the changed chunks at once, because they are modified in place."""
        changed, self._changed = self._changed, {}
        chunks = ((key, self._chunks.get(key)) for key in changed)
        return [
            (prefix + b"%016x" % key, partial(bytes, chunk.encode()) if chunk else None)
            for key, chunk in chunks
        ]

    def restore(self, name: bytes, key: int, data: bytes) -> None:
        chunk = self._chunks[key] = Chunk.decode(name, data)
        insort(self._keys, key)
        self._tally_all(chunk.consumers, 1)
        self.held += chunk.holds.tobytes().count(1)

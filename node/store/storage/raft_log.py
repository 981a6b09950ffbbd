"""Stores the Raft log of one group. For a partition, this log is also the only copy of the
messages.

    history, with holes | tail: contiguous, served by index | staged entries of a catch-up
       generation g-1   |            generation g           |       generation g+1
                         ^first_index            last_index^

Raft replicates the *tail*. `compact` turns its oldest entries into *history*, which stays only for
the records in it. A *segment* is a range of indexes that are stored under one generation.

A catch-up stages the entries it receives under the next generation, which readers ignore, in any
number of batches. `switch` then installs them atomically, by writing the one row that maps indexes
to generations.

Entries are stored in their wire format (cluster/raft/messages.py), whose CRC also covers the index.
Opening a log verifies every entry of the tail. A gap or a bad CRC there means that durable data was
lost, and the replica must not vote with the shortened log.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from cluster.interfaces import (
    CheckpointMeta,
    Compacted,
    Configuration,
    CorruptEntry,
    CorruptRow,
    Engine,
    EngineReader,
    EngineSnapshot,
    Entry,
    EntryKind,
    HardState,
    WriteBatch,
    data_bytes,
)
from node.store.storage import keys, log_meta
from node.store.storage.deleting import POINT_DELETES_MAX, delete_all
from node.store.storage.log_meta import LogMeta, Segment
from node.store.storage.log_sizes import STORED_OVERHEAD_BYTES, LogSizes
from node.store.storage.tail_cache import TailBudget, TailCache

_LOAD_STEP_BYTES = 1 << 20  # verified between two yields to the event loop while a log opens
_LOAD_ENTRY_BYTES = 4 << 10  # the fixed cost of reading an entry, expressed in bytes


class RaftLog:
    """Implements `LogStore`, whose methods cluster/interfaces.py documents. It is not thread-safe.

    A batch passed to `append` must be written before any log that shares `budget` receives another,
    because a new batch allows the cache to evict the entries of earlier ones.
    """

    def __init__(self, engine: Engine, group_id: int, budget: TailBudget | None = None) -> None:
        """Loads and verifies the stored log. Raises CorruptEntry."""
        self._initialize(engine, group_id, budget)
        for _ in self._load():
            pass

    @classmethod
    async def open(cls, engine: Engine, group_id: int, budget: TailBudget) -> RaftLog:
        """Works like the constructor, but yields to the event loop, as a tail may have 100 MB."""
        log = cls.__new__(cls)
        log._initialize(engine, group_id, budget)
        for _ in log._load():
            await asyncio.sleep(0)
        return log

    def _initialize(self, engine: Engine, group_id: int, budget: TailBudget | None) -> None:
        self.group_id = group_id
        self._engine = engine
        self._last_index_key = keys.group_key(group_id, keys.LAST_INDEX)
        self._hard_state_key = keys.group_key(group_id, keys.HARD_STATE)
        self._configuration_prefix = keys.group_key(group_id, keys.CONFIGURATION)
        self._snapshot: EngineSnapshot | None = None  # the snapshot that was read last
        self._snapshot_meta = LogMeta()  # the log's metadata in that snapshot
        self._cache = TailCache(budget if budget is not None else TailBudget(), 1)
        self.read_bytes = 0
        self.deleted_bytes = 0  # since the log was opened, or since `Reclaimer` reset the count
        self._reset(LogMeta())

    def _reset(self, meta: LogMeta) -> None:
        """Resets the state to an empty tail after the compaction point of `meta`."""
        self._meta = meta
        self.last_index = meta.first_index - 1
        self.hard_state = HardState()
        self.configurations = [meta.base]
        self._terms = TermRanges()
        self._sizes = LogSizes(meta.first_index)
        self._staged_from = 0  # the first and the last staged index, or 0 without a catch-up
        self.staged_index = 0
        self.staged_bytes = 0
        self._cache.restart(meta.first_index)
        self._set_prefixes()

    @property
    def first_index(self) -> int:
        return self._meta.first_index

    @property
    def log_bytes(self) -> int:
        """The approximate size of the history and the tail, without staged entries."""
        return self._sizes.bytes

    # Reading

    def term(self, index: int) -> int:
        first = self._meta.first_index
        if index < first:
            if index == first - 1:
                return self._meta.base_term
            raise Compacted(f"term of {index}: group {self.group_id} begins at {first}")
        if index > self.last_index:
            raise IndexError(f"term of {index}: group {self.group_id} ends at {self.last_index}")
        return self._terms.at(index)

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        if low < self._meta.first_index:
            raise Compacted(f"{low}: group {self.group_id} begins at {self._meta.first_index}")
        if not low <= high <= self.last_index:
            raise IndexError(f"[{low}, {high}]: group {self.group_id} ends at {self.last_index}")
        cached_from = self._cache.first_index
        if low >= cached_from:
            return self._cache.entries(low, high, bytes_max) or [self._cached(low)]
        stored_high = min(high, cached_from - 1)
        entries = self._read_tail(low, stored_high, bytes_max)
        if high > stored_high and entries[-1].index == stored_high:
            left_bytes = bytes_max - data_bytes(entries)
            entries += self._cache.entries(stored_high + 1, high, left_bytes)
        return entries

    def entry(self, index: int, snapshot: EngineSnapshot | None = None) -> Entry | None:
        if snapshot is not None:
            return self._read_entry(snapshot, self._meta_in(snapshot), index)
        in_tail = self._meta.first_index <= index <= self.last_index
        if in_tail and (cached := self._cache.get(index)) is not None:
            return cached
        entry = self._read_entry(self._engine, self._meta, index)
        if entry is None and in_tail:
            raise self._corrupt(index)
        return entry

    def cached(self, index: int) -> Entry | None:
        return self._cache.get(index)

    def tail_start(self, bytes_max: int) -> int:
        return max(self._meta.first_index, self._sizes.start_of_last(bytes_max))

    def bytes_below(self, index: int) -> int:
        return self._sizes.below(index)

    def bytes_between(self, first: int, last: int) -> int:
        return self._sizes.between(first, last)

    # Writing

    def append(self, batch: WriteBatch, entries: Sequence[Entry]) -> None:
        first = entries[0].index
        last = entries[-1].index
        assert self._meta.first_index <= first <= self.last_index + 1, (
            f"group {self.group_id}: append of {first} to"
            f" [{self._meta.first_index}, {self.last_index}]"
        )
        if first <= self.last_index:
            self._truncate(batch, first, last)
        put = batch.put
        prefix = self._tail_prefix
        index = first
        stored_bytes = 0
        for entry in entries:
            assert entry.index == index, f"entry {entry.index} where {index} belongs"
            put(prefix + index.to_bytes(8, "big"), entry.encoded)
            if entry.kind is EntryKind.CONFIGURATION:
                self._append_configuration(batch, entry)
            if entry.term != self._terms.last:
                self._terms.append(index, entry.term)
            stored_bytes += entry.size + STORED_OVERHEAD_BYTES
            index += 1
        put(self._last_index_key, log_meta.encode_last_index(last))
        self.last_index = last
        self._sizes.add(last, stored_bytes)
        self._cache.append(batch, entries)

    def put_hard_state(self, batch: WriteBatch, hard_state: HardState) -> None:
        if hard_state != self.hard_state:
            batch.put(self._hard_state_key, log_meta.encode_hard_state(hard_state))
            self.hard_state = hard_state

    def found(self, batch: WriteBatch, configuration: Configuration) -> None:
        """Stores the initial configuration of a founding replica, as if it were at index 0."""
        assert self.last_index == 0, f"group {self.group_id} has a log up to {self.last_index}"
        self._put_meta(batch, replace(self._meta, base=(0, configuration)))
        self.configurations = [(0, configuration)]

    def compact(self, batch: WriteBatch, index: int) -> None:
        meta = self._meta
        assert meta.first_index - 1 <= index <= self.last_index, (
            f"group {self.group_id}: compact to {index} of [{meta.first_index}, {self.last_index}]"
        )
        if index < meta.first_index:
            return
        base_term = self.term(index)
        # The last configuration up to `index` moves into the meta row, and replaces their rows.
        compacted = [(at, members) for at, members in self.configurations if at <= index]
        for configuration_index, _ in compacted:
            batch.delete(keys.index_key(self._configuration_prefix, configuration_index))
        base = compacted[-1]
        self.configurations = [base, *self.configurations[len(compacted) :]]
        self._terms.drop_below(index + 1)
        self._cache.drop_below(index + 1)
        self._put_meta(batch, replace(meta, first_index=index + 1, base_term=base_term, base=base))
        self._put_sizes(batch)
        if 0 < self.staged_index <= index:
            self.unstage(batch)  # The log has passed an abandoned catch-up.

    def delete_history(self, batch: WriteBatch, below: int) -> None:
        below = min(below, self._meta.first_index)
        if below <= self._sizes.low:
            return
        self._delete_entries(batch, self._sizes.low, below - 1)
        bytes_before = self._sizes.bytes
        self._sizes.delete_below(below)
        self.deleted_bytes += bytes_before - self._sizes.bytes
        self._put_sizes(batch)
        ends = [segment.first_index for segment in self._meta.segments[1:]]
        emptied_count = sum(end <= below for end in ends)  # segments that end below it
        if emptied_count:
            kept = self._meta.segments[emptied_count:]
            kept = (replace(kept[0], first_index=1), *kept[1:])
            self._put_meta(batch, replace(self._meta, segments=kept))

    def delete_ranges(self, batch: WriteBatch, ranges: Sequence[tuple[int, int, int]]) -> None:
        """Deletes ranges of history, each (first, last, bytes). 0 bytes means all that is there."""
        for first, last, size in ranges:
            assert last < self._meta.first_index, f"{last} is in the tail of group {self.group_id}"
            first = max(first, self._sizes.low)
            if first <= last:
                self._delete_entries(batch, first, last)
                self.deleted_bytes += (
                    self._sizes.delete(first, last, size)
                    if size
                    else self._sizes.cut_out(first, last)
                )
        self._put_sizes(batch)

    def delete_except(
        self, batch: WriteBatch, first: int, last: int, kept: Mapping[int, int]
    ) -> None:
        """Deletes the history from `first` to `last`, except for the entries in `kept`, which maps
        ascending indexes to sizes. Repeating it writes no further tombstones."""
        assert last < self._meta.first_index, f"{last} is in the tail of group {self.group_id}"
        for before, after in pairwise((first - 1, *kept, last + 1)):
            if before + 1 < after and self._may_have_entries(before + 1, after):
                self._delete_entries(batch, before + 1, after - 1)
        bytes_before = self._sizes.bytes
        self._sizes.resize(first, last, sum(kept.values()) + len(kept) * STORED_OVERHEAD_BYTES)
        self.deleted_bytes += max(0, bytes_before - self._sizes.bytes)
        if bytes_before != self._sizes.bytes:
            self._put_sizes(batch)

    def _may_have_entries(self, first: int, end: int) -> bool:
        generation = self._meta.generation_of(first)
        if generation != self._meta.generation_of(end - 1):
            return True
        prefix = keys.entry_prefix(self.group_id, generation)
        bounds = keys.index_key(prefix, first), keys.index_key(prefix, end)
        try:
            return any(self._engine.scan(*bounds))
        except CorruptRow:
            return True

    def repair(self, batch: WriteBatch, entry: Entry) -> None:
        assert entry.index <= self.last_index, f"entry {entry.index} is not in the log"
        if entry.index < self._sizes.low:
            return  # deleted meanwhile
        prefix = keys.entry_prefix(self.group_id, self._meta.generation_of(entry.index))
        batch.put(keys.index_key(prefix, entry.index), entry.encoded)

    def shrink(self, batch: WriteBatch, entry: Entry, saved_bytes: int) -> None:
        """Replaces an entry of the history by one without the records that compaction removed."""
        assert entry.index < self._meta.first_index, f"entry {entry.index} is in the tail"
        self.repair(batch, entry)
        self.deleted_bytes += self._sizes.delete(entry.index, entry.index, saved_bytes)

    # Catching up

    def stage(self, batch: WriteBatch, entries: Sequence[Entry]) -> None:
        self._staged_from = self._staged_from or entries[0].index
        for entry in entries:
            batch.put(keys.index_key(self._staged_prefix, entry.index), entry.encoded)
            self.staged_index = max(self.staged_index, entry.index)
        self.staged_bytes += data_bytes(entries) + len(entries) * STORED_OVERHEAD_BYTES
        batch.put(self._key(keys.STAGED_BYTES), self.staged_bytes.to_bytes(8, "big"))

    def unstage(self, batch: WriteBatch) -> None:
        self._delete_range(batch, self._meta.generation + 1, 0, None)
        batch.delete(self._key(keys.STAGED_BYTES))
        self.deleted_bytes += self.staged_bytes
        self._staged_from = 0
        self.staged_index = 0
        self.staged_bytes = 0

    def switch(self, batch: WriteBatch, meta: CheckpointMeta, applied_index: int) -> None:
        """Ends a catch-up: the staged entries become history, and the tail starts after `meta`."""
        assert applied_index < meta.index, f"checkpoint {meta.index} is not above {applied_index}"
        assert applied_index <= self.last_index, f"applied {applied_index} > {self.last_index}"
        old = self._meta
        first_unapplied = applied_index + 1
        # Keep this log's entries up to the applied index, and the staged ones from there to the
        # checkpoint.
        for segment in old.segments:
            self._delete_range(batch, segment.generation, first_unapplied, None)
        staged_generation = old.generation + 1
        self._delete_range(batch, staged_generation, 0, first_unapplied)
        self._delete_range(batch, staged_generation, meta.index + 1, None)
        batch.delete_range(self._configuration_prefix, keys.prefix_end(self._configuration_prefix))
        batch.delete(self._key(keys.STAGED_BYTES))
        kept = tuple(segment for segment in old.segments if segment.first_index < first_unapplied)
        segments = (*kept, Segment(staged_generation, first_unapplied if kept else 1))
        # The tail starts empty. The sizes of the history and the hard state outlast `_reset`.
        sizes = self._sizes
        staged_from = self._staged_from
        staged_bytes = self.staged_bytes
        bytes_before = sizes.bytes
        sizes.truncate(first_unapplied)
        sizes.low = min(sizes.low, first_unapplied)
        self.deleted_bytes += bytes_before - sizes.bytes
        hard_state = self.hard_state
        base = (meta.index, meta.configuration)
        self._reset(LogMeta(meta.index + 1, meta.term, base, segments))
        self.hard_state = hard_state
        self._sizes = sizes
        if first_unapplied < staged_from <= meta.index:
            sizes.skip(staged_from - 1)  # The sender had trimmed these entries.
        sizes.add(meta.index, staged_bytes)
        self._put_meta(batch, self._meta)
        self._put_sizes(batch)
        batch.put(self._last_index_key, log_meta.encode_last_index(meta.index))

    def drop(self, batch: WriteBatch) -> None:
        for kind in (keys.ENTRY, keys.CONFIGURATION):
            prefix = keys.group_key(self.group_id, kind)
            delete_all(self._engine, batch, prefix, keys.prefix_end(prefix))
        for kind in (keys.LOG_META, keys.LAST_INDEX, keys.LOG_SIZES, keys.HARD_STATE):
            batch.delete(self._key(kind))
        batch.delete(self._key(keys.STAGED_BYTES))
        self._reset(LogMeta())

    def _key(self, kind: bytes) -> bytes:
        return keys.group_key(self.group_id, kind)

    def _set_prefixes(self) -> None:
        generation = self._meta.generation
        self._tail_prefix = keys.entry_prefix(self.group_id, generation)
        self._staged_prefix = keys.entry_prefix(self.group_id, generation + 1)

    def _load(self) -> Iterator[None]:
        """Loads the log in steps of a few milliseconds. Raises CorruptEntry."""
        try:
            self._load_rows()
            yield from self._load_tail()
            self._load_staged()
        except (ValueError, CorruptRow) as error:
            raise CorruptEntry(f"the log of group {self.group_id} is damaged: {error}") from error

    def _load_rows(self) -> None:
        engine = self._engine
        if (row := engine.get(self._key(keys.LOG_META))) is not None:
            self._reset(LogMeta.decode(row))
        if (row := engine.get(self._hard_state_key)) is not None:
            self.hard_state = log_meta.decode_hard_state(row)
        if (row := engine.get(self._key(keys.LOG_SIZES))) is not None:
            self._sizes = LogSizes.decode(row)
        if (row := engine.get(self._last_index_key)) is not None:
            self.last_index = log_meta.decode_last_index(row)
        prefix = self._configuration_prefix
        for key, row in engine.scan(prefix, keys.prefix_end(prefix)):
            index = int.from_bytes(key[-8:], "big")
            self.configurations.append((index, Configuration.decode(log_meta.unseal(row))))
        self._cache.restart(self.last_index + 1)

    def _load_staged(self) -> None:
        """Finds how far an interrupted catch-up got. If either end is corrupt, it starts again.

        The staged entries may be most of a partition, so they are verified only when they are read.
        """
        begin = self._staged_prefix
        end = keys.prefix_end(self._staged_prefix)
        try:
            for key, _ in self._engine.scan(begin, end):
                self._staged_from = int.from_bytes(key[-8:], "big")
                last, _ = next(self._engine.scan(begin, end, reverse=True))
                self.staged_index = int.from_bytes(last[-8:], "big")
                size = self._engine.get(self._key(keys.STAGED_BYTES)) or b""
                self.staged_bytes = int.from_bytes(size, "big")
                break
        except CorruptRow:
            self._staged_from = 0
            self.staged_index = 0
            self.staged_bytes = 0

    def _load_tail(self) -> Iterator[None]:
        """Verifies every entry of the tail. Raises ValueError at a gap or a bad CRC."""
        expected = self._meta.first_index
        step_bytes = 0
        prefix = self._tail_prefix
        rows = self._engine.scan(keys.index_key(prefix, expected), keys.prefix_end(prefix))
        for key, row in rows:
            index = int.from_bytes(key[-8:], "big")
            if index != expected:
                raise ValueError(f"entry {expected} is missing, the next one is {index}")
            entry = Entry.decode(index, row)
            self._terms.append(index, entry.term)
            self._sizes.add(index, entry.size + STORED_OVERHEAD_BYTES)
            expected += 1
            step_bytes += len(row) + _LOAD_ENTRY_BYTES
            if step_bytes >= _LOAD_STEP_BYTES:
                step_bytes = 0
                yield
        if expected != self.last_index + 1:
            raise ValueError(f"entries end at {expected - 1}, and {self.last_index} was the last")

    def _read_tail(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Reads the prefix of [low, high] that fits in `bytes_max`, but at least one entry."""
        entries: list[Entry] = []
        left_bytes = bytes_max
        expected = low
        begin, end = (keys.index_key(self._tail_prefix, index) for index in (low, high + 1))
        try:
            for key, row in self._engine.scan(begin, end):
                index = int.from_bytes(key[-8:], "big")
                entry = self._decode(index, row)
                if index != expected:
                    break
                left_bytes -= entry.size
                self.read_bytes += entry.size + _LOAD_ENTRY_BYTES
                if left_bytes < 0 and entries:
                    return entries
                entries.append(entry)
                expected += 1
        except CorruptRow as error:
            raise self._corrupt(expected, error) from error
        if expected <= high:
            raise self._corrupt(expected)
        return entries

    def _corrupt(self, index: int, error: CorruptRow | None = None) -> CorruptEntry:
        how = " is missing" if error is None else f": {error}"
        return CorruptEntry(f"entry {index} of group {self.group_id}{how}", index=index)

    def _read_entry(self, reader: EngineReader, meta: LogMeta, index: int) -> Entry | None:
        prefix = keys.entry_prefix(self.group_id, meta.generation_of(index))
        try:
            row = reader.get(keys.index_key(prefix, index))
        except CorruptRow as error:
            raise self._corrupt(index, error) from error
        return None if row is None else self._decode(index, row)

    def _decode(self, index: int, row: bytes) -> Entry:
        try:
            return Entry.decode(index, row)
        except ValueError as error:
            raise CorruptEntry(f"group {self.group_id}: {error}", index=index) from error

    def _meta_in(self, snapshot: EngineSnapshot) -> LogMeta:
        if snapshot is not self._snapshot:
            row = snapshot.get(self._key(keys.LOG_META))
            self._snapshot_meta = LogMeta() if row is None else LogMeta.decode(row)
            self._snapshot = snapshot
        return self._snapshot_meta

    def _cached(self, index: int) -> Entry:
        entry = self._cache.get(index)
        assert entry is not None, f"entry {index} is not cached"
        return entry

    def _append_configuration(self, batch: WriteBatch, entry: Entry) -> None:
        configuration = Configuration.decode(entry.data)
        key = keys.index_key(self._configuration_prefix, entry.index)
        batch.put(key, log_meta.seal(bytes(entry.data)))
        self.configurations = [*self.configurations, (entry.index, configuration)]

    def _truncate(self, batch: WriteBatch, first: int, overwritten_to: int) -> None:
        """Discards the entries from `first` on. Those about to be overwritten are not deleted."""
        first_deleted = max(first, overwritten_to + 1)
        if first_deleted <= self.last_index:
            self._delete_entries(batch, first_deleted, self.last_index)
        for index, _ in self.configurations:
            if index >= first:
                batch.delete(keys.index_key(self._configuration_prefix, index))
        self.configurations = [(at, members) for at, members in self.configurations if at < first]
        self._terms.truncate(first)
        self._sizes.truncate(first)

    def _delete_entries(self, batch: WriteBatch, first: int, last: int) -> None:
        segments = self._meta.segments
        for at, segment in enumerate(segments):
            end = segments[at + 1].first_index - 1 if at + 1 < len(segments) else last
            low = max(first, segment.first_index)
            high = min(last, end)
            if high - low >= POINT_DELETES_MAX:
                self._delete_range(batch, segment.generation, low, high + 1)
                continue
            prefix = keys.entry_prefix(self.group_id, segment.generation)
            for index in range(low, high + 1):
                batch.delete(keys.index_key(prefix, index))

    def _delete_range(self, batch: WriteBatch, generation: int, low: int, end: int | None) -> None:
        """Deletes low <= index < end, or up to the end of the generation if `end` is None."""
        prefix = keys.entry_prefix(self.group_id, generation)
        stop = keys.prefix_end(prefix) if end is None else keys.index_key(prefix, end)
        batch.delete_range(keys.index_key(prefix, low), stop)

    def _put_meta(self, batch: WriteBatch, meta: LogMeta) -> None:
        self._meta = meta
        self._set_prefixes()
        batch.put(self._key(keys.LOG_META), meta.encode())

    def _put_sizes(self, batch: WriteBatch) -> None:
        batch.put(self._key(keys.LOG_SIZES), self._sizes.encode(self._meta.first_index))


class TermRanges:
    """Stores the terms of a log's tail with run-length encoding. Terms never decrease and change
    only with the leader, so a tail of any length has few ranges."""

    def __init__(self) -> None:
        self._starts: list[int] = []  # the first index of each range, ascending
        self._terms: list[int] = []
        self.last = -1  # the term of the last range, if there is one

    def append(self, index: int, term: int) -> None:
        """Records the term of a new last entry."""
        if term != self.last:
            assert self.last < term, f"term {term} after {self.last} at {index}"
            self._starts.append(index)
            self._terms.append(term)
            self.last = term

    def at(self, index: int) -> int:
        """Returns the term of an entry that was appended and has not been dropped."""
        if index >= self._starts[-1]:
            return self._terms[-1]
        return self._terms[bisect_right(self._starts, index) - 1]

    def truncate(self, index: int) -> None:
        """Discards the terms from `index` on."""
        while self._starts and self._starts[-1] >= index:
            self._starts.pop()
            self._terms.pop()
        self.last = self._terms[-1] if self._terms else -1

    def drop_below(self, index: int) -> None:
        """Discards the ranges that end below `index`."""
        count = bisect_right(self._starts, index) - 1
        if count > 0:
            del self._starts[:count]
            del self._terms[:count]

"""Inspects what is left of one replica's log and checkpoint, and replaces them if necessary.

The key of a log entry ends with its *generation* u32 and its index u64. A catch-up writes entries
under a new generation, so a damaged database may have several entries for one index.

Three things are called a segment here. A log's `Segment` is the range of entries in one generation.
A checkpoint segment is a named part of the saved state. A remote segment is an object with
offloaded records.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import pairwise

from cluster.interfaces import (
    CheckpointMeta,
    Configuration,
    CorruptEntry,
    Engine,
    Entry,
    FrozenState,
    HardState,
    WriteBatch,
)
from node.partition import commands as c
from node.partition.partition import Partition
from node.store.replica import codec
from node.store.replica.segment_list import page_name
from node.store.replica.store import is_recovery
from node.store.salvage.pages import StoredPages
from node.store.storage import keys, log_meta
from node.store.storage.checkpoints import CheckpointStore, CorruptCheckpoint
from node.store.storage.log_meta import LogMeta, Segment
from node.store.storage.log_sizes import STORED_OVERHEAD_BYTES, LogSizes
from node.store.storage.raft_log import RaftLog
from node.store.storage.record_index import RecordIndex, RecordRow

# `rewrite` deletes a group's rows of these kinds.
_REWRITTEN_KINDS = (
    keys.CONFIGURATION,
    keys.CHECKPOINT_META,
    keys.CHECKPOINT_SEGMENT,
    keys.STAGED_BYTES,
    keys.RECLAIMED,
)


class StoredReplica:
    """Reads a group's rows, any of which may be missing or outdated.

    `checkpoint` is None unless all its `segments` are intact. `log` is None unless it is a valid
    Raft log that continues the checkpoint, or that begins at index 1.
    """

    def __init__(self, engine: Engine, group_id: int) -> None:
        self.engine = engine
        self.group_id = group_id
        self.checkpoint: CheckpointMeta | None = None
        self.segments: list[tuple[bytes, bytes]] = []
        self.log: RaftLog | None = None
        with contextlib.suppress(CorruptCheckpoint, CorruptEntry):
            store = CheckpointStore(engine, group_id)
            self.segments = list(store.segments())
            self.checkpoint = store.meta()
            log = RaftLog(engine, group_id)
            self.log = log if self._is_continuous(log) else None
        self._layout = LogMeta(segments=self._generations())

    @property
    def recorded_first_index(self) -> int | None:
        if (row := self.engine.get(keys.group_key(self.group_id, keys.LOG_META))) is not None:
            with contextlib.suppress(ValueError):
                return LogMeta.decode(row).first_index
        return None

    @property
    def recorded_last_index(self) -> int:
        with contextlib.suppress(ValueError):
            row = self.engine.get(keys.group_key(self.group_id, keys.LAST_INDEX))
            return log_meta.decode_last_index(row or b"")
        return 0

    @cached_property
    def first_index(self) -> int:
        """The index from which the log had no gaps before it was damaged."""
        if (recorded := self.recorded_first_index) is not None:
            return recorded
        # Without that record, take the start of the last range of consecutive entries.
        first = 0
        last = 0
        for entry in self.entries():
            if entry.index != last + 1:
                first = entry.index
            last = entry.index
        return first

    @cached_property
    def remote(self) -> StoredSegments:
        return StoredSegments(self.engine, self.group_id)

    def _is_continuous(self, log: RaftLog) -> bool:
        """Returns whether the log connects to the checkpoint, and its terms never decrease."""
        applied_index = self.checkpoint.index if self.checkpoint else 0
        if not log.first_index - 1 <= applied_index <= log.last_index:
            return False
        terms = map(log.term, range(log.first_index - 1, log.last_index + 1))
        return all(low <= high for low, high in pairwise((*terms, log.hard_state.term)))

    def _generations(self) -> tuple[Segment, ...]:
        """Derives from the keys which generation of the log holds which entries
        (storage/raft_log.py). Where two overlap, the later one wins."""
        begin = keys.group_key(self.group_id, keys.ENTRY)
        end = keys.prefix_end(begin)
        segments = list[Segment]()
        while row := next(self.engine.scan(begin, end), None):
            key, _ = row
            generation = _generation_in(key)
            index = int.from_bytes(key[-8:])
            segments = [segment for segment in segments if segment.first_index < index]
            segments.append(Segment(generation, index if segments else 1))
            begin = keys.entry_prefix(self.group_id, generation + 1)
        return tuple(segments) or LogMeta().segments

    def surviving_segments(self, name_prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields checkpoint segments of any generation, even if their checkpoint is incomplete."""
        begin = keys.group_key(self.group_id, keys.CHECKPOINT_SEGMENT)
        name_start = len(keys.segment_key(begin, 0, b""))
        for key, row in self.engine.scan(begin, keys.prefix_end(begin)):
            name = key[name_start:]
            if name.startswith(name_prefix):
                with contextlib.suppress(ValueError):
                    yield name, log_meta.unseal(row)

    def entry_key(self, index: int) -> bytes:
        return self._key(self._layout.generation_of(index), index)

    def entry(self, index: int) -> Entry | None:
        row = self.engine.get(self.entry_key(index))
        try:
            return None if row is None else Entry.decode(index, row)
        except ValueError:
            return None

    def entry_of(self, row: RecordRow) -> Entry | None:
        return self.entry(row.entry_index)

    def new_index(self) -> RecordIndex:
        return RecordIndex(self.engine, self.group_id)

    def recoveries(self, entry: Entry, previous_term: int) -> int:
        """Returns how many forced recoveries take effect before the entry is applied."""
        return int(is_recovery(entry, previous_term))

    def entries(self, first: int = 1) -> Iterator[Entry]:
        """Yields the intact entries from the index `first` on, in order."""
        segments = self._layout.segments
        ends = [*(segment.first_index for segment in segments[1:]), 2**64 - 1]
        for segment, end in zip(segments, ends, strict=True):
            begin = self._key(segment.generation, min(end, max(first, segment.first_index)))
            for key, row in self.engine.scan(begin, self._key(segment.generation, end)):
                with contextlib.suppress(ValueError):
                    yield Entry.decode(int.from_bytes(key[-8:]), row)

    def rewrite(self, state: FrozenState, live_index: int, replica_id: int) -> None:
        """Makes `state` the checkpoint of an empty log. Entries from `live_index` on stay as its
        history, and the replica becomes the only voter."""
        batch = self.engine.new_batch()
        index = state.applied_index
        sizes = LogSizes(live_index)
        term = self.checkpoint.term if self.checkpoint else 1
        for entry in self.entries():
            term = max(term, entry.term)
            if live_index <= entry.index <= index:
                sizes.add(entry.index, entry.size + STORED_OVERHEAD_BYTES)
        sizes.add(index, 0)  # extends the sizes to `index`, even if the last entries are lost
        self._delete_replaced_rows(batch, live_index, index)
        voters = Configuration.of((replica_id,))
        meta = replace(self._layout, first_index=index + 1, base_term=term, base=(index, voters))
        for kind, row in (
            (keys.LOG_META, meta.encode()),
            (keys.LAST_INDEX, log_meta.encode_last_index(index)),
            (keys.HARD_STATE, log_meta.encode_hard_state(HardState(term, 0, index))),
            (keys.LOG_SIZES, sizes.encode(index + 1)),
        ):
            batch.put(keys.group_key(self.group_id, kind), row)
        self.engine.write(batch)
        # CheckpointStore reads the engine, so the old checkpoint had to be deleted first.
        batch = self.engine.new_batch()
        checkpoints = CheckpointStore(self.engine, self.group_id)
        checkpoints.stage(batch, state.changed_segments())
        checkpoints.put(batch, CheckpointMeta(index, term, voters, live_index))
        self.engine.write(batch)

    def _delete_replaced_rows(self, batch: WriteBatch, first_kept: int, last_kept: int) -> None:
        """Deletes the entries outside a range of indexes, and the rows of _REWRITTEN_KINDS."""
        for segment in self._layout.segments:
            generation = segment.generation
            batch.delete_range(self._key(generation, 0), self._key(generation, first_kept))
            batch.delete_range(self._key(generation, last_kept + 1), self._key(generation + 1, 0))
        for kind in _REWRITTEN_KINDS:
            prefix = keys.group_key(self.group_id, kind)
            batch.delete_range(prefix, keys.prefix_end(prefix))

    def _key(self, generation: int, index: int) -> bytes:
        return keys.index_key(keys.entry_prefix(self.group_id, generation), index)


def _generation_in(entry_key: bytes) -> int:
    return int.from_bytes(entry_key[-12:-8])


def discard_staged_entries(engine: Engine, group_id: int) -> None:
    """Deletes what an unfinished catch-up of a shared group has fetched. Those entries begin at the
    start of the history, and would hide the replica's own."""
    if engine.get(keys.group_key(group_id, keys.STAGED_BYTES)) is None:
        return
    entries = keys.group_key(group_id, keys.ENTRY)
    end = keys.prefix_end(entries)
    # The replica's own generation is the recorded one, and at least the lowest that is stored.
    generation = next((_generation_in(key) for key, _ in engine.scan(entries, end)), 0)
    with contextlib.suppress(ValueError):
        row = engine.get(keys.group_key(group_id, keys.LOG_META))
        generation = max(generation, LogMeta.decode(row or b"").generation)
    engine.open_batch().delete_range(keys.entry_prefix(group_id, generation + 1), end)


class StoredSegments:
    """Inspects and completes what is left of the descriptors of a partition's remote segments.

    A descriptor locates one object in the remote store. Every stored one was committed, so it is
    valid even without its checkpoint. It holds the only copy of the object's encryption key, so the
    records are lost with it. The constructor deletes the damaged descriptors.
    """

    def __init__(self, engine: Engine, group_id: int) -> None:
        self._pages = StoredPages(engine, group_id)

    def missing(self, machine: Partition) -> Iterator[tuple[int, int]]:
        """Yields the ranges of remote records that have no descriptor."""
        offset = machine.first_offset
        end = machine.local_offset
        # A descriptor's page is named after the offset at which its segment ends.
        for _, data in self._pages.scan_pages(page_name(offset + 1), page_name(end + 1)):
            segment = codec.decode_segment(data)
            if machine.live_offset(offset) < segment.base_offset:
                yield offset, segment.base_offset
            offset = segment.next_offset
        if machine.live_offset(offset) < end:
            yield offset, end

    def last_block(self) -> c.RemoteBlock | None:
        name = self._pages.first_name(
            keys.DESCRIPTOR_PAGE, keys.prefix_end(keys.DESCRIPTOR_PAGE), reverse=True
        )
        data = None if name is None else self._pages.page(name)
        return None if data is None else codec.decode_segment(data).blocks[-1]

    def keep(self, effects: Iterable[c.Effect]) -> None:
        """Stores the descriptor of a replayed Offload."""
        for effect in effects:
            if isinstance(effect, c.Offloaded):
                segment = effect.segment
                self._pages.put(page_name(segment.next_offset), codec.encode_segment(segment))

"""Presents an instance of a shared group as the replica of a partition, which partition.py repairs.

An instance's *head* is the page with its saved state. An instance has no log of its own, so this
module reconstructs one from two sources:

- the appends that it stores beside its index rows;
- its *unsaved* commands, those in the group's log that the head does not include.

An unsaved command does not carry its index in the instance, which follows from counting. A gap in
the group's log breaks the count, so each sequence of commands between two gaps is positioned by
matching its batches with the surviving index rows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import cached_property
from heapq import merge
from itertools import chain, groupby
from operator import attrgetter
from typing import NamedTuple

from cluster import features
from cluster.interfaces import CheckpointMeta, Configuration, Entry, EntryKind, FrozenState
from cluster.pages import Pages
from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.state import UnknownFormat
from node.store.replica import codec
from node.store.replica.atomic_entries import SKIPPED_DATA
from node.store.replica.instance import (
    BATCH_OVERHEAD_BYTES,
    head_name,
    save_segments,
    segment_name,
    state_bytes,
    stored_segments,
    unswept_name,
)
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.retained_entries import Reference
from node.store.replica.rows import row_bytes, row_start_bytes
from node.store.replica.shared_entries import command_in
from node.store.salvage.pages import StoredPages
from node.store.salvage.partition_remains import missing_records, restored
from node.store.salvage.partition_replay import row_of
from node.store.salvage.replica import StoredReplica
from node.store.storage import keys
from node.store.storage.record_index import RecordRow
from node.v1.shared_pb2 import InstanceHead

FIRST_VERSION = features.SHARED_GROUPS  # of the machine of a new instance
Batch = tuple[int, int]  # (append time, size), which tell a batch from nearly all others
_UNBOUNDED = 2**64  # above every index and offset


class Logged(NamedTuple):
    """Locates a command in the group's log, and counts the forced recoveries before it."""

    group_index: int
    recoveries: int
    command_index: int  # among the commands of its entry


class GroupLog(NamedTuple):
    """Describes the surviving log. `gaps` has the last index of each sequence of lost entries."""

    stored: StoredReplica
    checkpoint_index: int
    last_index: int
    gaps: Sequence[int]
    lacks_heads: bool  # Some instance may have lost its head.
    aborted: set[int]  # the indexes of the atomic entries whose commands are skipped

    def read_entry(self, index: int, _snapshot: object) -> Entry | None:
        return self.stored.entry(index)

    def has_gap(self, above: int, below: int) -> bool:
        """Returns whether entries are lost between the two indexes."""
        return bisect_left(self.gaps, above + 1) < bisect_left(self.gaps, below)


class StoredInstance:
    """Implements StoredPartition. The term of an entry is the number of recoveries before it.

    `head` is empty, and `checkpoint` None, unless the head and all its segments have survived.
    """

    def __init__(
        self, number: int, pages: StoredPages, log: GroupLog, logged: Sequence[Logged]
    ) -> None:
        self.number = number
        self.engine = log.stored.engine
        self.head = InstanceHead()
        self.checkpoint: CheckpointMeta | None = None
        self.segments: list[tuple[bytes, bytes]] = []
        self._pages = pages
        self._log = log
        self._logged = logged
        self._prefix = pages.prefix + head_name(number)
        self.index = InstanceIndex(self.engine, self._prefix, log.read_entry)
        self._has_lost_segments = False
        if (data := pages.page(head_name(number))) is not None:
            self._read_head(InstanceHead.FromString(data))
        self.unsaved = [
            command for command in logged if command.group_index > self.head.group_index
        ]
        # The unsaved commands by their index in the instance. `mend` corrects this for gaps.
        self._unsaved_by_index = dict(enumerate(self.unsaved, self.head.applied_index + 1))
        self._recoveries = self.head.recoveries

    def _read_head(self, head: InstanceHead) -> None:
        pages = Pages()
        pages.attach(self._pages)
        try:
            self.segments = stored_segments(self.number, head, pages)
            PartitionMachine.restored(head.applied_index, self.segments)  # only to validate them
        except UnknownFormat:
            self.segments = []
            self._has_lost_segments = True
            return
        self.head = head
        self.checkpoint = CheckpointMeta(head.applied_index, head.recoveries, Configuration(), 1)

    @property
    def has_records(self) -> bool:
        prefix = head_name(self.number)
        # The kinds from "e" to before "s" are the commands, the references and the index rows.
        batch_page = self._pages.first_name(prefix + b"e", prefix + b"s")
        return bool(batch_page or self._logged_batches)

    @property
    def has_state(self) -> bool:
        """Whether the unsaved commands continue from the head, up to any later gap in the log."""
        is_head_old = self.unsaved and self.unsaved[0].group_index <= self._log.checkpoint_index
        return not (self._has_lost_segments or self._follows_gap() or is_head_old)

    def is_whole(self) -> bool:
        """Returns whether an ordinary replay would lead to a state whose records are readable."""
        if not self.has_state or len(self._sequences()) > 1:
            return False
        machine = restored(self, FIRST_VERSION)
        saved_offset = machine.next_offset
        recoveries = self.head.recoveries
        for index, logged in self._unsaved_by_index.items():
            for _ in range(logged.recoveries - recoveries):
                machine.lost_majority()
            recoveries = max(recoveries, logged.recoveries)
            machine.apply(index, recoveries, codec.decode(self.command_data(logged)))
        last_row = self.index.last()
        if last_row is not None and last_row.next_offset > machine.next_offset:
            return False
        # A replay writes the rows from `saved_offset` on again, so only earlier ones must exist.
        missing = missing_records(self, machine, self.index)
        return all(machine.live_offset(first) >= saved_offset for first, _ in missing)

    def mend(self) -> None:
        """Prepares the replay of an instance that is not whole."""
        self._restore_rows()
        self._number_commands()

    # --- StoredPartition -------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        return min(self._unsaved_by_index, default=_UNBOUNDED)

    def new_index(self) -> InstanceIndex:
        return self.index

    def recoveries(self, entry: Entry, previous_term: int) -> int:
        return entry.term - previous_term

    def surviving_segments(self, name_prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        head = InstanceHead.FromString(self._pages.page(head_name(self.number)) or b"")
        paged = self._pages.starting_with(segment_name(self.number, b""))
        segments = chain(zip(head.names, head.segments, strict=True), paged)
        return ((name, data) for name, data in segments if name.startswith(name_prefix))

    def entry_of(self, row: RecordRow) -> Entry | None:
        """Returns a row's append. If only the group's log still has it, it is stored again."""
        if (data := self.index.command_of(row)) is None:
            candidates = self._logged_batches.get(_batch_of(row), [])
            logged = self._unsaved_by_index.get(row.entry_index)
            if logged not in candidates:
                logged = candidates[0] if len(candidates) == 1 else None
            if logged is None:
                return None
            data = bytes(self.command_data(logged))
            self.index.replace_command(self.engine.open_batch(), row, data)
        return _entry(row.entry_index, self._recoveries, data)

    def entries(self, first: int = 1) -> Iterator[Entry]:
        """Yields the reconstructed log, merged from the stored appends and the unsaved commands."""
        rows = InstanceIndex(self.engine, self._prefix, self._log.read_entry).rows(0)
        stored_appends = filter(
            None, (self.entry_of(row) for row in rows if row.entry_index >= first)
        )
        unsaved_commands = (
            _entry(index, logged.recoveries, self.command_data(logged))
            for index, logged in self._unsaved_by_index.items()
            if index >= first
        )
        term = self.head.recoveries
        by_index = attrgetter("index")
        for index, same_index in groupby(
            merge(stored_appends, unsaved_commands, key=by_index), by_index
        ):
            versions = list(
                same_index
            )  # If both sources have the index, the stored append comes first.
            term = max(term, versions[-1].term)
            data = versions[0].data
            self._recoveries = term
            yield _entry(index, term, data)

    def rewrite(self, state: FrozenState, live_index: int, replica_id: int) -> None:
        """Replaces the head and the segments by `state`, which includes the group's whole log."""
        head = InstanceHead(recoveries=self._recoveries, group_index=self._log.last_index)
        saved: dict[bytes, bytes | None] = {}
        self._pages.delete_starting_with(segment_name(self.number, b""))
        for name, data in save_segments(self.number, state, saved, head):
            self._pages.put(name, data)
        head.saved_bytes = state_bytes(saved)
        for row in self.index.rows(0):
            copied_bytes = 0 if self.index.reference_of(row) else row_bytes(row)
            head.saved_bytes += copied_bytes + BATCH_OVERHEAD_BYTES
        self._pages.put(head_name(self.number), head.SerializeToString())
        self._pages.put(unswept_name(self.number), bytes(8))  # The sweeper starts at serial 0.
        self.head = head

    # --- the commands in the group's log ---------------------------------------------------------

    def command_data(self, logged: Logged) -> bytes | memoryview:
        """Returns the encoded command that the instance applies."""
        if logged.group_index in self._log.aborted:
            return SKIPPED_DATA
        entry = self._log.stored.entry(logged.group_index)
        assert entry is not None
        return command_in(entry, logged.command_index)

    @cached_property
    def _logged_batches(self) -> dict[Batch, list[Logged]]:
        """The instance's appends in the group's log, by append time and size."""
        batches: dict[Batch, list[Logged]] = {}
        for logged in self._logged:
            command = codec.decode(self.command_data(logged))
            if isinstance(command, c.Append):
                batches.setdefault(_batch_of(command), []).append(logged)
        return batches

    def _follows_gap(self) -> bool:
        """Returns whether commands may be lost between the head and the first unsaved one.

        A head is taken to be current, unless the log has a command that it should include.
        """
        if not self.unsaved:
            return False
        first_unsaved = self.unsaved[0].group_index
        checkpoint_index = self._log.checkpoint_index
        # Without a head or a row, nothing shows whether the instance is new.
        may_have_lost_head = (
            self._log.lacks_heads and self.checkpoint is None and self.index.last() is None
        )
        is_head_current = first_unsaved > checkpoint_index and not may_have_lost_head
        saved_index = checkpoint_index if is_head_current else self.head.group_index
        return self._log.has_gap(saved_index, first_unsaved)

    def _sequences(self) -> list[list[Logged]]:
        """Divides the unsaved commands at the gaps of the log."""
        gaps = self._log.gaps
        sequences = groupby(self.unsaved, lambda logged: bisect_left(gaps, logged.group_index))
        return [list(sequence) for _, sequence in sequences]

    def _number_commands(self) -> None:
        """Gives each unsaved command its index in the instance. A surviving index row fixes the
        start of a sequence. Without one, a sequence after a gap skips an index, so that the replay
        notices the gap."""
        self._unsaved_by_index = {}
        last = self.head.applied_index
        for sequence_number, sequence in enumerate(self._sequences()):
            starts, preceding = self._possible_starts(sequence, last)
            if starts:
                start = last + 1 if last + 1 in starts else starts[0]
            elif sequence_number > 0 or preceding or self._follows_gap():
                start = max(last, preceding) + 2
            else:
                start = last + 1
            start = max(start, self.head.applied_index + 1)
            # This sequence displaces any commands of earlier sequences that it overlaps.
            self._unsaved_by_index = {
                index: logged for index, logged in self._unsaved_by_index.items() if index < start
            }
            self._unsaved_by_index.update(enumerate(sequence, start))
            last = start + len(sequence) - 1

    def _possible_starts(self, sequence: list[Logged], last: int) -> tuple[list[int], int]:
        """Returns the indexes at which a sequence can begin, by the first row that matches a batch
        in it.

        If no row matches, the list is empty, and the second value is the entry index of the last
        row between the index `last` and the sequence. Otherwise that value is 0.
        """
        positions = {logged: at for at, logged in enumerate(sequence)}
        time_ms = codec.decode(self.command_data(sequence[0])).stamp.date_ms
        preceding = 0
        for row in self.index.rows(0):
            if row.entry_index > self.head.applied_index:
                candidates = self._logged_batches.get(_batch_of(row), ())
                starts = [
                    row.entry_index - positions[logged]
                    for logged in candidates
                    if logged in positions
                ]
                if starts:
                    return starts, 0
                if row.entry_index > last and row.append_time_ms <= time_ms:
                    preceding = row.entry_index
        return [], preceding

    # --- lost rows -------------------------------------------------------------------------------

    def _restore_rows(self) -> None:
        """Recreates lost index rows from the stored appends, whose keys have their offsets."""
        saved = restored(self, FIRST_VERSION)
        previous: RecordRow | None = None
        unindexed: list[tuple[int, int]] = []  # (offset, size) of each batch since that row
        for offset in self._command_offsets():
            row = self.index.find(offset)
            if row is not None and row.base_offset <= offset:
                self._put_rows(unindexed, previous, saved)
                previous = row
                unindexed = []
                continue
            data = self._command(offset)
            append = codec.decode(data) if data else None
            if isinstance(append, c.Append):
                logged = self._logged_batches.get(_batch_of(append), ())
                is_unsaved = any(command.group_index > self.head.group_index for command in logged)
                if offset < saved.next_offset or not is_unsaved:  # The replay indexes the others.
                    unindexed.append((offset, len(append.batch)))
        self._put_rows(unindexed, previous, saved)

    def _command_offsets(self) -> Iterator[int]:
        prefix = head_name(self.number)
        pages = [self._pages.starting_with(prefix + kind) for kind in (keys.ENTRY, keys.REFERENCE)]
        return (offset for offset, _ in groupby(int.from_bytes(key) for key, _ in merge(*pages)))

    def _command(self, offset: int) -> bytes | memoryview | None:
        prefix = head_name(self.number)
        page = self._pages.page(prefix + keys.REFERENCE + offset.to_bytes(8))
        referenced = self.index.resolve(Reference.decode(page)) if page else None
        return referenced or self._pages.page(prefix + keys.ENTRY + offset.to_bytes(8))

    def _put_rows(
        self, unindexed: list[tuple[int, int]], previous: RecordRow | None, saved: PartitionMachine
    ) -> None:
        """Writes rows for the consecutive `unindexed` batches, which follow the row `previous`.
        Their entry indexes and byte positions are estimated from the neighbouring rows."""
        if not unindexed:
            return
        scratch = PartitionMachine(FIRST_VERSION)
        offsets = [offset for offset, _ in unindexed]
        following = self.index.find(offsets[-1])
        index = previous.entry_index if previous else min(1, offsets[0])
        end_bytes = saved.stored_bytes_ever if following is None else row_start_bytes(following)
        previous_end_bytes = row_start_bytes(previous) + row_bytes(previous) if previous else 0
        start_bytes = max(previous_end_bytes, end_bytes - sum(size for _, size in unindexed))
        if previous is not None and (entry := self.entry_of(previous)) is not None:
            row_of(scratch, entry.data, previous.base_offset)  # Redis ids continue from its own.
        scratch.stored_bytes_ever = start_bytes
        ends = [*offsets[1:], following.base_offset if following else _UNBOUNDED]
        for offset, end in zip(offsets, ends, strict=True):
            if offset >= saved.next_offset:
                index = max(index, saved.applied_index)
            index += 1
            data = self._command(offset) or b""
            row = row_of(scratch, data, offset)
            # A batch that overlaps the next one had duplicates, and it is unknown which.
            if row and row.next_offset <= end:
                self.index.put(self.engine.open_batch(), row._replace(entry_index=index))


def _entry(index: int, term: int, data: bytes | memoryview) -> Entry:
    return Entry.create(index=index, term=term, kind=EntryKind.COMMAND, data=bytes(data))


def _batch_of(source: RecordRow | c.Append) -> Batch:
    if isinstance(source, RecordRow):
        return source.append_time_ms, row_bytes(source)
    return source.stamp.date_ms, len(source.batch)

"""Finds out what is left of a damaged partition, without changing it.

A record is readable if three things have survived:

    the checkpoint   has the state of the partition's *machine*, which says that the offset exists
    an index *row*   maps the offsets of one batch to the log entry that appended it
    that log entry   has the batch

A record in the remote store needs the descriptor of its segment instead of a row and an entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, takewhile
from typing import Protocol

from cluster.interfaces import CheckpointMeta, Engine, Entry, EntryKind, FrozenState
from node.base.records.sparse import is_dense, offset_deltas_of
from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import bits_at, inclusive_ranges
from node.partition.redis_streams.removal import Range
from node.store.replica import codec
from node.store.salvage.replica import StoredReplica, StoredSegments
from node.store.storage.record_index import RecordIndex, RecordRow


class StoredPartition(Protocol):
    """The remains of a partition: a StoredReplica, which documents the members, or a
    StoredInstance."""

    engine: Engine
    checkpoint: CheckpointMeta | None
    segments: list[tuple[bytes, bytes]]

    @property
    def first_index(self) -> int: ...
    def new_index(self) -> RecordIndex: ...
    def entry_of(self, row: RecordRow) -> Entry | None: ...
    def entries(self, first: int = 1) -> Iterator[Entry]: ...
    def recoveries(self, entry: Entry, previous_term: int) -> int:
        """Returns how many forced recoveries take effect before the entry is applied."""

    def surviving_segments(self, name_prefix: bytes) -> Iterator[tuple[bytes, bytes]]: ...
    def rewrite(self, state: FrozenState, live_index: int, replica_id: int) -> None: ...


def restored(stored: StoredPartition, machine_version: int) -> PartitionMachine:
    if stored.checkpoint is None:
        return PartitionMachine(machine_version)
    return PartitionMachine.restored(stored.checkpoint.index, stored.segments)


def is_whole(stored: StoredReplica, machine_version: int) -> bool:
    """Returns whether every record of the checkpoint is readable, and no later one is known."""
    if not (stored.log and stored.log.last_index):
        return False
    index = stored.new_index()
    machine = restored(stored, machine_version)
    if (last := index.last()) is not None and last.entry_index > stored.log.last_index:
        return False
    return not any(missing_records(stored, machine, index))


def missing_records(
    stored: StoredPartition, machine: PartitionMachine, index: RecordIndex
) -> Iterator[Range]:
    """Yields the offsets that lack their remote descriptor, their index row or their log entry."""
    remote = remote_of(stored)
    undescribed = remote.missing(machine) if remote else ()
    return chain(undescribed, unindexed(machine, index), _unreadable(stored, machine, index))


def unindexed(machine: PartitionMachine, index: RecordIndex) -> Iterator[Range]:
    """Yields the ranges that contain local records and have no index row."""
    indexed_end = machine.local_offset
    for row in _rows(machine, index):
        if machine.live_offset(indexed_end) < row.base_offset:
            yield indexed_end, row.base_offset
        indexed_end = row.next_offset
    if machine.live_offset(indexed_end) < machine.next_offset:
        yield indexed_end, machine.next_offset


def _unreadable(
    stored: StoredPartition, machine: PartitionMachine, index: RecordIndex
) -> Iterator[Range]:
    """Yields the ranges of records that have an index row, but are not in any entry."""
    for row in _rows(machine, index):
        if not (missing := machine.stored_bits(row.base_offset, row.record_count)):
            continue
        entry = stored.entry_of(row)
        append = None if entry is None else command_of(entry)
        if isinstance(append, c.Append):
            batch = bytes(append.batch)
            if is_dense(batch, append.record_count):
                continue
            missing &= ~bits_at(offset_deltas_of(batch), append.record_count)  # after compaction
        yield from ((first, last + 1) for first, last in inclusive_ranges(row.base_offset, missing))


def _rows(machine: PartitionMachine, index: RecordIndex) -> Iterator[RecordRow]:
    rows = index.rows(machine.local_offset)
    return takewhile(lambda row: row.base_offset < machine.next_offset, rows)


def surviving_end(stored: StoredReplica) -> tuple[int, int] | None:
    """Returns the time of a partition's last batch and the offset after it, if it has records.

    Batches that have no index row yet are counted as if none of them were a repeat.
    """
    row = stored.new_index().last()
    end = None if row is None else (row.append_time_ms, row.next_offset)
    applied_index = stored.checkpoint.index if stored.checkpoint else 0
    for entry in stored.entries(max(applied_index, row.entry_index if row else 0) + 1):
        append = command_of(entry)
        if isinstance(append, c.Append) and (end or not applied_index):
            _, next_offset = end or (0, 0)
            end = append.stamp.date_ms, next_offset + append.record_count
    return end


def has_appends(stored: StoredReplica) -> bool:
    return any(isinstance(command_of(entry), c.Append) for entry in stored.entries())


def remote_of(stored: StoredPartition) -> StoredSegments | None:
    return stored.remote if isinstance(stored, StoredReplica) else None


def command_of(entry: Entry) -> c.Command | None:
    return codec.decode(entry.data) if entry.kind is EntryKind.COMMAND else None

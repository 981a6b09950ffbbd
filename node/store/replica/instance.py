"""Stores one partition of a shared group, as a range of the group's pages.

    i  topic number u64                      InstanceHead
    i  topic number u64, s, segment name     a large segment of the machine's checkpoint
    i  topic number u64, r, base offset u64  a row of the record index
    i  topic number u64, e, base offset u64  the command that appended the row's batch

Applying an append copies it out of the log, so that one backlog does not keep the entries of other
instances. Like the rows of a dedicated partition, these two kinds are written at once, and replay
writes them again. The others change only at a checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from cluster.interfaces import (
    CorruptEntry,
    CorruptRow,
    EngineReader,
    EngineSnapshot,
    Entry,
    EntryKind,
    WriteBatch,
)
from cluster.pages import Pages
from node.partition.machine import PartitionMachine
from node.partition.state import FrozenPartition, UnknownFormat
from node.store.replica import codec
from node.store.replica.store import PartitionStore
from node.store.storage.finished_entries import FinishedEntries
from node.store.storage.log_meta import seal, unseal
from node.store.storage.record_index import RecordIndex, RecordRow
from node.v1.shared_pb2 import InstanceHead

_INLINE_BYTES_MAX = 512
_INLINE_SEGMENTS_MAX = 24
_BLIND_DELETES_MAX = 8
_POINT_DELETES_MAX = 512  # Thousands of instances trim, and every range tombstone slows all reads.
_CACHED_BYTES_MAX = 4 << 10

Segment = tuple[bytes, bytes | None]


def head_name(number: int) -> bytes:
    return b"i" + number.to_bytes(8)


def segment_name(number: int, name: bytes) -> bytes:
    return head_name(number) + b"s" + name


class InstanceIndex(RecordIndex):
    """Keeps the command of each batch beside its row.

    The owner sets `command` before a row is put, and clears `unwritten` after each turn.
    """

    def __init__(self, reader: EngineReader, prefix: bytes, *, is_new: bool = False) -> None:
        super().__init__(reader, 0, prefix=prefix + b"r")
        self.command: bytes | memoryview = b""
        self.unwritten: list[int] = []  # base offsets
        self._command_prefix = prefix + b"e"
        self._last_command = -1, b""
        self._is_floor_checked = is_new

    def put(self, batch: WriteBatch, row: RecordRow) -> None:
        super().put(batch, row)
        batch.put(self._command_key(row.base_offset), seal(self.command))
        self.unwritten.append(row.base_offset)
        if len(self.command) <= _CACHED_BYTES_MAX:
            self._last_command = row.base_offset, bytes(self.command)

    def command_of(self, row: RecordRow, reader: EngineReader | None = None) -> bytes | None:
        """Raises CorruptRow or ValueError if the command is damaged."""
        if self._last_command[0] == row.base_offset:
            return self._last_command[1]
        stored = (reader or self._reader).get(self._command_key(row.base_offset))
        return None if stored is None else unseal(stored)

    def delete(self, batch: WriteBatch, first: int, end: int) -> None:
        self._invalidate(first, end)
        if (offsets := self._few_offsets(first, end)) is None:
            batch.delete_range(self._key(first), self._key(end))
            batch.delete_range(self._command_key(first), self._command_key(end))
        for offset in offsets or ():
            batch.delete(self._key(offset))
            batch.delete(self._command_key(offset))

    def delete_rows(self, batch: WriteBatch, rows: Sequence[RecordRow]) -> None:
        self.delete(batch, rows[0].base_offset, rows[-1].next_offset)

    def _few_offsets(self, first: int, end: int) -> Sequence[int] | None:
        """Returns offsets that include those of all rows in the range, unless they are many."""
        if end - first <= _BLIND_DELETES_MAX:
            return range(first, end)
        with suppress(CorruptRow):
            rows = self._reader.scan(self._key(first), self._key(end))
            found = [int.from_bytes(key[-8:]) for key, _ in islice(rows, _POINT_DELETES_MAX)]
            if len(found) < _POINT_DELETES_MAX:
                return found + [offset for offset in self.unwritten if first <= offset < end]
        return None

    def _start_key(self, reader: EngineReader, offset: int) -> bytes:
        """Avoids a reverse seek that would step over the deleted rows of all earlier instances."""
        if self._is_floor_checked and offset <= self._floor and reader is self._reader:
            return self._key(offset)
        return super()._start_key(reader, offset)

    def _command_key(self, offset: int) -> bytes:
        return self._command_prefix + offset.to_bytes(8)


class _NoEntries(FinishedEntries):
    """An instance keeps no entries in the log."""

    def add(self, index: int, size: int) -> None:
        pass

    def trimmed(self, first: int, last: int, size: int) -> None:
        pass


_NO_ENTRIES = _NoEntries()


class InstanceStore(PartitionStore):
    """Is a PartitionStore whose entries are the commands of one instance, numbered from 1.

    `saved` has the segments as the pages have them, with None for one that has a page of its own.
    """

    index: InstanceIndex

    def __init__(self, number: int, head: InstanceHead, **arguments: Any) -> None:
        super().__init__(is_only_partition=True, finished=_NO_ENTRIES, **arguments)
        self.number = number
        self.recoveries = head.recoveries
        self.saved: dict[bytes, bytes | None] = dict(zip(head.names, head.segments, strict=True))
        self.saved.update(dict.fromkeys(head.paged_names))
        self.applied_bytes = 0  # since it was loaded
        self.used_at_ms = 0  # monotonic time
        if self.machine.time_corrections:
            self._follow_corrections()

    @property
    def paged_names(self) -> list[bytes]:
        return [name for name, data in self.saved.items() if data is None]

    def apply_command(self, entry: Entry, data: bytes | memoryview, batch: WriteBatch) -> object:
        """Applies `data`, which is the instance's part of the group's entry."""
        command, entry.command = entry.command or codec.decode(data), None
        own = Entry(self.machine.applied_index + 1, entry.term, EntryKind.COMMAND, b"", 0, command)
        self.applied_bytes += len(data)
        self.index.command = data
        reply = self.apply((own,), batch)[0]
        self.index.command = b""
        return reply

    def command_data(
        self, row: RecordRow, snapshot: EngineSnapshot | None = None
    ) -> bytes | memoryview | None:
        try:
            return self.index.command_of(row, snapshot)
        except (CorruptRow, ValueError) as error:
            raise CorruptEntry(f"instance {self.number}: {error}", index=row.entry_index) from error

    def set_leader_term(self, term: int) -> None:
        super().set_leader_term(term)
        if not term:
            self._due_trims = None  # It refers to this store, which would outlive its unloading.

    def _note_change(self) -> None:
        if self.leader_term:
            super()._note_change()
        else:
            self._attention.forget(self.group_id)

    def save(self, frozen: FrozenPartition, recoveries: int, pages: Pages) -> Iterator[Segment]:
        """Yields the pages that store a frozen state, and adds them to the checkpoint's."""
        saved = self.saved
        for name, data in frozen.changed_segments():
            has_page = name in saved and saved[name] is None
            if data is None:
                saved.pop(name, None)
            elif has_page or len(data) > _INLINE_BYTES_MAX or len(saved) > _INLINE_SEGMENTS_MAX:
                saved[name], has_page = None, True
            else:
                saved[name] = data
            if has_page:
                yield pages.add_frozen(segment_name(self.number, name), data)
        inline = {name: data for name, data in saved.items() if data is not None}
        head = InstanceHead(
            applied_index=frozen.applied_index,
            recoveries=recoveries,
            names=inline,
            segments=inline.values(),
            paged_names=self.paged_names,
        )
        yield pages.add_frozen(head_name(self.number), head.SerializeToString())


def stored_machine(number: int, head: InstanceHead, pages: Pages) -> PartitionMachine:
    """Restores an instance's machine. Raises CorruptRow, UnknownFormat or NewerMachineVersion."""
    segments = list(zip(head.names, head.segments, strict=True))
    for name in head.paged_names:
        if (data := pages.get(segment_name(number, name))) is None:
            raise UnknownFormat(f"instance {number} lacks its segment {name!r}")
        segments.append((name, data))
    return PartitionMachine.restored(head.applied_index, segments)

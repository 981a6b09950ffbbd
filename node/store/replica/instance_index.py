"""The record index of an instance, which is a partition inside a shared group.

A dedicated partition's index rows point into its own Raft log. An instance has no log, so beside
each row it stores either a copy of the append command or, for a large batch, a *reference* to the
entry in the group's log. The keys follow the instance's prefix, which ends with its topic's number:

    r  base offset u64   the index row
    e  base offset u64   the copy of the command
    k  base offset u64   the reference

Copies and references are stored with a checksum (`seal`). A reference keeps its entry from being
deleted, so deleting one must *release* the entry: `RetainedEntries` then checks it again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

from cluster.interfaces import (
    CorruptEntry,
    CorruptRow,
    EngineReader,
    EngineSnapshot,
    Entry,
    WriteBatch,
)
from node.store.replica import retained_entries
from node.store.replica.retained_entries import INDEX_MAX, Reference, Referrer, RetainedEntries
from node.store.replica.rows import row_bytes
from node.store.replica.shared_entries import command_in
from node.store.storage import keys
from node.store.storage.deleting import delete_all
from node.store.storage.log_meta import seal, unseal
from node.store.storage.record_index import RecordIndex, RecordRow

_BLIND_DELETES_MAX = 8  # Up to this many offsets are deleted without checking which have rows.
_POINT_DELETES_MAX = 512  # Thousands of instances trim, and every range tombstone slows all reads.
_SAMPLED_ROWS = 16

ReadEntry = Callable[[int, EngineSnapshot | None], Entry | None]


class InstanceIndex(RecordIndex):
    """A RecordIndex that also stores and deletes the command of each batch, or its reference.

    `read_entry` reads the group's log. `retained` is told which entries gain and lose references,
    and is None outside a running replica. An instance that `is_new` has no rows in the engine yet.
    """

    def __init__(
        self,
        reader: EngineReader,
        prefix: bytes,
        read_entry: ReadEntry,
        *,
        retained: RetainedEntries | None = None,
        is_new: bool = False,
    ) -> None:
        super().__init__(reader, 0, prefix=prefix + b"r")
        # The base offsets of the rows in the current write batch, which scans do not see yet.
        self._unwritten: list[int] = []
        self._command_prefix = prefix + b"e"
        self._reference_prefix = prefix + keys.REFERENCE
        self._number = int.from_bytes(prefix[-8:])  # the topic's number
        self._read_entry = read_entry
        self._retained = retained
        self._is_floor_checked = is_new

    def put(self, batch: WriteBatch, row: RecordRow, command: object = None) -> None:
        """Adds a row with its encoded command or a Reference. None keeps the stored one."""
        super().put(batch, row)
        if isinstance(command, Reference):
            assert self._retained is not None
            batch.put(self._reference_key(row.base_offset), seal(command.encode()))
            self._retained.referrers.append(
                Referrer(self._number, row.base_offset, command.command_index)
            )
        elif isinstance(command, bytes | memoryview):
            batch.put(self._command_key(row.base_offset), seal(command))
        self._unwritten.append(row.base_offset)

    def end_batch(self) -> None:
        """Notes that later changes belong to another write batch."""
        self._unwritten = []

    def replace_command(self, batch: WriteBatch, row: RecordRow, data: bytes | memoryview) -> None:
        batch.put(self._command_key(row.base_offset), seal(data))
        self._delete_references(batch, row.base_offset, row.base_offset + 1)

    def reference_of(
        self, row: RecordRow, snapshot: EngineSnapshot | None = None
    ) -> Reference | None:
        """Returns the row's reference, if any. Raises CorruptRow or ValueError if it is damaged."""
        if row_bytes(row) < retained_entries.REFERENCED_BYTES_MIN:
            return None
        stored = (snapshot or self._reader).get(self._reference_key(row.base_offset))
        return None if stored is None else Reference.decode(unseal(stored))

    def command_of(
        self, row: RecordRow, snapshot: EngineSnapshot | None = None
    ) -> bytes | memoryview | None:
        """Returns the command that appended the row's batch, or None if it is lost.

        If the referenced entry is unreadable, a repair may have stored a copy from a replica that
        has compacted the batch. Raises CorruptRow or ValueError if a page is damaged.
        """
        reference = self.reference_of(row, snapshot)
        if reference and (data := self.resolve(reference, snapshot)):
            return data
        stored = (snapshot or self._reader).get(self._command_key(row.base_offset))
        return None if stored is None else unseal(stored)

    def resolve(
        self, reference: Reference, snapshot: EngineSnapshot | None = None
    ) -> bytes | memoryview | None:
        """Returns the command, unless its entry is missing or damaged."""
        with suppress(CorruptEntry):
            entry = self._read_entry(reference.entry_index, snapshot)
            if entry is not None and entry.term == reference.term:
                return command_in(entry, reference.command_index)
        return None

    def copied_share(self, offset: int) -> float:
        """Estimates which share of the bytes from the offset on is copied, and not referenced."""
        if not self._may_have_references:
            return 1
        rows = list(islice(self.rows(offset), _SAMPLED_ROWS))
        copied = [row for row in rows if not self._reader.get(self._reference_key(row.base_offset))]
        return sum(map(row_bytes, copied)) / max(1, sum(map(row_bytes, rows)))

    def delete(self, batch: WriteBatch, first: int, end: int) -> None:
        self._invalidate(first, end)
        if self._may_have_references:
            self._delete_references(batch, first, end)
        if (offsets := self._few_offsets(first, end)) is None:
            batch.delete_range(self._key(first), self._key(end))
            batch.delete_range(self._command_key(first), self._command_key(end))
            return
        for offset in offsets:
            batch.delete(self._key(offset))
            batch.delete(self._command_key(offset))

    def delete_bodies(self, batch: WriteBatch, first: int, end: int) -> bool:
        """Works like `delete`, but keeps the rows. Returns whether there was anything to delete."""
        has_references = any(self._reader.scan(*map(self._reference_key, (first, end))))
        if has_references:
            self._delete_references(batch, first, end)
        copies = delete_all(self._reader, batch, self._command_key(first), self._command_key(end))
        return has_references or copies > 0

    def delete_rows(self, batch: WriteBatch, rows: Sequence[RecordRow]) -> None:
        self.delete(batch, rows[0].base_offset, rows[-1].next_offset)

    @property
    def _may_have_references(self) -> bool:
        retained = self._retained
        if retained is None:
            return True
        has_stored_references = retained.first_index < INDEX_MAX
        return has_stored_references or bool(retained.referrers)  # of the entry being applied

    def _delete_references(self, batch: WriteBatch, first: int, end: int) -> None:
        """Deletes the references in an offset range, and releases the entries they point to."""
        bounds = self._reference_key(first), self._reference_key(end)
        for offset in self._unwritten:  # These need no release: new entries are always checked.
            if first <= offset < end:
                batch.delete(self._reference_key(offset))
        try:
            references = list(islice(self._reader.scan(*bounds), _POINT_DELETES_MAX))
            if len(references) < _POINT_DELETES_MAX:
                for key, stored in references:
                    batch.delete(key)
                    index = _entry_index(stored)
                    self._release(index, index + 1)
                return
            # There are too many to read. Entry indexes rise with offsets, so the ends bound them.
            _, oldest = references[0]
            _, newest = next(self._reader.scan(*bounds, reverse=True))
            self._release(_entry_index(oldest), _entry_index(newest) + 1)
        except CorruptRow, ValueError:
            self._release(0, INDEX_MAX)  # Any entry may have lost a reference.
        batch.delete_range(*bounds)

    def _release(self, first: int, end: int) -> None:
        if self._retained is not None:
            self._retained.release(first, end)

    def _few_offsets(self, first: int, end: int) -> Sequence[int] | None:
        """Returns the offsets to delete one by one, or None if a range deletion is needed."""
        if end - first <= _BLIND_DELETES_MAX:
            return range(first, end)
        with suppress(CorruptRow):
            rows = self._reader.scan(self._key(first), self._key(end))
            written = [int.from_bytes(key[-8:]) for key, _ in islice(rows, _POINT_DELETES_MAX)]
            if len(written) < _POINT_DELETES_MAX:
                return written + [offset for offset in self._unwritten if first <= offset < end]
        return None

    def _start_key(self, reader: EngineReader, offset: int) -> bytes:
        """Skips the search for an earlier row if none can exist: `_floor`, once checked, is a lower
        bound of the base offsets. It would step over the deleted rows of all earlier instances."""
        if self._is_floor_checked and offset <= self._floor and reader is self._reader:
            return self._key(offset)
        return super()._start_key(reader, offset)

    def _command_key(self, offset: int) -> bytes:
        return self._command_prefix + offset.to_bytes(8)

    def _reference_key(self, offset: int) -> bytes:
        return self._reference_prefix + offset.to_bytes(8)


def _entry_index(stored: bytes) -> int:
    return Reference.decode(unseal(stored)).entry_index

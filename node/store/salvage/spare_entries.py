"""Recovers lost log entries from spare copies outside RocksDB's tables.

There are two sources of copies. A table stores only the location of a large value, so one lost
block can hide hundreds of batches that are intact in blob files. And write-ahead logs that await
recycling still contain the latest entries.

Both sources also contain deleted and overwritten entries. A copy is therefore restored only where
the surviving rows of its replica show that it is missing.
"""

from __future__ import annotations

from array import array
from bisect import bisect
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from cluster.interfaces import CorruptRow, Engine, Entry
from node.store.salvage import blob_files
from node.store.salvage.replica import StoredReplica
from node.store.salvage.tables import VALUE, Version
from node.store.storage import keys
from node.store.storage.record_index import RecordIndex
from node.store.storage.value_cipher import ValueCipher

# Two kinds of rows are recovered. Their keys consist of:
#   a log entry:       group id, ENTRY, generation, index
#   a command page:    group id, CHECKPOINT_PAGE, epoch, instance, ENTRY, number
# A command page holds a batch of one instance of a shared group (replica/instance.py).
_NUMBER_BYTES = 8  # of the first and the last part of both keys
_ENTRY_KEY_BYTES = len(keys.index_key(keys.entry_prefix(0, 0), 0))
_PAGE_PREFIX_BYTES = len(keys.page_prefix(0, 0))
_PAGE_NAME_BYTES = 18
_PAGE_KEY_BYTES = _PAGE_PREFIX_BYTES + _PAGE_NAME_BYTES


class _EntryCopy(NamedTuple):
    """A spare copy of a log entry."""

    key: bytes
    value: bytes

    @property
    def log_index(self) -> int:
        return int.from_bytes(self.key[-_NUMBER_BYTES:])

    def decode_term(self) -> int | None:
        """Returns None if the value is not a valid entry."""
        try:
            return Entry.decode(self.log_index, self.value).term
        except ValueError:
            return None


class SpareEntries:
    """The spare copies in an engine's `directory`. Blob files are scanned on first use.

    `logged` has the writes in the old write-ahead logs. `cipher` is required if the engine is
    encrypted.
    """

    def __init__(
        self, directory: Path, logged: Iterable[Version] = (), cipher: ValueCipher | None = None
    ) -> None:
        self._directory = directory
        self._cipher = cipher
        self._logged: dict[int, list[tuple[bytes, bytes]]] = {}  # keys and values, by group id
        for key, _, kind, value in sorted(logged):
            if kind == VALUE and _is_recoverable(key):
                self._logged.setdefault(_group_id(key), []).append((key, value))

    def restore(self, stored: StoredReplica, *, is_only_replica: bool) -> bool:
        """Fills the gaps in a replica's log, and returns whether it has restored any entry.

        In a group with several replicas, a later leader may have overwritten an entry. That is
        ruled out only if the next surviving entry has the same term.
        """
        surviving_terms = {entry.index: entry.term for entry in stored.entries()}
        surviving = list(surviving_terms)
        indexed = {row.entry_index for row in RecordIndex(stored.engine, stored.group_id).rows(0)}
        first_index = stored.recorded_first_index or 1
        restored: set[int] = set()

        def is_missing(index: int) -> bool:
            is_retained = index >= first_index or index in indexed
            return is_retained and index not in surviving_terms and index not in restored

        def next_surviving_term(index: int) -> int | None:
            following = bisect(surviving, index)
            return surviving_terms[surviving[following]] if following < len(surviving) else None

        for copy in self._entry_copies(stored.group_id):
            index = copy.log_index
            is_current_generation = copy.key == stored.entry_key(index)
            if not (is_current_generation and is_missing(index)):
                continue
            term = copy.decode_term()
            if term is not None and (is_only_replica or term == next_surviving_term(index)):
                batch = stored.engine.new_batch()
                batch.put(copy.key, copy.value)
                stored.engine.write(batch)
                restored.add(index)
        return bool(restored)

    def restore_referenced(self, stored: StoredReplica, terms: Mapping[int, int]) -> None:
        """Restores the missing log entries that the instances of a shared group refer to. `terms`
        maps the index of each referenced entry to its term."""
        for copy in self._entry_copies(stored.group_id):
            index = copy.log_index
            is_missing = index in terms and stored.entry(index) is None
            if is_missing and copy.decode_term() == terms[index]:
                stored.engine.open_batch().put(stored.entry_key(index), copy.value)

    def restore_pages(self, engine: Engine, group_id: int) -> None:
        """Restores each missing command page of a shared group whose index row has survived."""
        for key, value in self._decrypted_rows(group_id):
            is_missing = _is_command_page(key) and engine.get(key) is None
            if is_missing and engine.get(_index_row_key(key)) is not None:
                engine.open_batch().put(key, value)

    def _entry_copies(self, group_id: int) -> Iterator[_EntryCopy]:
        for key, value in self._decrypted_rows(group_id):
            if _is_log_entry(key):
                yield _EntryCopy(key, value)

    def _decrypted_rows(self, group_id: int) -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows of `_stored_rows`, except those that cannot be decrypted."""
        for key, stored_value in self._stored_rows(group_id):
            try:
                value = self._cipher.open(key, stored_value) if self._cipher else stored_value
            except CorruptRow:
                continue
            yield key, value

    def _stored_rows(self, group_id: int) -> Iterator[tuple[bytes, bytes]]:
        """Yields the key and the value of each intact copy, beginning with the newest source."""
        yield from self._logged.get(group_id, ())
        for path, offsets in self._blob_offsets.get(group_id, {}).items():
            for offset in offsets:
                row = blob_files.read_record(path, offset)
                if row is not None:
                    yield row

    @cached_property
    def _blob_offsets(self) -> dict[int, dict[Path, array[int]]]:
        """The offsets of the recoverable rows, by group id and blob file."""
        by_group: dict[int, dict[Path, array[int]]] = {}
        for path in blob_files.newest_first(self._directory):
            for offset, key in blob_files.scan_keys(path, _PAGE_KEY_BYTES):
                if _is_recoverable(key):
                    by_file = by_group.setdefault(_group_id(key), {})
                    by_file.setdefault(path, array("Q")).append(offset)
        return by_group


def _group_id(key: bytes) -> int:
    return int.from_bytes(key[:_NUMBER_BYTES])


def _is_recoverable(key: bytes) -> bool:
    return _is_log_entry(key) or _is_command_page(key)


def _is_log_entry(key: bytes) -> bool:
    return len(key) == _ENTRY_KEY_BYTES and key.startswith(keys.ENTRY, _NUMBER_BYTES)


def _is_command_page(key: bytes) -> bool:
    is_page = key.startswith(keys.CHECKPOINT_PAGE, _NUMBER_BYTES)
    return is_page and keys.record_page_kind(key[_PAGE_PREFIX_BYTES:]) == keys.ENTRY


def _index_row_key(command_page_key: bytes) -> bytes:
    """Returns the key of the page's index row, which has RECORD in place of ENTRY."""
    instance_prefix = command_page_key[:-_NUMBER_BYTES].removesuffix(keys.ENTRY)
    return instance_prefix + keys.RECORD + command_page_key[-_NUMBER_BYTES:]

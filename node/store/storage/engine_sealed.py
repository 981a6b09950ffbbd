"""Wraps a storage engine, and encrypts (*seals*) every value that is written to it.

rocksdict offers no encrypted file system, so this happens above RocksDB. Keys stay readable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from cluster.interfaces import Engine, EngineReader, EngineSnapshot, WriteBatch
from node.base.encryption.keys import Key
from node.store.storage.iteration import Row
from node.store.storage.value_cipher import ValueCipher

END = b"\xff" * 9  # above all keys
# One step of a conversion takes about a millisecond.
_STEP_BYTES = 256 << 10
_ROW_COST_BYTES = 1 << 10


class _Batch:
    __slots__ = ("_seal", "delete", "delete_range", "inner")

    def __init__(self, inner: WriteBatch, cipher: ValueCipher) -> None:
        self.inner = inner
        self._seal = cipher.seal
        self.delete = inner.delete
        self.delete_range = inner.delete_range

    def put(self, key: bytes, value: bytes) -> None:
        self.inner.put(key, self._seal(key, value))


class _Reader:
    def __init__(self, reader: EngineReader, cipher: ValueCipher) -> None:
        self._reader = reader
        self.cipher = cipher

    def get(self, key: bytes) -> bytes | None:
        stored = self._reader.get(key)
        return None if stored is None else self.cipher.open(key, stored)

    def scan(self, begin: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        return _opened(self._reader.scan(begin, end, reverse=reverse), self.cipher.open)


def _opened(rows: Iterator[Row], open_value: Callable[[bytes, bytes], bytes]) -> Iterator[Row]:
    try:
        for key, stored in rows:
            yield key, open_value(key, stored)
    finally:
        del rows  # Through an error's traceback, its iterator would keep the database locked.


class _Snapshot(_Reader):
    def __init__(self, snapshot: EngineSnapshot, cipher: ValueCipher) -> None:
        super().__init__(snapshot, cipher)
        self.close = snapshot.close


class SealedEngine(_Reader):
    """Implements `Engine`. A value that fails authentication raises CorruptRow, so the caller must
    have established that `key` is the right one."""

    is_encrypted = True

    def __init__(self, inner: Engine, key: Key, *, has_clear_text: bool = False) -> None:
        super().__init__(inner, ValueCipher(key, has_clear_text=has_clear_text))
        self._inner = inner
        self._open_batch = _Batch(inner.new_batch(), self.cipher)
        # Called before an MQTT filter first moves from a readable key into a page tree. The data
        # folder then raises its format, because older releases would not find the filter there.
        self.before_hiding_filter: Callable[[], None] = lambda: None
        # These operations involve no values, so they go straight to the inner engine.
        self.sync = inner.sync
        self.start_sync = inner.start_sync
        self.last_flush_ms = inner.last_flush_ms
        self.compact_range = inner.compact_range
        self.compaction_bytes = inner.compaction_bytes
        self.blob_files = inner.blob_files
        self.rewrite_blobs = inner.rewrite_blobs
        self.table_bytes = inner.table_bytes
        self.pinned_bytes = inner.pinned_bytes
        self.stored_bytes = inner.stored_bytes
        self.garbage_bytes = inner.garbage_bytes
        self.disk_free_bytes = inner.disk_free_bytes
        self.close = inner.close

    def seal_clear_values(self, begin: bytes) -> tuple[bytes | None, int]:
        """Seals a few rows from `begin` on. Returns where to continue, or None at the end, and the
        size of the rows that it has passed. Raises CorruptRow or StorageError."""
        clear_rows = list[Row]()
        next_key = None
        passed_bytes = 0
        cost_bytes = 0
        for key, stored in self._inner.scan(begin, END):
            if self.cipher.needs_sealing(key, stored):
                clear_rows.append((key, stored))
            passed_bytes += len(key) + len(stored)
            cost_bytes += len(stored) + _ROW_COST_BYTES
            if cost_bytes >= _STEP_BYTES:
                next_key = key + b"\0"
                break
        if clear_rows:
            batch = self.new_batch()
            for key, value in clear_rows:
                batch.put(key, value)
            self.write(batch)
        return next_key, passed_bytes

    def snapshot(self) -> EngineSnapshot:
        return _Snapshot(self._inner.snapshot(), self.cipher)

    def new_batch(self) -> WriteBatch:
        return _Batch(self._inner.new_batch(), self.cipher)

    def open_batch(self) -> WriteBatch:
        if (inner := self._inner.open_batch()) is not self._open_batch.inner:
            self._open_batch = _Batch(inner, self.cipher)
        return self._open_batch

    def write(self, batch: WriteBatch) -> None:
        assert isinstance(batch, _Batch), f"not a batch of this engine: {batch!r}"
        self._inner.write(batch.inner)

    @property
    def pressure(self) -> float:
        return self._inner.pressure

    @property
    def room_bytes(self) -> int:
        return self._inner.room_bytes

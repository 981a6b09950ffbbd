"""Implements the storage engine: one RocksDB column family, shared by all groups of a node.

Only this module, engine_options.py and engine_compaction.py import rocksdict. The design follows
from the measured behaviour of rocksdict 0.3.29:

- `write` holds the GIL, even during its fsync. Batches are therefore written unsynced on the event
  loop, and a writer thread calls `flush_wal(True)`, which releases the GIL. A running flush does
  not delay writes.
- Iterators have several defects, which iteration.py works around.
- A stalled write blocks while it holds the GIL. RocksDB's stall limits are therefore set out of
  reach, except for the number of memtables, and `pressure` makes the node stop accepting appends
  long before that limit.
- The first read after a range deletion sorts all range tombstones of the memtable again, and a
  memtable lasts for days under light traffic. The engine therefore flushes it after a fixed number
  of them. (rocksdict has no setter for RocksDB's `memtable_max_range_deletions`.)
- Flushing a memtable of large values takes a core and the disk for long enough to delay
  confirmations. The engine therefore flushes such a memtable early, in small steps.
"""

from __future__ import annotations

import logging
import shutil
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import rocksdict

from cluster.interfaces import BlobFile, CorruptRow, LostDurableData, StorageError, WriteBatch
from node.base.file_access import ensure_readable, is_access_failure, is_forbidden, list_directory
from node.store.storage import wal
from node.store.storage.durability import DurableMark, Flusher
from node.store.storage.engine_compaction import Compactor, unlisted_files
from node.store.storage.engine_options import (
    BLOB_BYTES_MIN,
    COMPACTION_WRITE_BUFFERS,
    LEVEL_ZERO_FILES_COMPACTED,
    LEVEL_ZERO_FILES_MAX,
    WRITE_BUFFERS_MAX,
    new_block_cache,
    open_rocksdb,
    open_tables,
)
from node.store.storage.engine_options import EngineSettings as EngineSettings
from node.store.storage.iteration import PinnedIterator, read_error, scan_backward, scan_forward
from node.store.storage.keys import COMMIT_NUMBER
from node.store.storage.write_behind import WriteBehind

_log = logging.getLogger(__name__)

# A thread that released the GIL waits this long to regain it from a busy event loop. With Python's
# default of 5 ms, a busy loop limited syncs to 161 per second.
_SWITCH_INTERVAL_S = 0.0005
_IDLE_SAMPLE_INTERVAL_S = 1.0  # Without writes, no backlog builds up.
_SAMPLE_INTERVAL_S = 0.05
_BULK_BATCH_BYTES = 32 << 10

RANGE_TOMBSTONES_MAX = 1_000  # in one memtable
EARLY_FLUSH_BYTES = 2 << 20
# A flush has a fixed cost of a few milliseconds, which bulk writers would pay too often.
_EARLY_FLUSH_INTERVAL_S = 0.1
# For a smaller flush, the write-behind thread delays the event loop more than it helps the disk.
_WRITE_BEHIND_BYTES_MIN = 2 * EARLY_FLUSH_BYTES
_SMALL_BLOB_FILES = 2_048  # With more data than these hold, early flushes grow with it.

# Like a lack of access, these failures to open are not caused by the data. A retry may succeed.
_ENVIRONMENT_ERRORS = ("input/output error", "lock hold by current process", "while lock file")
_DATA_SUFFIXES = (".sst", ".blob", ".log")


class _Batch:
    """Wraps a write batch and counts its range deletions."""

    __slots__ = ("delete", "put", "range_tombstones", "raw")

    def __init__(self) -> None:
        self.raw = rocksdict.WriteBatch(raw_mode=True)
        # Bound directly, so that the frequent operations cost no Python call.
        self.put = self.raw.put
        self.delete = self.raw.delete
        self.range_tombstones = 0

    def delete_range(self, begin: bytes, end: bytes) -> None:
        self.raw.delete_range(begin, end)
        self.range_tombstones += 1


class RocksEngine:
    """Implements `Engine` in a directory. Use `create` or `open` to obtain one.

    Everything but the flush runs on the event loop's thread. The first failure of a write, a flush
    or the mark poisons the engine, and every later call raises StorageError. Retrying would be
    unsafe: a second fsync can succeed after the kernel has dropped the unwritten pages.
    """

    is_encrypted = False

    def __init__(
        self,
        database: rocksdict.Rdict,
        cache: rocksdict.Cache,
        mark: DurableMark,
        path: Path,
        settings: EngineSettings,
    ) -> None:
        self._database = database
        self._cache = cache
        self._cache_bytes = settings.block_cache_bytes
        self._compaction_bytes_max = COMPACTION_WRITE_BUFFERS * settings.write_buffer_bytes
        self._mark = mark
        self._path = path
        self.commit_number = mark.number  # of the last batch written
        self._open_batch: _Batch | None = None
        self._poison: StorageError | None = None
        self._closed = False
        self._snapshots = weakref.WeakSet[PinnedIterator]()
        self._range_tombstones = 0  # written since the last flush that they caused
        self._memtable_bytes = 0  # at the last check for an early flush
        self._memtable_began_at = 0.0
        self._pressure = 0.0
        self._pressure_sampled_at = 0.0
        self._pressure_commit_number = 0  # when it was sampled
        self._available_bytes = 0
        self._space_sampled_at = 0.0
        self.recovered_number = mark.number
        self._compactor = Compactor(database, path)
        self._write_behind = WriteBehind(path)
        self._wrote_bulk = False  # whether the previous batch had at least _BULK_BATCH_BYTES
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
        self._flusher = Flusher(lambda: self._database.flush_wal(True), mark, self._attempt)
        self.flushes = self._flusher.statistics
        self.flush_running_s = self._flusher.running_s

    @classmethod
    def create(
        cls, path: Path, *, mark_path: Path, settings: EngineSettings | None = None
    ) -> RocksEngine:
        """Creates an empty engine. Neither path may exist. Raises StorageError."""
        assert not path.exists(), f"{path} exists"
        settings = settings or EngineSettings()
        cache = new_block_cache(settings)
        try:
            database = open_rocksdb(path, settings, cache)
            return cls(database, cache, DurableMark.create(mark_path), path, settings)
        except Exception as error:
            raise StorageError(f"cannot create an engine in {path}: {error}") from error

    @classmethod
    def open(
        cls, path: Path, *, mark_path: Path, settings: EngineSettings | None = None
    ) -> RocksEngine:
        """Recovers all durable batches and possibly some later ones, and makes them all durable.

        Raises LostDurableData, or StorageError for a cause such as disk space or permissions.
        """
        ensure_data_readable(path)
        if not path.is_dir() or not mark_path.is_file():
            missing = mark_path if path.is_dir() else path
            raise LostDurableData(f"{missing} is missing")
        settings = settings or EngineSettings()
        preserved_logs = _preserve_wal_files(path)
        mark = _open_mark(mark_path)
        cache = new_block_cache(settings)
        try:
            _ensure_prefix(path, settings, mark.number)
            database = _open_database(path, settings, partial(open_rocksdb, cache=cache))
            recovered = _last_batch_number(database)
        except StorageError:
            mark.close()
            raise
        if recovered < mark.number:
            database.close()
            mark.close()
            raise _ends_early(path, mark.number, recovered)
        shutil.rmtree(preserved_logs)
        # RocksDB writes what it recovers to a synced table file before it opens. Everything that is
        # readable now survives a power failure, even if it was only in the page cache.
        mark.set(recovered)
        return cls(database, cache, mark, path, settings)

    # Reading

    def get(self, key: bytes) -> bytes | None:
        self._write_open_batch()
        try:
            value: bytes | None = self._database.get(key)
        except Exception as error:
            raise self._read_failed(error, f"cannot read {key.hex()}") from error
        return value

    def scan(
        self, begin: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterates over the range as it is at the time of the call."""
        self._write_open_batch()
        options = rocksdict.ReadOptions()
        options.set_iterate_upper_bound(end)
        iterator = self._database.iter(options)
        return (scan_backward if reverse else scan_forward)(
            iterator, begin, options, self._read_failed
        )

    def snapshot(self) -> PinnedIterator:
        """Returns a snapshot. Close it soon, because it pins the current memtables and files."""
        self._write_open_batch()
        snapshot = PinnedIterator(self._database.iter(), self._read_failed)
        self._snapshots.add(snapshot)
        return snapshot

    # Writing

    @property
    def durable_number(self) -> int:
        """The number of the last batch that is known to be durable."""
        return self._flusher.durable_number

    def new_batch(self) -> WriteBatch:
        return _Batch()

    def open_batch(self) -> WriteBatch:
        if self._open_batch is None:
            self._open_batch = _Batch()
        return self._open_batch

    def write(self, batch: WriteBatch) -> None:
        assert isinstance(batch, _Batch), f"not a batch of this engine: {batch!r}"
        is_open_batch = batch is self._open_batch
        self._write_open_batch()
        if not is_open_batch:
            self._write(batch)

    def _write_open_batch(self) -> None:
        """Precedes every use of the database. Raises StorageError if the engine is unusable."""
        if self._poison is not None:
            raise type(self._poison)(f"the engine has failed: {self._poison}") from self._poison
        if self._closed:
            raise StorageError("the engine is closed")
        if (batch := self._open_batch) is not None:
            self._open_batch = None
            self._write(batch)

    def _write(self, batch: _Batch) -> None:
        number = self.commit_number + 1
        try:
            batch.put(COMMIT_NUMBER, number.to_bytes(8, "big"))
            is_bulk = batch.raw.size_in_bytes() >= _BULK_BATCH_BYTES
            self._database.write(batch.raw)
        except Exception as error:
            raise self._poisoned(f"cannot write batch {number}: {error}") from error
        self.commit_number = number
        self._range_tombstones += batch.range_tombstones
        if self._range_tombstones >= RANGE_TOMBSTONES_MAX or (is_bulk and self._is_flush_due()):
            self._flush_memtable()
        if self._wrote_bulk:  # RocksDB starts a flush with the write after the one that filled up.
            self._follow_flush()
        self._wrote_bulk = is_bulk

    def _is_flush_due(self) -> bool:
        """Returns whether the memtable holds enough large values for an early flush.

        Each flush adds a blob file, and every few of them make RocksDB rewrite a level of tables.
        The size of an early flush therefore grows with the stored data, up to the write buffer.
        """
        size_bytes = self.figure("cur-size-active-mem-table")
        if size_bytes < self._memtable_bytes:
            self._memtable_began_at = time.monotonic()
        self._memtable_bytes = size_bytes
        if size_bytes < EARLY_FLUSH_BYTES:
            return False
        if time.monotonic() - self._memtable_began_at < _EARLY_FLUSH_INTERVAL_S:
            return False
        if size_bytes < BLOB_BYTES_MIN * self.figure("num-entries-active-mem-table"):
            return False  # Small values gain from a large memtable.
        if size_bytes * LEVEL_ZERO_FILES_COMPACTED < self.table_bytes():
            return False
        return size_bytes * _SMALL_BLOB_FILES >= self.figure("live-blob-file-size")

    def _follow_flush(self) -> None:
        """Starts the write-behind thread if RocksDB is flushing a large memtable."""
        if self._write_behind.is_running or not self.figure("num-immutable-mem-table"):
            return
        if self.figure("cur-size-all-mem-tables") >= _WRITE_BEHIND_BYTES_MIN:
            self._write_behind.start(self.figure("min-log-number-to-keep"))

    def _flush_memtable(self) -> None:
        """Starts a background flush, unless that could stall the caller or fill the disk."""
        if self.figure("num-immutable-mem-table") or self.pressure >= 1:
            return
        if self.room_bytes < self._compaction_bytes_max:
            return
        self._range_tombstones = 0
        try:
            self._database.flush(wait=False)
        except Exception as error:
            raise self._poisoned(f"cannot flush the memtable: {error}") from error

    async def sync(self) -> None:
        """Makes all written batches durable. Returns at once if they already are."""
        self._write_open_batch()
        await self._flusher.sync(self.commit_number)

    def start_sync(self, done: Callable[[StorageError | None], None]) -> None:
        self._write_open_batch()
        self._flusher.start_sync(self.commit_number, done)

    def last_flush_ms(self) -> float:
        return self.flushes.last_ms

    @property
    def pressure(self) -> float:
        """Reaches 1.0 at half the backlog at which RocksDB stalls. It is cached for 50 ms, or
        longer while it is 0 and nothing is written."""
        now = time.monotonic()
        is_idle = not self._pressure and self._pressure_commit_number == self.commit_number
        interval_s = _IDLE_SAMPLE_INTERVAL_S if is_idle else _SAMPLE_INTERVAL_S
        if now - self._pressure_sampled_at >= interval_s and not self._closed:
            self._pressure_sampled_at = now
            self._pressure_commit_number = self.commit_number
            self._pressure = max(
                self.figure("num-immutable-mem-table") * 2 / WRITE_BUFFERS_MAX,
                self.figure("num-files-at-level0") * 2 / LEVEL_ZERO_FILES_MAX,
                float(self.figure("is-write-stopped")),
            )
        return self._pressure

    @property
    def room_bytes(self) -> int:
        """The free space less the memtables. Every append reads it, so it is cached for 50 ms."""
        now = time.monotonic()
        if now - self._space_sampled_at >= _SAMPLE_INTERVAL_S and not self._closed:
            self._space_sampled_at = now
            in_memory = self.figure("cur-size-all-mem-tables")
            self._available_bytes = max(0, self.disk_free_bytes() - in_memory)
        return self._available_bytes

    # Maintenance

    async def compact_range(self, begin: bytes, end: bytes, *, is_forced: bool = True) -> None:
        """Compactions run one at a time in a thread, and may take minutes. Raises StorageError."""
        self._write_open_batch()
        await self._compactor.compact(begin, end, is_forced)
        self._space_sampled_at = 0.0

    async def blob_files(self) -> list[BlobFile]:
        return await self._compactor.blob_files()

    async def rewrite_blobs(self, last_number: int) -> None:
        self._write_open_batch()
        await self._compactor.rewrite_blobs(last_number)
        self._space_sampled_at = 0.0

    def copy_to(self, path: Path) -> None:
        """Creates a database with the present rows, which shares the tables and blob files. It
        blocks while the memtable is flushed. Raises OSError and StorageError."""
        self._write_open_batch()
        try:
            rocksdict.Checkpoint(self._database).create_checkpoint(str(path))
        except Exception as error:
            raise OSError(f"cannot copy the database to {path}: {error}") from error

    def release_memory(self) -> None:
        """Empties the block cache, and starts to flush the memtable. Raises StorageError."""
        self._write_open_batch()
        self._cache.set_capacity(0)
        self._cache.set_capacity(self._cache_bytes)
        self._flush_memtable()

    def stored_bytes(self) -> int:
        """Returns the size of the live files, excluding the write-ahead log."""
        return self.table_bytes() + self.figure("live-blob-file-size")

    def table_bytes(self) -> int:
        return self.figure("live-sst-files-size")

    def pinned_bytes(self) -> int:
        return max(0, self.figure("total-blob-file-size") - self.figure("live-blob-file-size"))

    def garbage_bytes(self) -> int:
        """Returns the size of the blob garbage that compactions have found so far."""
        return self.figure("live-blob-file-garbage-size")

    def compaction_bytes(self) -> int:
        """Returns the space that a compaction needs for tables before it can delete its inputs."""
        return min(self.table_bytes(), self._compaction_bytes_max)

    def disk_free_bytes(self) -> int:
        """Returns the file system space available to this process. Raises StorageError."""
        try:
            return shutil.disk_usage(self._path).free
        except OSError as error:
            raise StorageError(f"cannot ask for the room on {self._path}: {error}") from error

    def figure(self, name: str) -> int:
        """Returns an integer property of RocksDB, or 0 if it has no value."""
        return self._database.property_int_value(f"rocksdb.{name}") or 0

    def close(self) -> None:
        """Closes the engine, if it is open. Unsynced writes may be lost, as in a crash.

        It closes the snapshots. Finish all scans first, because they keep the files locked.
        """
        if self._closed:
            return
        self._closed = True
        for snapshot in self._snapshots:
            snapshot.close()
        self._flusher.close()
        self._compactor.close()
        try:
            self._database.close()
        except Exception as error:
            # No acknowledged write depends on a clean close, which always fails after an I/O error.
            _log.info("closing the engine in %s: %s", self._path, error)
        del self._database  # Dropping the last reference releases what `close` could not.
        self._mark.close()

    def _read_failed(self, error: Exception, what: str) -> StorageError:
        """Returns the error to raise. A forbidden file fails the engine, so that the node stops and
        other replicas take over: no retry or repair would make the file readable."""
        if is_forbidden(str(error)):
            return self._poisoned(f"{what}: {error}")
        return read_error(error, what)

    def _poisoned(self, message: str) -> StorageError:
        """Marks the engine as failed, and returns the error to raise."""
        # A compaction that reads a corrupt file stops all writes, and would do so after a restart.
        is_damage = "Corruption: " in message and not is_access_failure(message)
        error = (LostDurableData if is_damage else StorageError)(message)
        if self._poison is None:
            self._poison = error
            _log.critical("storage has failed and will not be used again: %s", message)
        return error

    def _attempt(self, operation: Callable[[], None], what: str) -> StorageError | None:
        """Implements `Attempt` for the writer thread. A failed flush is never retried."""
        if self._poison is not None:
            return self._poison
        try:
            operation()
        except Exception as error:
            return self._poisoned(f"{what} failed: {error}")
        return None


def ensure_data_readable(path: Path) -> None:
    """Raises StorageError if access to the data files in a directory is refused.

    RocksDB takes a directory that it may not list for an empty one, and opens a blob file only
    when a value in it is read.
    """
    try:
        for file in list_directory(path):
            if file.suffix in _DATA_SUFFIXES:
                ensure_readable(file)
    except OSError as error:
        raise StorageError(f"cannot read the files in {path}: {error}") from error


def delete_unfinished_files(path: Path, *, mark_path: Path, settings: EngineSettings) -> None:
    """Deletes what an interrupted compaction has left in a closed engine, which may fill the disk.

    RocksDB does that only after a recovery, which needs space itself. Raises StorageError, and
    deletes nothing, if the engine is damaged.
    """
    ensure_data_readable(path)
    mark = _open_mark(mark_path)
    mark.close()
    _ensure_prefix(path, settings, mark.number)
    for file in unlisted_files(_open_database(path, settings, open_tables), path):
        file.unlink()


def _preserve_wal_files(path: Path) -> Path:
    """Hard-links the write-ahead log files into a directory beside the engine, and returns it.

    Opening may permanently drop everything after a corrupt record. The links stay until the open is
    known to have lost nothing.
    """
    directory = path.parent / "logs-before-open"
    try:
        directory.mkdir(exist_ok=True)
        for log in sorted(path.glob("*.log")):
            link = directory / log.name
            if not link.exists():
                link.hardlink_to(log)
    except OSError as error:
        raise StorageError(f"cannot prepare {path} for opening: {error}") from error
    return directory


def _open_mark(path: Path) -> DurableMark:
    try:
        return DurableMark.open(path)
    except OSError as error:
        raise StorageError(f"cannot open {path}: {error}") from error
    except ValueError as error:
        raise LostDurableData(str(error)) from error


def _ensure_prefix(path: Path, settings: EngineSettings, durable_number: int) -> None:
    """Removes the batches after a gap in the write-ahead logs, so that recovery finds a prefix.

    Raises LostDurableData, without changing a file, if that prefix would lack durable batches.
    RocksDB itself accepts a truncated manifest, and deletes the tables that it no longer lists.
    """
    tables = _open_database(path, settings, open_tables)
    try:
        flushed_number = _last_batch_number(tables)
    finally:
        del tables  # Closing would try to flush.
    try:
        logs = wal.list_logs(path)
        last_number, after_gap = wal.find_prefix(logs, flushed_number)
        # No log has room for the missing batches, so a power failure does not explain this gap.
        if logs and after_gap == wal.Position(logs[0], 0):
            raise LostDurableData(f"the manifest or a write-ahead log in {path} is incomplete")
        if last_number < durable_number:
            raise _ends_early(path, durable_number, last_number)
        if after_gap is not None:
            _log.warning("discarding the unsynced writes after batch %d in %s", last_number, path)
            wal.truncate(logs, after_gap)
    except OSError as error:
        raise StorageError(f"cannot recover the logs in {path}: {error}") from error


def _ends_early(path: Path, durable_number: int, last: int) -> LostDurableData:
    return LostDurableData(
        f"batch {durable_number} was durable in {path}, and {last} is the last one that can be"
        " read: its log is damaged"
    )


def _open_database(
    path: Path, settings: EngineSettings, opener: Callable[[Path, EngineSettings], rocksdict.Rdict]
) -> rocksdict.Rdict:
    try:
        return opener(path, settings)
    except Exception as error:
        reason = str(error).lower()
        if is_access_failure(str(error)) or any(sign in reason for sign in _ENVIRONMENT_ERRORS):
            raise StorageError(f"cannot open the engine in {path}: {error}") from error
        raise LostDurableData(f"the engine in {path} will not open: {error}") from error


def _last_batch_number(database: rocksdict.Rdict) -> int:
    """Returns the last batch number, or 0 if it is missing or corrupt. Raises StorageError."""
    try:
        return int.from_bytes(database.get(COMMIT_NUMBER) or b"", "big")
    except Exception as error:
        failure = read_error(error, "cannot read the number of the last batch")
        if isinstance(failure, CorruptRow):
            return 0
        raise failure from error

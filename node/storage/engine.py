"""The engine: RocksDB, one column family, one ordered key space for all groups of a node. Only
this module, engine_options.py and engine_compaction.py import rocksdict.

What rocksdict 0.3.29 does and does not do, measured, and what follows from it here:

  * `write` holds the interpreter lock, its fsync included, so a batch is written unsynced on the
    loop, and `flush_wal(True)`, which releases the lock, runs in one writer thread. A write is not
    held up by a flush in flight.
  * Iterators have faults of their own: see node/storage/iteration.py.
  * A write that meets a stall blocks with the interpreter lock held. So the limits at which RocksDB
    would slow writes down are set out of reach, except the number of memtables, and `pressure`
    tells the node to stop taking appends long before that one.
  * The first read after a range deletion sorts all range tombstones of the memtable again, and a
    memtable lasts for days under light traffic. The engine therefore flushes it after a fixed
    number of them. (rocksdict has no setter for RocksDB's `memtable_max_range_deletions`.)
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import rocksdict

from cluster.interfaces import CorruptRow, LostDurableData, StorageError, WriteBatch
from node.storage.durability import DurableMark, Flusher, FlushStatistics
from node.storage.engine_compaction import Compactor
from node.storage.engine_options import LEVEL_ZERO_FILES_MAX, WRITE_BUFFERS_MAX, open_rocksdb
from node.storage.engine_options import EngineSettings as EngineSettings
from node.storage.iteration import PinnedIterator, falling, read_error, rising
from node.storage.keys import COMMIT_NUMBER

_log = logging.getLogger(__name__)

# A thread that gave up the interpreter lock waits this long to get it back from a busy loop. With
# Python's 5 ms a busy loop cut syncs to 161/s.
_SWITCH_INTERVAL_S = 0.0005
_PRESSURE_INTERVAL_S = 0.05

RANGE_TOMBSTONES_MAX = 1_000  # in one memtable
# Level 0 and the next one are compacted as a whole: so many write buffers, however much is stored.
_TABLES_AT_ONCE = 10

# Reasons of the machine, not of the data, for RocksDB not to open: another start may well succeed.
_ENVIRONMENT_ERRORS = (
    "no space left",
    "permission denied",
    "too many open files",
    "cannot allocate memory",
    "read-only file system",
    "input/output error",
    "lock hold by current process",
    "resource temporarily unavailable",
    "while lock file",
    "disk quota exceeded",
)


class _Batch:
    """A write batch that counts its range deletions."""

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
    """cluster.interfaces.Engine on a directory. Create with `create` or `open`.

    Everything but the flush runs on the loop's thread. After the first error of a write, a flush or
    the mark the engine is poisoned: every later call raises StorageError (rule R13).
    """

    def __init__(
        self, database: rocksdict.Rdict, mark: DurableMark, path: Path, settings: EngineSettings
    ) -> None:
        self._database = database
        self._tables_at_once_bytes = _TABLES_AT_ONCE * settings.write_buffer_bytes
        self._mark = mark
        self._path = path
        self._commit_number = mark.number
        self._poison: StorageError | None = None
        self._closed = False
        self._range_tombstones = 0  # written since the last flush that they caused
        self._pressure = self._pressure_read = 0.0
        self._room_bytes, self._room_read = 0, 0.0
        self.recovered_number = mark.number
        self._compactor = Compactor(database, path)
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
        self._flusher = Flusher(lambda: self._database.flush_wal(True), mark, self._attempt)

    @classmethod
    def create(
        cls, path: Path, *, mark_path: Path, settings: EngineSettings | None = None
    ) -> RocksEngine:
        """A new, empty engine. Neither path may exist. Raises StorageError."""
        assert not path.exists(), f"{path} exists"
        settings = settings or EngineSettings()
        try:
            database = open_rocksdb(path, settings)
            return cls(database, DurableMark.create(mark_path), path, settings)
        except Exception as error:
            raise StorageError(f"cannot create an engine in {path}: {error}") from error

    @classmethod
    def open(
        cls, path: Path, *, mark_path: Path, settings: EngineSettings | None = None
    ) -> RocksEngine:
        """What was durable, and at most some of the batches written after that; all of it is
        durable again on return. Raises LostDurableData, and StorageError when the machine (disk
        room, rights) is in the way."""
        if not path.is_dir() or not mark_path.is_file():
            missing = mark_path if path.is_dir() else path
            raise LostDurableData(f"{missing} is missing")
        settings = settings or EngineSettings()
        kept = _keep_logs(path)
        mark = _open_mark(mark_path)
        try:
            database = _open_database(path, settings)
            recovered = _last_number(database)
        except StorageError:
            mark.close()
            raise
        if recovered < mark.number:
            database.close()
            mark.close()
            raise LostDurableData(
                f"batch {mark.number} was durable in {path}, and {recovered} is the last one that"
                " can be read: its log is damaged"
            )
        shutil.rmtree(kept)
        # RocksDB flushes what it recovers to a table file, synced, before it opens: what can be
        # read now survives a power cut even if it had only been in the page cache before a crash.
        mark.set(recovered)
        return cls(database, mark, path, settings)

    # Reading

    def get(self, key: bytes) -> bytes | None:
        self._check()
        try:
            value: bytes | None = self._database.get(key)
        except Exception as error:
            raise read_error(error, f"cannot read {key.hex()}") from error
        return value

    def scan(
        self, begin: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """A view of the moment of the call."""
        self._check()
        options = rocksdict.ReadOptions()
        options.set_iterate_upper_bound(end)
        iterator = self._database.iter(options)
        return (falling if reverse else rising)(iterator, begin, options)

    def snapshot(self) -> PinnedIterator:
        """Holds memtables and files of this moment until it is closed: not for keeping."""
        self._check()
        return PinnedIterator(self._database.iter())

    # Writing

    @property
    def commit_number(self) -> int:
        """Of the last batch written."""
        return self._commit_number

    @property
    def durable_number(self) -> int:
        """Of the last batch known to be durable."""
        return self._flusher.durable_number

    @property
    def flushes(self) -> FlushStatistics:
        return self._flusher.statistics

    def new_batch(self) -> WriteBatch:
        return _Batch()

    def write(self, batch: WriteBatch) -> None:
        self._check()
        assert isinstance(batch, _Batch), f"not a batch of this engine: {batch!r}"
        number = self._commit_number + 1
        try:
            batch.put(COMMIT_NUMBER, number.to_bytes(8, "big"))
            self._database.write(batch.raw)
        except Exception as error:
            raise self._poisoned(f"cannot write batch {number}: {error}") from error
        self._commit_number = number
        self._range_tombstones += batch.range_tombstones
        if self._range_tombstones >= RANGE_TOMBSTONES_MAX:
            self._flush_memtable()

    def _flush_memtable(self) -> None:
        """Starts a background flush, unless that could stall the caller or fill the disk."""
        if self.figure("num-immutable-mem-table") or self.pressure >= 1:
            return
        if self.room_bytes < self._tables_at_once_bytes:
            return
        self._range_tombstones = 0
        try:
            self._database.flush(wait=False)
        except Exception as error:
            raise self._poisoned(f"cannot flush the memtable: {error}") from error

    async def sync(self) -> None:
        """Returns at once when everything is durable already."""
        self._check()
        await self._flusher.sync(self._commit_number)

    @property
    def pressure(self) -> float:
        """Half of what RocksDB lets wait is as far as we let it come. Read from RocksDB at most
        every 50 ms."""
        now = time.monotonic()
        if now - self._pressure_read >= _PRESSURE_INTERVAL_S and not self._closed:
            self._pressure_read = now
            self._pressure = max(
                self.figure("num-immutable-mem-table") * 2 / WRITE_BUFFERS_MAX,
                self.figure("num-files-at-level0") * 2 / LEVEL_ZERO_FILES_MAX,
                float(self.figure("is-write-stopped")),
            )
        return self._pressure

    @property
    def room_bytes(self) -> int:
        """Asked for each append: so the disk is, at most every 50 ms."""
        now = time.monotonic()
        if now - self._room_read >= _PRESSURE_INTERVAL_S and not self._closed:
            self._room_read = now
            in_memory = self.figure("cur-size-all-mem-tables")
            self._room_bytes = max(0, self.disk_free_bytes() - in_memory)
        return self._room_bytes

    # Care

    async def compact_range(
        self, begin: bytes, end: bytes, *, rewritten_bytes_max: int | None = None
    ) -> None:
        """Give the room of what was deleted in begin <= key < end back to the disk, values in blob
        files included. Runs in a thread of its own, one at a time; may take minutes. Raises
        StorageError if the compaction failed."""
        self._check()
        await self._compactor.compact(begin, end, rewritten_bytes_max)

    async def collect_garbage(self, is_due: bool) -> None:
        """Whether compactions that new data causes are to free room besides."""
        await self._compactor.collect_garbage(is_due)

    def stored_bytes(self) -> int:
        """Of the files that are in use, the write-ahead log aside."""
        return self.figure("live-sst-files-size") + self.figure("live-blob-file-size")

    def garbage_bytes(self) -> int:
        """As far as compactions have found it."""
        return self.figure("live-blob-file-garbage-size")

    def compaction_bytes(self) -> int:
        """Room that a compaction takes for tables until it may delete those that it read."""
        return min(self.figure("live-sst-files-size"), self._tables_at_once_bytes)

    def disk_free_bytes(self) -> int:
        """Room left for us on the file system. Raises StorageError."""
        try:
            status = os.statvfs(self._path)
        except OSError as error:
            raise StorageError(f"cannot ask for the room on {self._path}: {error}") from error
        return status.f_bavail * status.f_frsize

    def flush_running_s(self) -> float:
        """How long the flush in flight has taken so far; 0 when there is none."""
        return self._flusher.running_s()

    def figure(self, name: str) -> int:
        """What RocksDB tells of itself under this name, 0 if nothing."""
        return self._database.property_int_value(f"rocksdb.{name}") or 0

    def close(self) -> None:
        """Idempotent. What was not synced may be lost, as in a crash. Close snapshots and end scans
        first: the files stay open, and locked, as long as one of them lives."""
        if self._closed:
            return
        self._closed = True
        self._flusher.close()
        self._compactor.close()
        try:
            self._database.close()
        except Exception as error:
            # Nothing that was promised depends on it; after an IO error it always fails.
            _log.info("closing the engine in %s: %s", self._path, error)
        del self._database  # the last reference closes what `close` could not
        self._mark.close()

    def _check(self) -> None:
        if self._poison is not None:
            raise type(self._poison)(f"the engine has failed: {self._poison}") from self._poison
        if self._closed:
            raise StorageError("the engine is closed")

    def _poisoned(self, message: str) -> StorageError:
        # A compaction that met a damaged file ends all writing, and would again after a restart.
        error = (LostDurableData if "Corruption: " in message else StorageError)(message)
        if self._poison is None:
            self._poison = error
            _log.critical("storage has failed and will not be used again: %s", message)
        return error

    # In the flusher's thread

    def _attempt(self, act: Callable[[], None], what: str) -> StorageError | None:
        if self._poison is not None:
            return self._poison  # never a second flush after one that failed (rule R13)
        try:
            act()
        except Exception as error:
            return self._poisoned(f"{what} failed: {error}")
        return None


def _keep_logs(path: Path) -> Path:
    """Opening may drop what follows a damaged place in the write-ahead log, for good. A second link
    to each log file stays beside the engine until the open is known to have lost nothing."""
    kept = path.parent / "logs-before-open"
    try:
        kept.mkdir(exist_ok=True)
        for log in sorted(path.glob("*.log")):
            link = kept / log.name
            if not link.exists():
                link.hardlink_to(log)
    except OSError as error:
        raise StorageError(f"cannot prepare {path} for opening: {error}") from error
    return kept


def _open_mark(path: Path) -> DurableMark:
    try:
        return DurableMark.open(path)
    except OSError as error:
        raise StorageError(f"cannot open {path}: {error}") from error
    except ValueError as error:
        raise LostDurableData(str(error)) from error


def _open_database(path: Path, settings: EngineSettings) -> rocksdict.Rdict:
    try:
        return open_rocksdb(path, settings)
    except Exception as error:
        reason = str(error).lower()
        if any(sign in reason for sign in _ENVIRONMENT_ERRORS):
            raise StorageError(f"cannot open the engine in {path}: {error}") from error
        raise LostDurableData(f"the engine in {path} will not open: {error}") from error


def _last_number(database: rocksdict.Rdict) -> int:
    """Of the last batch that is there; 0 if that can not be read. Raises StorageError."""
    try:
        return int.from_bytes(database.get(COMMIT_NUMBER) or b"", "big")
    except Exception as error:
        failure = read_error(error, "cannot read the number of the last batch")
        if isinstance(failure, CorruptRow):
            return 0
        raise failure from error

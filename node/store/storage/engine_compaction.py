"""Runs manual compaction and blob garbage collection when reclaim.py requests them."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import rocksdict

from cluster.interfaces import BlobFile, StorageError

# The lines of the property `rocksdb.sstables`, which is the only source of figures per blob file.
_BLOB_FILE = re.compile(
    r"blob_file_number: (\d+) .* total_blob_bytes: (\d+) .* garbage_blob_bytes: (\d+)"
)
# The number of a table, its first key, and the oldest blob file to which it refers.
_TABLE = re.compile(r" (\d+):\d+\[[^]]*\]\['([0-9A-F]*)'.* blob_file:(\d+)")


class Compactor:
    """Runs compactions and option changes one at a time in a dedicated thread.

    A failure raises StorageError but does not poison the engine, because no data is lost. If the
    disk has failed, the next write reports that.
    """

    def __init__(self, database: rocksdict.Rdict, path: Path) -> None:
        self._database = database
        self._path = path
        self._compacting = False
        self._is_closing = False
        self._blob_age_cutoff = 0.0
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="storage-compactor")

    async def compact(self, begin: bytes, end: bytes, is_forced: bool) -> None:
        await self._run("compaction", self._compact, begin, end, is_forced)

    async def blob_files(self) -> list[BlobFile]:
        return await self._run("listing the blob files", lambda: _blob_files(self._listing()))

    async def rewrite_blobs(self, last_number: int) -> None:
        await self._run("compaction", self._rewrite_blobs, last_number)

    def close(self) -> None:
        """Cancels a running compaction and releases the database."""
        self._is_closing = True
        if self._compacting:
            # This also cancels memtable flushes, whose data is still in the write-ahead log.
            self._database.cancel_all_background(True)
        self._thread.shutdown()
        del self._database

    async def _run[T](self, what: str, operation: Callable[..., T], *arguments: object) -> T:
        loop = asyncio.get_running_loop()
        try:
            return await loop.run_in_executor(self._thread, operation, *arguments)
        except Exception as error:
            raise StorageError(f"{what} failed: {error}") from error

    def _compact(self, begin: bytes, end: bytes, is_forced: bool) -> None:
        options = rocksdict.CompactOptions()
        if is_forced:
            # This passes over the tables that the same call has just written.
            bottom_level = rocksdict.BottommostLevelCompaction.force_optimized()
            options.set_bottommost_level_compaction(bottom_level)
        options.set_exclusive_manual_compaction(False)  # automatic compactions continue
        errors_before = self._background_errors()
        self._compacting = True
        try:
            self._database.compact_range(begin, end, options)
            self._check_outcome(errors_before)
        finally:
            self._compacting = False

    def _rewrite_blobs(self, last_number: int) -> None:
        """Compacts each table that refers to one of the files, and no other.

        RocksDB takes the files to rewrite as a share of all, oldest first. That share is computed
        anew for each table, because it would otherwise pass on to newer files as old ones go.
        """
        compacted: set[int] = set()
        try:
            while not self._is_closing:
                listing = self._listing()
                first_keys = _referring_tables(listing, last_number)
                table = next((number for number in first_keys if number not in compacted), None)
                if table is None:
                    return
                files = _blob_files(listing)
                count = sum(file.number <= last_number for file in files)
                # RocksDB rounds the number of files down.
                self._set_blob_age_cutoff(min(1.0, (count + 0.5) / len(files)))
                self._compact(first_keys[table], first_keys[table], is_forced=True)
                compacted.add(table)
        finally:
            self._set_blob_age_cutoff(0.0)

    def _listing(self) -> list[str]:
        return (self._database.property_value("rocksdb.sstables") or "").splitlines()

    def _check_outcome(self, errors_before: int) -> None:
        """Raises if the compaction failed. RocksDB's C API discards the status of CompactRange."""
        errors = self._background_errors()
        if errors:
            # If an error has stopped the database, any write raises it with its cause.
            self._database.write(rocksdict.WriteBatch(raw_mode=True))
        if errors > errors_before:
            raise StorageError(f"RocksDB reported a background error, see {self._path / 'LOG'}")

    def _background_errors(self) -> int:
        return self._database.property_int_value("rocksdb.background-errors") or 0

    def _set_blob_age_cutoff(self, cutoff: float) -> None:
        if cutoff == self._blob_age_cutoff:
            return  # every change writes a new OPTIONS file, which needs disk space
        # The option takes effect even if that file cannot be written and the call raises.
        self._blob_age_cutoff = cutoff
        self._database.set_options({"blob_garbage_collection_age_cutoff": str(cutoff)})


def unlisted_files(database: rocksdict.Rdict, path: Path) -> list[Path]:
    """Returns the tables and blob files that a read-only database does not use. It returns none
    if a listed file is missing, since the list cannot be trusted then."""
    blob_files = _blob_files((database.property_value("rocksdb.sstables") or "").splitlines())
    if len(blob_files) != database.property_int_value("rocksdb.num-blob-files"):
        return []
    listed = {path / f"{file.number:06}.blob" for file in blob_files}
    listed.update(path / Path(table["name"]).name for table in database.live_files())
    present = {*path.glob("[0-9]*.blob"), *path.glob("[0-9]*.sst")}
    return sorted(present - listed) if listed <= present else []


def _blob_files(listing: list[str]) -> list[BlobFile]:
    files = []
    for line in listing:
        if found := _BLOB_FILE.match(line):
            number, total_bytes, garbage_bytes = map(int, found.groups())
            files.append(BlobFile(number, total_bytes - garbage_bytes, garbage_bytes))
    return files


def _referring_tables(listing: list[str], last_number: int) -> dict[int, bytes]:
    """Returns the first key of each table that refers to a blob file up to `last_number`."""
    first_keys = {}
    for line in listing:
        if found := _TABLE.match(line):
            table, first_key, oldest_blob_file = found.groups()
            if int(oldest_blob_file) <= last_number:
                first_keys[int(table)] = bytes.fromhex(first_key)
    return first_keys

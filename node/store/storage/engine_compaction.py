"""Runs manual compaction and blob garbage collection when reclaim.py requests them."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

import rocksdict

from cluster.interfaces import StorageError
from node.store.storage.engine_options import BLOB_AGE_CUTOFF

_BLOB_AGE_CUTOFF_COLLECTING = 0.25


class Compactor:
    """Runs compactions and option changes one at a time in a dedicated thread.

    A failure raises StorageError but does not poison the engine, because no data is lost. If the
    disk has failed, the next write reports that.
    """

    def __init__(self, database: rocksdict.Rdict, path: Path) -> None:
        self._database = database
        self._path = path
        self._compacting = False
        self._blob_age_cutoff = BLOB_AGE_CUTOFF
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="storage-compactor")

    async def compact(self, begin: bytes, end: bytes, rewritten_bytes_max: int | None) -> None:
        """Compacts begin <= key < end, rewriting at most `rewritten_bytes_max` of blob files."""
        await self._run("compaction", self._compact, begin, end, rewritten_bytes_max)

    async def collect_garbage(self, is_due: bool) -> None:
        """Turns blob garbage collection in automatic compactions on or off."""
        cutoff = _BLOB_AGE_CUTOFF_COLLECTING if is_due else BLOB_AGE_CUTOFF
        if cutoff != self._blob_age_cutoff:
            await self._run("setting an option", self._set_blob_age_cutoff, cutoff)

    def close(self) -> None:
        """Cancels a running compaction and releases the database."""
        if self._compacting:
            # This also cancels memtable flushes, whose data is still in the write-ahead log.
            self._database.cancel_all_background(True)
        self._thread.shutdown()
        del self._database

    async def _run(self, what: str, operation: Callable[..., None], *arguments: object) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self._thread, operation, *arguments)
        except Exception as error:
            raise StorageError(f"{what} failed: {error}") from error

    def _compact(self, begin: bytes, end: bytes, rewritten_bytes_max: int | None) -> None:
        options = rocksdict.CompactOptions()
        options.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force())
        options.set_exclusive_manual_compaction(False)  # automatic compactions continue
        cutoff = self._blob_age_cutoff
        errors_before = self._background_errors()
        self._compacting = True
        try:
            # Live values are moved out of as many blob files as there is disk space for. A file
            # without live values is deleted regardless of the cutoff.
            self._set_blob_age_cutoff(self._blob_share_within(rewritten_bytes_max))
            self._database.compact_range(begin, end, options)
            self._check_outcome(errors_before)
        finally:
            self._compacting = False
            self._set_blob_age_cutoff(cutoff)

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

    def _blob_share_within(self, bytes_max: int | None) -> float:
        """Returns the share of the blob files, oldest first, that fit into `bytes_max`."""
        if bytes_max is None:
            return 1.0
        sizes = []
        for blob in sorted(self._path.glob("*.blob"), key=lambda blob: int(blob.stem)):
            with suppress(FileNotFoundError):  # an automatic compaction has just deleted it
                sizes.append(blob.stat().st_size)
        count = bisect_right(list(accumulate(sizes)), bytes_max)
        return min(1.0, (count + 0.5) / max(1, len(sizes)))  # RocksDB rounds the number down

    def _set_blob_age_cutoff(self, cutoff: float) -> None:
        if cutoff == self._blob_age_cutoff:
            return  # every change writes a new OPTIONS file, which needs disk space
        # The option takes effect even if that file cannot be written and the call raises.
        self._blob_age_cutoff = cutoff
        self._database.set_options({"blob_garbage_collection_age_cutoff": str(cutoff)})

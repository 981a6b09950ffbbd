"""Removes the clear text from a database that was written before encryption was turned on.

New values are encrypted (*sealed*) from the start. The conversion runs in the background:

1. It seals the old values, in short steps on the event loop.
2. It compacts the whole database, which drops their clear versions from the tables.
3. It compacts until every table, blob file and manifest that existed after phase 2 is gone. Blob
   files may still hold clear values as garbage, and a manifest quotes the keys of earlier tables.

No position is stored. After a restart, the conversion begins again and skips what is sealed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from bisect import bisect_right
from itertools import accumulate
from pathlib import Path

from cluster.interfaces import CorruptRow, StorageError
from node.base.background.timing import backoff_s, poll_until
from node.base.durable_files import sync_directory
from node.base.rpc.call import Deadline
from node.store.storage.engine_sealed import END, SealedEngine

logger = logging.getLogger(__name__)

_PAUSE_FACTOR = 2  # Sealing takes at most a third of the event loop's time.
_PRESSURE_MAX = 0.5  # Sealing pauses at this write pressure of the engine, before clients must.
_POLL_S = 0.1
_RETRY_S = 10.0
_RETRY_MAX_S = 600.0
_SEALING_SHARE = 0.7  # of the progress that is shown


class Conversion:
    """Converts the engine whose files are in `path`. It leaves `reserved_bytes` of the disk free.

    `progress` rises from 0 to 1. `problem` says what the conversion waits for, if anything.
    """

    def __init__(self, engine: SealedEngine, path: Path, *, reserved_bytes: int) -> None:
        self._engine = engine
        self._path = path
        self._reserved_bytes = reserved_bytes
        self._cursor: bytes | None = b""  # the next key to seal, or None after phase 1
        self._passed_bytes = 0  # what phase 1 has scanned, for `progress`
        self._total_bytes = max(1, engine.stored_bytes())
        self.progress = 0.0
        self.problem = ""

    async def run(self) -> None:
        """Returns when the engine's files durably hold no clear text."""
        failures = 0
        while True:
            try:
                await self._convert()
                return
            except CorruptRow as error:
                logger.error("the conversion cannot read a value: %s", error)
                self.problem = (
                    "a damaged value holds up the conversion: stop the node and run"
                    " `quorumq salvage`, or let it rejoin empty"
                )
            except (StorageError, OSError) as error:
                logger.error("the conversion has failed, and is tried again: %s", error)
                self.problem = "the conversion has failed, and is tried again; see the node's log"
            failures += 1
            await asyncio.sleep(backoff_s(failures, _RETRY_S, _RETRY_MAX_S))
            self.problem = ""

    async def _convert(self) -> None:
        await self._seal_values()
        await self._await_space(0)
        await self._engine.compact_range(b"", END)  # phase 2: tables only
        await self._replace_files()
        await asyncio.to_thread(self._erase_info_logs)
        self.progress = 1.0

    async def _seal_values(self) -> None:
        """Runs phase 1. It alternates between filling half of the spare disk space with sealed
        values, and compacting to free the space of their clear versions."""
        wanted_bytes = 0  # the spare space that compactions should restore before each round
        while self._cursor is not None:
            # The other half must suffice to rewrite any blob file.
            least_bytes = 2 * await self._largest_blob_bytes()
            wanted_bytes = max(wanted_bytes, least_bytes)
            await self._replace_files(until_spare_bytes=wanted_bytes)
            spare_bytes = await self._await_space(least_bytes)
            wanted_bytes = max(wanted_bytes, spare_bytes * 3 // 4)  # so that rounds do not dwindle
            while self._cursor is not None and self._spare_bytes() >= spare_bytes // 2:
                await self._seal_some(self._cursor)

    async def _seal_some(self, begin: bytes) -> None:
        began_at = time.perf_counter()
        self._cursor, passed_bytes = self._engine.seal_clear_values(begin)
        self._passed_bytes += passed_bytes
        share = 1 if self._cursor is None else min(1, self._passed_bytes / self._total_bytes)
        self.progress = share * _SEALING_SHARE
        await asyncio.sleep((time.perf_counter() - began_at) * _PAUSE_FACTOR)
        await poll_until(lambda: self._engine.pressure < _PRESSURE_MAX, _POLL_S)

    async def _replace_files(self, *, until_spare_bytes: int | None = None) -> None:
        """Compacts until the files that exist now are gone, which is phase 3. Phase 1 passes
        `until_spare_bytes`, to stop as soon as that much space is spare."""
        old_sizes = await asyncio.to_thread(self._files)
        total_bytes = sum(old_sizes.values())
        timeouts = 0
        while old_sizes:
            if until_spare_bytes is not None and self._spare_bytes() >= until_spare_bytes:
                return
            replaced = await self._compact_oldest(old_sizes)
            # Files are deleted in the background, and only when no catch-up or backup reads them.
            if not await _await_deletion(replaced, timeouts):
                timeouts += 1
            present = await asyncio.to_thread(self._files)
            old_sizes = {file: size for file, size in old_sizes.items() if file in present}
            if until_spare_bytes is None:
                share = 1 - sum(old_sizes.values()) / max(1, total_bytes)
                self.progress = min(0.99, _SEALING_SHARE + share * (1 - _SEALING_SHARE))

    async def _compact_oldest(self, sizes: dict[Path, int]) -> list[Path]:
        """Runs a compaction that rewrites as many of the blob files in `sizes` as the spare space
        allows, and at least the oldest. Returns files that should now disappear."""
        blobs = sorted((file for file in sizes if file.suffix == ".blob"), key=_number)
        oldest_bytes = sizes[blobs[0]] if blobs else 0
        spare_bytes = await self._await_space(oldest_bytes)
        budget = max(oldest_bytes, spare_bytes // 3)
        count = bisect_right(list(accumulate(sizes[file] for file in blobs)), budget)
        if blobs:
            # Otherwise the values that have just been replaced would be rewritten too.
            await self._engine.compact_range(b"", END, is_forced=False)
            await self._engine.rewrite_blobs(_number(blobs[count - 1]))
        if count < len(blobs):
            return blobs[:count]
        await self._engine.compact_range(b"", END)
        return list(sizes)

    def _spare_bytes(self) -> int:
        """Returns the free space beyond the reserve and what compacting the tables needs."""
        engine = self._engine
        return engine.room_bytes - self._reserved_bytes - engine.compaction_bytes()

    async def _await_space(self, least_bytes: int) -> int:
        """Returns the spare space, once there is enough."""
        while (spare_bytes := self._spare_bytes()) < least_bytes:
            missing_mib = ((least_bytes - spare_bytes) >> 20) + 1
            self.problem = f"the conversion needs {missing_mib:,} MiB more free disk space"
            await asyncio.sleep(_POLL_S)
        self.problem = ""
        return spare_bytes

    async def _largest_blob_bytes(self) -> int:
        files = await asyncio.to_thread(self._files)
        return max((size for file, size in files.items() if file.suffix == ".blob"), default=0)

    def _files(self) -> dict[Path, int]:
        """Returns the files that can hold clear text, with their sizes. The write-ahead logs hold
        none: RocksDB deletes the earlier ones when it opens, and recycles only its own."""
        sizes = {}
        for file in self._path.iterdir():
            if file.suffix in (".sst", ".blob") or file.name.startswith("MANIFEST-"):
                with contextlib.suppress(FileNotFoundError):
                    sizes[file] = file.stat().st_size
        return sizes

    def _erase_info_logs(self) -> None:
        """Erases RocksDB's diagnostic logs, which quote the keys at which compactions stop."""
        with contextlib.suppress(FileNotFoundError), (self._path / "LOG").open("r+b") as log:
            log.truncate()
            os.fsync(log.fileno())
        for old in self._path.glob("LOG.old.*"):
            old.unlink(missing_ok=True)
        sync_directory(self._path)


async def _await_deletion(files: list[Path], timeouts: int) -> bool:
    """Returns whether the files disappear in time. Earlier `timeouts` lengthen the wait."""

    def are_gone() -> bool:
        while files and not files[-1].exists():
            files.pop()
        return not files

    deadline = Deadline(backoff_s(timeouts + 1, _RETRY_S, _RETRY_MAX_S))
    return await poll_until(are_gone, _POLL_S, deadline)


def _number(file: Path) -> int:
    """Returns RocksDB's number of a file. Older files have lower numbers."""
    return int(file.stem)

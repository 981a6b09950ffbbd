"""Stores the messages that exclusive queues move out of memory, as one file per *page* of them."""

from __future__ import annotations

import asyncio
import errno
import shutil
import zlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from node.base.encryption.keys import Key
from node.base.encryption.sealer import BrokenSeal, Sealer
from node.store.storage.disk_watch import DiskRoom

_CHECKSUM_BYTES = 4


class SpillFiles(Protocol):
    """Stores numbered pages until the process ends. Its calls raise OSError."""

    @property
    def room_bytes(self) -> int:
        """Returns the free disk space beyond what is reserved for replicated data."""

    async def write(self, number: int, data: bytes) -> None: ...

    async def read(self, number: int) -> bytes: ...

    async def delete(self, numbers: Sequence[int]) -> None: ...


class SpillFolder:
    """Implements `SpillFiles` on a thread of its own, so that a slow disk blocks nothing else.

    Files are never synced, because their queues end with the process. `DataFolder` deletes what an
    earlier process has left. For the same reason, encrypted files have a key that is never stored.
    """

    def __init__(
        self, path: Path, disk: DiskRoom, *, disk_free_bytes_min: int, is_encrypted: bool = False
    ) -> None:
        self._sealer = Sealer(Key.generate()) if is_encrypted else None
        self._path = path
        self._disk = disk
        # Spilling stops well before the node would refuse records.
        self._reserved_bytes = 2 * disk_free_bytes_min
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="spill")

    @property
    def room_bytes(self) -> int:
        return 0 if self._disk.full else self._disk.free_bytes - self._reserved_bytes

    async def write(self, number: int, data: bytes) -> None:
        await self._run(lambda: self._write(self._path / str(number), data))

    async def read(self, number: int) -> bytes:
        return await self._run(lambda: self._read(self._path / str(number)))

    async def delete(self, numbers: Sequence[int]) -> None:
        await self._run(lambda: self._delete(numbers))

    async def close(self) -> None:
        """Deletes all pages."""
        await self._run(lambda: shutil.rmtree(self._path, ignore_errors=True))
        self._thread.shutdown(wait=False)

    async def _run[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _write(self, file: Path, data: bytes) -> None:
        # The free space that `DiskWatch` last sampled does not reflect the latest writes.
        if shutil.disk_usage(self._path.parent).free - len(data) < self._reserved_bytes:
            raise OSError(errno.ENOSPC, "the remaining disk space is reserved for replicated data")
        content = (
            self._sealer.seal(data, _context(file)) if self._sealer else data + _checksum(data)
        )
        try:
            try:
                file.write_bytes(content)
            except FileNotFoundError:
                self._path.mkdir(mode=0o700)
                file.write_bytes(content)
        except OSError:
            file.unlink(missing_ok=True)
            raise

    def _read(self, file: Path) -> bytes:
        content = file.read_bytes()
        if self._sealer:
            with suppress(BrokenSeal):
                return self._sealer.open(content, _context(file))
        else:
            data = content[:-_CHECKSUM_BYTES]
            if data and content.endswith(_checksum(data)):
                return data
        raise OSError(errno.EIO, "the checksum does not match", str(file))

    def _delete(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            (self._path / str(number)).unlink(missing_ok=True)


def _context(file: Path) -> bytes:
    return file.name.encode()


def _checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(_CHECKSUM_BYTES)

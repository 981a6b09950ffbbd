"""Syncs the engine's write-ahead log in a thread, and records the progress in the durable mark.

After a bit flip in its log, RocksDB opens without an error and drops all later writes. A node that
did not notice would vote with a shortened Raft log. The number of the last durable batch is
therefore stored in a separate file, the mark, after each flush and before any acknowledgement.

The mark is memory-mapped. A store into the shared page survives the process and needs no system
call, so the writer thread does not release the GIL a second time per flush. The file is synced at
most once a second, and less often on a slow disk, because the next flush waits for that. After a
power failure the mark may lag, but it is never ahead, because the flush precedes it.

Two slots are written alternately. Each has its own sector and CRC, so a torn write damages only
one.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import os
import queue
import struct
import threading
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from cluster.interfaces import StorageError
from node.base.counters import FLUSH_BOUNDS, Histogram
from node.base.durable_files import sync_directory
from node.base.system_calls import flush_data

_log = logging.getLogger(__name__)

_MARK_SYNC_INTERVAL_S = 1.0
_MARK_SYNC_INTERVAL_FLUSHES = 10  # the same in flush times, if that is longer
_CLOSE_TIMEOUT_S = 30.0

# Runs a named I/O operation and returns its error, if any. After the first error it runs nothing,
# because a retried fsync can report success for pages that the kernel has dropped.
Attempt = Callable[[Callable[[], None], str], StorageError | None]

_SLOT = struct.Struct("<4sQI")  # magic, number, crc of both
_MAGIC = b"QQDM"
_SECTOR_BYTES = 4096  # the largest sector size of disks
_SLOT_OFFSETS = (0, _SECTOR_BYTES)
_FILE_BYTES = 2 * _SECTOR_BYTES
_LEGACY_SLOT_OFFSET = 2048  # of the second slot in the legacy layout, which is one sector long


@dataclass(slots=True)
class FlushStatistics:
    """Measures the flushes that `sync` waited for."""

    count: int = 0
    last_ms: float = 0.0
    seconds: Histogram = field(default_factory=lambda: Histogram(FLUSH_BOUNDS))

    def add(self, seconds: float) -> None:
        self.seconds.observe(seconds)
        self.last_ms = seconds * 1000
        self.count += 1


@dataclass(slots=True)
class _SyncRequest:
    number: int
    loop: asyncio.AbstractEventLoop
    done: Callable[[StorageError | None], None]


class Flusher:
    """Calls `flush`, which makes all earlier writes durable, in the writer thread. `durable_number`
    is the number of the last batch that is known to be durable."""

    def __init__(self, flush: Callable[[], None], mark: DurableMark, attempt: Attempt) -> None:
        self.durable_number = mark.number
        self.statistics = FlushStatistics()
        self._flush = flush
        self._mark = mark
        self._attempt = attempt
        self._flush_started_at: float | None = None  # None unless a flush is running
        self._waiter: asyncio.Future[None] | None = None
        self._requests: queue.SimpleQueue[_SyncRequest | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="storage-writer", daemon=True)
        self._thread.start()

    def start_sync(self, number: int, done: Callable[[StorageError | None], None]) -> None:
        """Calls `done` from the event loop once batch `number` is durable, or with the error."""
        loop = asyncio.get_running_loop()
        if self.durable_number == number:
            loop.call_soon(done, None)
        else:
            self._requests.put(_SyncRequest(number, loop, done))

    async def sync(self, number: int) -> None:
        """Waits until batch `number` is durable. Calls must not overlap. Raises StorageError."""
        assert self._waiter is None, "a sync is under way"
        if self.durable_number == number:
            return
        self._waiter = asyncio.get_running_loop().create_future()
        self.start_sync(number, partial(_resolve, self._waiter))
        try:
            await self._waiter
        finally:
            self._waiter = None

    def running_s(self) -> float:
        """Returns the age of the running flush, or 0 if there is none."""
        began = self._flush_started_at
        return 0.0 if began is None else time.monotonic() - began

    def close(self) -> None:
        self._requests.put(None)
        self._thread.join(_CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        """Serves sync requests. Runs in the writer thread."""
        mark_synced = 0.0
        while (request := self._requests.get()) is not None:
            self._flush_started_at = began = time.monotonic()
            failure = self._attempt(self._flush, "flush")
            now = time.monotonic()
            self._flush_started_at = None
            if failure is None:
                self._mark.set(request.number)
                self.durable_number = request.number
                self.statistics.add(now - began)
            _answer(request, failure)
            interval_s = max(_MARK_SYNC_INTERVAL_S, _MARK_SYNC_INTERVAL_FLUSHES * (now - began))
            if now - mark_synced >= interval_s:
                mark_synced = now
                self._flush_started_at = now  # If the disk hangs here, all later flushes wait.
                self._attempt(self._mark.sync, "sync of the durable mark")
                self._flush_started_at = None


def _answer(request: _SyncRequest, failure: StorageError | None) -> None:
    try:
        request.loop.call_soon_threadsafe(request.done, failure)
    except RuntimeError:
        _log.debug("a sync ended after its loop was closed")


def _resolve(waiter: asyncio.Future[None], failure: StorageError | None) -> None:
    if waiter.done():
        return  # cancelled
    if failure is None:
        waiter.set_result(None)
    else:
        waiter.set_exception(failure)


class DurableMark:
    """Stores `number`, which never decreases, in the mark file. It is not thread-safe."""

    def __init__(self, file: int, number: int) -> None:
        self.number = number
        self._file = file
        self._map = mmap.mmap(file, _FILE_BYTES)
        self._slot_index = 0

    @classmethod
    def create(cls, path: Path) -> DurableMark:
        """Creates the file with mark 0, and syncs it and its directory. Raises OSError."""
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            # Allocate real blocks: on a full disk, a store into a mapped hole kills the process.
            os.pwrite(file, _encode_slot(0).ljust(_FILE_BYTES, b"\0"), 0)
            os.fsync(file)
            sync_directory(path.parent)
            return cls(file, 0)
        except BaseException:
            os.close(file)
            raise

    @classmethod
    def open(cls, path: Path) -> DurableMark:
        """Raises OSError, or ValueError if no slot is intact."""
        file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            content = os.pread(file, _FILE_BYTES, 0)
            number = _decode_mark(path, content)
            if len(content) == _SECTOR_BYTES:
                os.pwrite(file, bytes(_SECTOR_BYTES), _SECTOR_BYTES)
            return cls(file, number)
        except BaseException:
            os.close(file)
            raise

    @staticmethod
    def read(path: Path) -> int:
        """Returns the number without changing the file. Raises like `open`."""
        return _decode_mark(path, path.read_bytes())

    def set(self, number: int) -> None:
        """Stores the number so that it survives a crash of the process."""
        assert number >= self.number, f"mark {number} after {self.number}"
        self._slot_index ^= 1
        at = _SLOT_OFFSETS[self._slot_index]
        self._map[at : at + _SLOT.size] = _encode_slot(number)
        self.number = number

    def sync(self) -> None:
        """Raises OSError."""
        flush_data(self._file)

    def close(self) -> None:
        self._map.close()
        os.close(self._file)


def has_legacy_layout(path: Path) -> bool:
    """Returns whether the mark was created one sector long, even if it was extended since."""
    content = path.read_bytes()
    return len(content) == _SECTOR_BYTES or _decode_slot(content, _LEGACY_SLOT_OFFSET) is not None


def _decode_mark(path: Path, content: bytes) -> int:
    slots = (*_SLOT_OFFSETS, _LEGACY_SLOT_OFFSET)
    numbers = [n for at in slots if (n := _decode_slot(content, at)) is not None]
    if not numbers or len(content) not in (_FILE_BYTES, _SECTOR_BYTES):
        raise ValueError(f"{path} is damaged: it holds no intact mark")
    return max(numbers)


def _encode_slot(number: int) -> bytes:
    crc = zlib.crc32(_MAGIC + number.to_bytes(8, "little"))
    return _SLOT.pack(_MAGIC, number, crc)


def _decode_slot(content: bytes, at: int) -> int | None:
    """Returns the number in the slot at offset `at`, or None if the slot is damaged."""
    slot = content[at : at + _SLOT.size]
    if len(slot) < _SLOT.size:
        return None
    number: int = _SLOT.unpack(slot)[1]
    return number if slot == _encode_slot(number) else None

"""What of an engine is durable: the thread that flushes its batches, one flush at a time, and the
file that remembers how far that came, outside of the engine.

RocksDB opens without an error when a bit of its log has flipped, and drops what came after: from
inside, a disk that forgot looks like one that never knew. So after each flush, before anybody is
answered, the number of the last durable batch is written to the mark (house §4.13).

The file of the mark is mapped: setting it is a store into a shared page, which outlives the process
without a system call, so the writer thread does not give up the interpreter lock once more per
flush. It reaches the disk once a second at most. After a power cut it may therefore lag, and can
never lead: the flush came first.

Two slots are written in turn, each with a CRC and in a sector of its own, so that a torn write
costs one of them.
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
from pathlib import Path

from cluster.interfaces import StorageError
from node.observability.counters import FLUSH_BOUNDS, Histogram

_log = logging.getLogger(__name__)

_MARK_SYNC_INTERVAL_S = 1.0
_FLUSH_EMA_WEIGHT = 0.1
_CLOSE_TIMEOUT_S = 30.0

# Does it, or says why not: never again after the first error (rule R13).
Attempt = Callable[[Callable[[], None], str], StorageError | None]

_SLOT = struct.Struct("<4sQI")  # magic, number, crc of both
_MAGIC = b"QQDM"
_SECTOR_BYTES = 4096  # the largest that disks write at once
_SLOT_OFFSETS = (0, _SECTOR_BYTES)
_FILE_BYTES = 2 * _SECTOR_BYTES
_FORMER_OFFSET = 2048  # of the second slot, in files that were one sector long


@dataclass(slots=True)
class FlushStatistics:
    """Of the flushes that `sync` waited for. `mean_ms` is a moving average over about ten."""

    count: int = 0
    mean_ms: float = 0.0
    seconds: Histogram = field(default_factory=lambda: Histogram(FLUSH_BOUNDS))

    def add(self, seconds: float) -> None:
        self.seconds.observe(seconds)
        ms = seconds * 1000
        self.mean_ms += (ms - self.mean_ms) * (_FLUSH_EMA_WEIGHT if self.count else 1.0)
        self.count += 1


@dataclass(slots=True)
class _SyncRequest:
    number: int
    loop: asyncio.AbstractEventLoop
    waiter: asyncio.Future[None]


class Flusher:
    """`flush` makes durable what was written before it. `durable_number`: of the last batch known
    to be durable."""

    def __init__(self, flush: Callable[[], None], mark: DurableMark, attempt: Attempt) -> None:
        self.durable_number = mark.number
        self.statistics = FlushStatistics()
        self._flush = flush
        self._mark = mark
        self._attempt = attempt
        self._began: float | None = None  # the flush under way
        self._waiter: asyncio.Future[None] | None = None
        self._requests: queue.SimpleQueue[_SyncRequest | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="storage-writer", daemon=True)
        self._thread.start()

    async def sync(self, number: int) -> None:
        """Returns when the batch is durable. One at a time. Raises StorageError."""
        assert self._waiter is None, "a sync is under way"
        if self.durable_number == number:
            return
        loop = asyncio.get_running_loop()
        self._waiter = loop.create_future()
        self._requests.put(_SyncRequest(number, loop, self._waiter))
        try:
            await self._waiter
        finally:
            self._waiter = None

    def running_s(self) -> float:
        """How long the flush under way has taken so far; 0 when there is none."""
        began = self._began
        return 0.0 if began is None else time.monotonic() - began

    def close(self) -> None:
        self._requests.put(None)
        self._thread.join(_CLOSE_TIMEOUT_S)

    # In the thread

    def _run(self) -> None:
        mark_synced = 0.0
        while (request := self._requests.get()) is not None:
            self._began = began = time.monotonic()
            failure = self._attempt(self._flush, "flush")
            now = time.monotonic()
            self._began = None
            if failure is None:
                self._mark.set(request.number)
                self.durable_number = request.number
                self.statistics.add(now - began)
            _answer(request, failure)
            if now - mark_synced >= _MARK_SYNC_INTERVAL_S:
                mark_synced = now
                self._attempt(self._mark.sync, "sync of the durable mark")


def _answer(request: _SyncRequest, failure: StorageError | None) -> None:
    try:
        request.loop.call_soon_threadsafe(_resolve, request.waiter, failure)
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
    """Used by one thread at a time. `number` is the highest one set."""

    def __init__(self, file: int, number: int) -> None:
        self.number = number
        self._file = file
        self._map = mmap.mmap(file, _FILE_BYTES)
        self._turn = 0

    @classmethod
    def create(cls, path: Path) -> DurableMark:
        """A new file with mark 0, durable with its directory entry. Raises OSError."""
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
        try:
            # Real blocks, not a hole: a store into a mapped hole of a full disk kills the process.
            os.pwrite(file, _slot(0).ljust(_FILE_BYTES, b"\0"), 0)
            os.fsync(file)
            sync_directory(path.parent)
            return cls(file, 0)
        except BaseException:
            os.close(file)
            raise

    @classmethod
    def open(cls, path: Path) -> DurableMark:
        """Raises OSError, and ValueError when no slot is intact."""
        file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            content = os.pread(file, _FILE_BYTES, 0)
            slots = (*_SLOT_OFFSETS, _FORMER_OFFSET)
            numbers = [n for at in slots if (n := _number(content, at)) is not None]
            if not numbers or len(content) not in (_FILE_BYTES, _SECTOR_BYTES):
                raise ValueError(f"{path} is damaged: it holds no intact mark")
            if len(content) == _SECTOR_BYTES:
                os.pwrite(file, bytes(_SECTOR_BYTES), _SECTOR_BYTES)
            return cls(file, max(numbers))
        except BaseException:
            os.close(file)
            raise

    def set(self, number: int) -> None:
        """Visible to whoever opens the file after this process is gone."""
        assert number >= self.number, f"mark {number} after {self.number}"
        self._turn ^= 1
        at = _SLOT_OFFSETS[self._turn]
        self._map[at : at + _SLOT.size] = _slot(number)
        self.number = number

    def sync(self) -> None:
        """Raises OSError."""
        os.fdatasync(self._file)

    def close(self) -> None:
        self._map.close()
        os.close(self._file)


def has_legacy_layout(path: Path) -> bool:
    """Returns whether the mark was created one sector long, even if it was extended since."""
    content = path.read_bytes()
    return len(content) == _SECTOR_BYTES or _number(content, _FORMER_OFFSET) is not None


def _slot(number: int) -> bytes:
    crc = zlib.crc32(_MAGIC + number.to_bytes(8, "little"))
    return _SLOT.pack(_MAGIC, number, crc)


def _number(content: bytes, at: int) -> int | None:
    """The number of an intact slot."""
    slot = content[at : at + _SLOT.size]
    if len(slot) < _SLOT.size:
        return None
    number: int = _SLOT.unpack(slot)[1]
    return number if slot == _slot(number) else None


def sync_directory(path: Path) -> None:
    """What was created, renamed or deleted in it is durable then. Raises OSError."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)

"""The engine that the simulator runs with: an ordered map in memory that forgets in a crash what
was not synced, and breaks on request. tests/conformance/test_storage_engine.py holds it to what the
real one does.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from random import Random
from weakref import ref

from cluster.interfaces import BlobFile, CorruptRow, StorageError, WriteBatch
from node.store.storage.disk_watch import Disk

Row = tuple[bytes, bytes]
_CHUNK_KEYS_MAX = 1024
_SCANS_MAX = 64


class SortedRows:
    """An ordered map of bytes. Keys lie in chunks of bounded length, so that a put moves few."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._chunks: list[list[bytes]] = [[]]
        self._lows: list[bytes] = [b""]  # chunk i holds lows[i] <= key < lows[i + 1]
        self._scans: list[ref[Scan]] = []

    def __len__(self) -> int:
        return len(self._values)

    def __getitem__(self, key: bytes) -> bytes:
        return self._values[key]

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        if key not in self._values:
            at = self._chunk_of(key)
            chunk = self._chunks[at]
            insort(chunk, key)
            if len(chunk) > _CHUNK_KEYS_MAX:
                half = chunk[len(chunk) // 2 :]
                del chunk[len(chunk) // 2 :]
                self._chunks.insert(at + 1, half)
                self._lows.insert(at + 1, half[0])
        self._values[key] = value

    def delete(self, key: bytes) -> None:
        if self._values.pop(key, None) is None:
            return
        at = self._chunk_of(key)
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, key)]
        if not chunk and at > 0:
            del self._chunks[at], self._lows[at]

    def after(self, key: bytes) -> bytes | None:
        """The lowest key >= `key`."""
        for at in range(self._chunk_of(key), len(self._chunks)):
            chunk = self._chunks[at]
            place = bisect_left(chunk, key)
            if place < len(chunk):
                return chunk[place]
        return None

    def before(self, key: bytes) -> bytes | None:
        """The highest key < `key`."""
        for at in range(self._chunk_of(key), -1, -1):
            chunk = self._chunks[at]
            place = bisect_left(chunk, key)
            if place:
                return chunk[place - 1]
        return None

    def between(self, begin: bytes, end: bytes) -> list[bytes]:
        """Keys begin <= key < end."""
        found: list[bytes] = []
        for at in range(self._chunk_of(begin), len(self._chunks)):
            chunk = self._chunks[at]
            if self._lows[at] >= end:
                break
            found += chunk[bisect_left(chunk, begin) : bisect_left(chunk, end)]
        return found

    def scan(self, begin: bytes, end: bytes, *, reverse: bool) -> Scan:
        """A view of this moment, also of later changes announced by `will_change`."""
        scan = Scan(self, begin, end, reverse=reverse)
        if len(self._scans) > _SCANS_MAX:
            self._scans = [found for found in self._scans if found() is not None]
        self._scans.append(ref(scan))
        return scan

    def will_change(self) -> None:
        for found in self._scans:
            if (scan := found()) is not None:
                scan.take_all()
        self._scans = []

    def copy(self) -> SortedRows:
        rows = SortedRows()
        rows._values = dict(self._values)
        rows._chunks = [list(chunk) for chunk in self._chunks]
        rows._lows = list(self._lows)
        return rows

    def _chunk_of(self, key: bytes) -> int:
        return bisect_right(self._lows, key) - 1


class Scan:
    """Finds row after row; takes all that are left when the map is about to change."""

    def __init__(self, rows: SortedRows, begin: bytes, end: bytes, *, reverse: bool) -> None:
        self._rows = rows
        self._begin, self._end = begin, end
        self._reverse = reverse
        self._taken: list[Row] | None = None  # what is left, the next one last

    def __iter__(self) -> Scan:
        return self

    def __next__(self) -> Row:
        if self._taken is not None:
            if not self._taken:
                raise StopIteration
            return self._taken.pop()
        find = self._rows.before if self._reverse else self._rows.after
        key = find(self._end if self._reverse else self._begin)
        if key is None or not self._begin <= key < self._end:
            self._taken = []
            raise StopIteration
        if self._reverse:
            self._end = key
        else:
            self._begin = key + b"\0"
        return key, self._rows[key]

    def take_all(self) -> None:
        if self._taken is None:
            keys = self._rows.between(self._begin, self._end)
            self._taken = [(key, self._rows[key]) for key in keys]
            if not self._reverse:
                self._taken.reverse()


class MemoryBatch:
    def __init__(self) -> None:
        self.writes: list[tuple[bytes, bytes | None] | tuple[bytes, bytes, bool]] = []

    def put(self, key: bytes, value: bytes) -> None:
        # The real engine takes nothing else either, and keeps what it was given.
        assert (type(key), type(value)) == (bytes, bytes), f"{type(key)}, {type(value)}"
        self.writes.append((key, value))

    def delete(self, key: bytes) -> None:
        self.writes.append((key, None))

    def delete_range(self, begin: bytes, end: bytes) -> None:
        # RocksDB takes it and then fails the whole batch.
        assert begin <= end, f"delete_range from {begin.hex()} back to {end.hex()}"
        self.writes.append((begin, end, True))


class MemoryEngine:
    """cluster.interfaces.Engine.

    `sync_delay_s`: asked before each sync how long it takes; the loop's (virtual) time passes.
    `disk_bytes`: the room for keys and values; a write beyond it fails as on a full disk.
    `remember_synced`: so many batches that were synced can still be forgotten by `crash`, to play a
    disk that lies.

    A crash ends this engine; what was on its disk comes back as another.
    """

    is_encrypted = False

    def __init__(
        self,
        *,
        sync_delay_s: Callable[[], float] = lambda: 0.0,
        disk_bytes: int = 1 << 40,
        remember_synced: int = 0,
    ) -> None:
        self.pressure = 0.0  # for the test to set
        self.room_bytes = disk_bytes  # the same
        self.shared_disk: Disk | None = None  # the same; it then decides the free space
        self.hangs_s = 0.0  # the same, for one sync
        self.slower_s = 0.0  # the same, for every sync
        self._held_syncs: list[Callable[[], None]] | None = None  # a list while the disk hangs
        self._last_sync_s = 0.0
        self.commit_number = self.durable_number = self.recovered_number = 0
        self.lost_durable_data = False
        self.syncs = 0
        self.rows_at_once_most = 0  # of one batch; for the test to reset
        self.ranges_deleted = 0
        self.written_bytes = 0  # of keys and values; for the test to reset
        self._sync_delay_s = sync_delay_s
        self._disk_bytes = disk_bytes
        self._remember_synced = remember_synced
        self._rows = SortedRows()
        self._used_bytes = 0
        self._undo: list[tuple[int, list[tuple[bytes, bytes | None]]]] = []  # rising batches
        self._failure: StorageError | None = None
        self._next_sync_fails = self._next_write_fails = False
        self._syncing = False
        self._open_batch: MemoryBatch | None = None
        self._bad_blocks: dict[bytes, None] = {}  # a key in each

    # cluster.interfaces.Engine

    def get(self, key: bytes) -> bytes | None:
        self._write_open_batch()
        return self._rows.get(key)

    def scan(self, begin: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        self._write_open_batch()
        rows = self._rows.scan(begin, end, reverse=reverse)
        return self._until_damage(rows) if self._bad_blocks else rows

    def snapshot(self) -> MemorySnapshot:
        self._write_open_batch()
        return MemorySnapshot(self._rows.copy())

    def new_batch(self) -> WriteBatch:
        return MemoryBatch()

    def open_batch(self) -> WriteBatch:
        if self._open_batch is None:
            self._open_batch = MemoryBatch()
        return self._open_batch

    def write(self, batch: WriteBatch) -> None:
        assert isinstance(batch, MemoryBatch), f"not a batch of this engine: {batch!r}"
        is_open_batch = batch is self._open_batch
        self._write_open_batch()
        if not is_open_batch:
            self._write(batch)

    def _write_open_batch(self) -> None:
        self._check()
        if (batch := self._open_batch) is not None:
            self._open_batch = None
            self._write(batch)

    def _write(self, batch: MemoryBatch) -> None:
        if self._next_write_fails:
            raise self._failed("a write failed, as the test asked")
        self._rows.will_change()
        self.rows_at_once_most = max(self.rows_at_once_most, len(batch.writes))
        undo: list[tuple[bytes, bytes | None]] = []
        for write in batch.writes:
            if len(write) == 2:
                self._set(write[0], write[1], undo)
                self.written_bytes += len(write[0]) + len(write[1] or b"")
            else:
                self.ranges_deleted += 1
                for key in self._rows.between(write[0], write[1]):
                    self._set(key, None, undo)
        batch.writes = []
        self.commit_number += 1
        self._undo.append((self.commit_number, undo))
        is_disk_exhausted = self.shared_disk is not None and not self.disk_free_bytes()
        if self._used_bytes > self._disk_bytes or is_disk_exhausted:
            self._take_back(self.commit_number - 1)
            raise self._failed("no space left on device")

    async def sync(self) -> None:
        self._write_open_batch()
        assert not self._syncing, "a sync is under way"
        number = self.commit_number
        if number == self.durable_number:
            return
        self._syncing = True
        try:
            await asyncio.sleep(self._next_sync_s())
        finally:
            self._syncing = False
        self._end_sync(number)

    def sync_at_once(self) -> None:
        """Stands for a flush that a process finishes before the simulation of its run begins."""
        self.durable_number = self.commit_number

    def start_sync(self, done: Callable[[StorageError | None], None]) -> None:
        self._write_open_batch()
        loop, number = asyncio.get_running_loop(), self.commit_number
        if number == self.durable_number:
            loop.call_soon(done, None)
            return

        def end() -> None:
            if self._held_syncs is not None:
                self._held_syncs.append(end)
                return
            self._last_sync_s = loop.time() - began_at
            try:
                self._end_sync(number)
            except StorageError as error:
                done(error)
            else:
                done(None)

        began_at = loop.time()
        loop.call_later(self._next_sync_s(), end)

    def last_flush_ms(self) -> float:
        return 1000 * self._last_sync_s

    def _next_sync_s(self) -> float:
        hangs_s, self.hangs_s = self.hangs_s, 0.0
        return self._sync_delay_s() + self.slower_s + hangs_s

    def _end_sync(self, number: int) -> None:
        self._check()
        if self._next_sync_fails:
            raise self._failed("a sync failed, as the test asked")
        self.durable_number = max(self.durable_number, number)
        self.syncs += 1
        keep = number - self._remember_synced
        while self._undo and self._undo[0][0] <= keep:
            self._undo.pop(0)

    async def compact_range(self, begin: bytes, end: bytes, *, is_forced: bool = True) -> None:
        self._check()

    def compaction_bytes(self) -> int:
        return 0

    async def blob_files(self) -> list[BlobFile]:
        return []

    async def rewrite_blobs(self, last_number: int) -> None:
        self._check()

    def table_bytes(self) -> int:
        return self._used_bytes

    def pinned_bytes(self) -> int:
        return 0

    def stored_bytes(self) -> int:
        return self._used_bytes

    def garbage_bytes(self) -> int:
        return 0

    @property
    def room_bytes(self) -> int:
        if self.shared_disk is not None:
            return min(self._room_bytes, self.disk_free_bytes())
        return self._room_bytes

    @room_bytes.setter
    def room_bytes(self, size: int) -> None:
        self._room_bytes = size

    def disk_free_bytes(self) -> int:
        if self.shared_disk is not None:
            return self.shared_disk.disk_free_bytes()
        return max(0, self._disk_bytes - self._used_bytes)

    def close(self) -> None:
        self._failure = self._failure or StorageError("the engine is closed")

    # Faults

    def crash(self, random: Random, *, forget_synced: int = 0) -> MemoryEngine:
        """Lose a suffix of the batches that were not synced, none and all included, and this engine
        with them. `forget_synced`: lose that many of the synced ones too, at most remember_synced;
        what comes back then has `lost_durable_data` (the real engine refuses to open so)."""
        assert forget_synced <= self._remember_synced, f"only {self._remember_synced} remembered"
        durable = self.durable_number
        if forget_synced:
            last = max(0, durable - forget_synced)
        else:
            last = random.randint(durable, self.commit_number)
        self._take_back(last)
        self._failure = StorageError("the engine has crashed")
        engine = MemoryEngine(
            sync_delay_s=self._sync_delay_s,
            disk_bytes=self._disk_bytes,
            remember_synced=self._remember_synced,
        )
        engine._rows, engine._used_bytes = self._rows, self._used_bytes
        self._rows = SortedRows()
        engine._bad_blocks = self._bad_blocks
        engine.commit_number = engine.recovered_number = last
        engine.durable_number = last
        engine.lost_durable_data = last < durable
        return engine

    def hang(self) -> None:
        """No sync of a running node ends until `recover`."""
        self._held_syncs = self._held_syncs or []

    def recover(self) -> None:
        """The disk neither hangs nor is slow any longer."""
        held, self._held_syncs = self._held_syncs, None
        self.slower_s = 0.0
        for end in held or ():
            asyncio.get_running_loop().call_soon(end)

    def fail_next_write(self) -> None:
        self._next_write_fails = True

    def fail_next_sync(self) -> None:
        """As when fsync reports an error: the engine is of no more use (rule R13)."""
        self._next_sync_fails = True

    def flip_bit(self, key: bytes, bit: int) -> None:
        """In the stored value of `key`; `bit` counts from its start and wraps."""
        if self._failure is None:
            self._write_open_batch()
        value = self._rows.get(key)
        assert value, f"nothing is stored under {key.hex()}"
        changed = bytearray(value)
        at = bit % (8 * len(changed))
        changed[at // 8] ^= 1 << at % 8
        self._rows.will_change()
        self._rows.put(key, bytes(changed))

    def damage_block(self, key: bytes) -> None:
        """Where the file that holds the key is damaged a scan ends, whatever is written over it."""
        self._bad_blocks[key] = None

    def _until_damage(self, rows: Iterator[Row]) -> Iterator[Row]:
        for key, value in rows:
            if key in self._bad_blocks:
                raise CorruptRow(f"cannot read on: block of {key.hex()}")
            yield key, value

    def _set(self, key: bytes, value: bytes | None, undo: list[tuple[bytes, bytes | None]]) -> None:
        before = self._rows.get(key)
        undo.append((key, before))
        self._replace(key, before, value)

    def _replace(self, key: bytes, before: bytes | None, value: bytes | None) -> None:
        if before is not None:
            self._used_bytes -= len(key) + len(before)
        if value is None:
            self._rows.delete(key)
        else:
            self._rows.put(key, value)
            self._used_bytes += len(key) + len(value)

    def _take_back(self, last: int) -> None:
        """Undo the batches after `last`."""
        self._rows.will_change()
        while self._undo and self._undo[-1][0] > last:
            for key, before in reversed(self._undo.pop()[1]):
                self._replace(key, self._rows.get(key), before)
        self.commit_number = last

    def _failed(self, message: str) -> StorageError:
        self._failure = StorageError(message)
        return self._failure

    def _check(self) -> None:
        if self._failure is not None:
            raise StorageError(f"the engine has failed: {self._failure}") from self._failure


class MemorySnapshot:
    def __init__(self, rows: SortedRows) -> None:
        self._rows: SortedRows | None = rows

    def get(self, key: bytes) -> bytes | None:
        return self._open().get(key)

    def scan(self, begin: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        return self._open().scan(begin, end, reverse=reverse)

    def close(self) -> None:
        self._rows = None

    def _open(self) -> SortedRows:
        if self._rows is None:
            raise StorageError("the snapshot is closed")
        return self._rows

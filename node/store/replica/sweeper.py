"""Frees the disk space of compacted records, on every replica by itself.

Key compaction only marks records as removed, and numbers its removals with a *serial*. The sweeper
visits the batches that have lost records since the serial that it last finished.

A batch without survivors loses its index row and its entry. Any other is rewritten in place, under
the same entry index, so that entries still rise with offsets. Entries in the *Raft tail*, from
`log.first_index` on, are left alone, because Raft may still replay or compare them. Each step is
one atomic write and may be repeated.

A partition with its own Raft group keeps its progress in a ReclaimMark. An instance has an UNSWEPT
page on disk for as long as it needs a sweep, so it need not stay loaded. The page holds the last
finished serial. The sweep of a shared group also deletes the entries to which no instance refers
any more.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice

from cluster.interfaces import CorruptEntry, CorruptRow, Engine, Entry, StorageError
from node.base.background.timing import QUICK_RETRY_S, every, poll_until
from node.base.counters import NodeCounters
from node.base.records.ingest import BatchRefused
from node.base.records.sparse import batch_count, shrunk
from node.base.work.pace import BACKGROUND_PAUSE_S, pause_if_due
from node.partition.commands import Append
from node.store.replica import codec
from node.store.replica.erasure import Erasure
from node.store.replica.instance import UNSWEPT, InstanceStore, unswept_name
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.rows import row_bytes, stored_batch
from node.store.replica.shared_store import SharedStore
from node.store.replica.store import PartitionStore
from node.store.storage.keys import prefix_end
from node.store.storage.log_sizes import STORED_OVERHEAD_BYTES
from node.store.storage.record_index import OFFSET_MAX, RecordRow

logger = logging.getLogger(__name__)

# Each rewrite shrinks a batch by this share, so all of them write at most three times its size.
_SAVING_MIN = 0.25
# The limits of one step, during which the event loop is blocked.
_STEP_ROWS = 200
_STEP_RECORDS = 5_000
_STEP_BYTES = 1 << 20
_INSTANCES_PER_STEP = 64
_ROOM_BYTES_MIN = 64 << 20  # a rewrite takes space before RocksDB frees any


@dataclass(slots=True)
class _EmptyRange:
    """Adjacent batches without survivors, which are deleted together."""

    rows: list[RecordRow] = field(default_factory=list)
    entry_bytes: int = 0


class CompactionSweeper:
    """Periodically sweeps all local replicas. `damaged` starts the repair of a replica."""

    def __init__(
        self,
        replicas: LocalReplicas,
        engine: Engine,
        counters: NodeCounters,
        *,
        damaged: Callable[[LocalReplica, StorageError], None],
        interval_ms: int,
    ) -> None:
        self._replicas = replicas
        self._engine = engine
        self._counters = counters
        self._damaged = damaged
        self._interval_s = interval_ms / 1000
        # For each shared group, the applied index at which its last complete sweep began.
        self._swept_indexes: dict[int, int] = {}

    async def run(self) -> None:
        async for _ in every(self._interval_s):
            await self._sweep_all()

    async def _sweep_all(self) -> None:
        """Is separate from the loop, whose variables would keep a deleted partition in memory."""
        for local in self._replicas.all():
            if isinstance(local.store, SharedStore):
                with suppress(CorruptRow):  # The damaged page stops the node.
                    await self._sweep_instances(local, local.store)
                    await self._collect_entries(local, local.store)
        for local in [
            replica for replica in self._replicas.all() if replica.store.machine.compacted
        ]:
            try:
                await self._sweep(local)
            except (CorruptEntry, CorruptRow) as error:
                self._damaged(local, error)
            except BatchRefused as error:
                logger.error("group %d: a batch cannot be rewritten: %s", local.group_id, error)

    @property
    def _has_room(self) -> bool:
        return self._engine.room_bytes >= _ROOM_BYTES_MIN

    def _can_resume(self, local: LocalReplica) -> bool:
        """Returns whether the last sweep was incomplete, and what stopped it has passed."""
        mark = local.store.reclaim_mark
        if mark.offset == OFFSET_MAX:  # It was complete.
            return False
        if mark.blocked_index:  # It reached the Raft tail.
            return mark.blocked_index < local.log.first_index
        return self._has_room

    async def _sweep(self, local: LocalReplica) -> None:
        """Reclaims what compaction has removed since the replica's mark, and advances the mark. If
        a batch is still in the Raft tail or the disk is too full, the mark says where to resume."""
        mark = local.store.reclaim_mark
        compacted = local.store.machine.compacted
        mark.load()
        serial = compacted.serial
        can_resume = self._can_resume(local)
        if serial < mark.serial or (serial == mark.serial and not can_resume):
            return  # a lower serial means that the replica is still replaying its log
        resume_offset = OFFSET_MAX
        blocked_index = 0
        for offset, end in compacted.changed_ranges(mark.serial, mark.offset):
            while offset < end and not blocked_index:
                await poll_until(lambda: self._engine.pressure < 1.0, QUICK_RETRY_S)
                if local.group.failure is not None:
                    return  # it may have been deleted, so nothing of it may be written
                may_rewrite = self._has_room
                rows, blocked = _next_rows(local.store, offset, end, local.log.first_index)
                self._reclaim(local, rows, may_rewrite=may_rewrite)
                if not may_rewrite:
                    resume_offset = min(resume_offset, offset)
                if blocked is not None:
                    resume_offset = min(resume_offset, blocked.base_offset)
                    blocked_index = blocked.entry_index
                offset = rows[-1].next_offset if rows else end
                await pause_if_due(BACKGROUND_PAUSE_S)
        if local.group.failure is None:
            batch = self._engine.new_batch()
            mark.put(batch, serial, resume_offset, blocked_index)
            self._engine.write(batch)

    def _reclaim(self, local: LocalReplica, rows: list[RecordRow], *, may_rewrite: bool) -> None:
        """Deletes the empty batches among `rows`, and rewrites those that have shrunk enough."""
        machine = local.store.machine
        empty_ranges = [_EmptyRange()]  # The last is still open, and may have no rows.
        rewritten: list[tuple[Entry, int]] = []  # each new entry, and the bytes that it saves
        # Read everything first: a corrupt entry must not leave the log's sizes ahead of the disk.
        for row in rows:
            empty = empty_ranges[-1]
            if machine.live_offset(row.base_offset) >= row.next_offset:
                entry = local.log.entry(row.entry_index)
                empty.rows.append(row)
                empty.entry_bytes += entry.size + STORED_OVERHEAD_BYTES if entry else 0
                continue
            removed = Erasure.of(machine).bits(row)
            entry = local.log.entry(row.entry_index) if removed else None
            if empty.rows:
                empty_ranges.append(_EmptyRange())
            if entry is not None and may_rewrite and (data := _without(entry.data, row, removed)):
                new = Entry.create(index=entry.index, term=entry.term, kind=entry.kind, data=data)
                rewritten.append((new, entry.size - new.size))
        self._write_reclaimed(local, empty_ranges, rewritten)

    def _write_reclaimed(
        self,
        local: LocalReplica,
        empty_ranges: list[_EmptyRange],
        rewritten: list[tuple[Entry, int]],
    ) -> None:
        batch = self._engine.new_batch()
        log_bytes = local.log.log_bytes
        for new, saved_bytes in rewritten:
            local.log.shrink(batch, new, saved_bytes)
        entry_ranges = []
        for empty in empty_ranges:
            if empty.rows:
                local.store.index.delete_rows(batch, empty.rows)
                size = max(1, empty.entry_bytes)  # 0 would mean all that is stored in the range
                entry_ranges.append((empty.rows[0].entry_index, empty.rows[-1].entry_index, size))
        if entry_ranges or rewritten:
            local.log.delete_ranges(batch, entry_ranges)
            self._engine.write(batch)
        self._counters.compaction_reclaimed_bytes += log_bytes - local.log.log_bytes

    async def _collect_entries(self, local: LocalReplica, shared: SharedStore) -> None:
        """Deletes a shared group's unreferenced entries. It stops after one interval, so that no
        group starves the others."""
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + self._interval_s
        while local.group.failure is None and shared.retained.has_unchecked:
            if self._engine.pressure >= 1.0 or loop.time() > ends_at:
                return
            shared.retained.collect()
            await pause_if_due(BACKGROUND_PAUSE_S)

    async def _sweep_instances(self, local: LocalReplica, shared: SharedStore) -> None:
        """Sweeps the instances that have an UNSWEPT page, unless the group has not changed."""
        index = shared.machine.applied_index
        begin = UNSWEPT
        is_done = True
        if self._swept_indexes.get(local.group_id) == index:
            return
        while local.group.failure is None:
            pages = shared.pages.scan(begin, prefix_end(UNSWEPT))
            names = [name for name, _ in islice(pages, _INSTANCES_PER_STEP)]
            del pages  # The engine's iterator must not stay open while this task waits.
            if not names:
                break
            for name in names:
                number = int.from_bytes(name[1:])  # the topic's number follows UNSWEPT
                is_done &= await self._sweep_instance(local, shared, number)
            begin = names[-1] + b"\0"  # the lowest name after the last one
            shared.cache.unload_unused()
        if is_done:
            self._swept_indexes[local.group_id] = index

    async def _sweep_instance(self, local: LocalReplica, shared: SharedStore, number: int) -> bool:
        """Sweeps one instance, and returns whether it is finished. Between two steps, the instance
        may be unloaded or deleted, and a catch-up may replace all pages."""
        name = unswept_name(number)
        machine_at_start = shared.machine  # A catch-up replaces it.
        is_done = True

        def is_same_replica() -> bool:
            return local.group.failure is None and shared.machine is machine_at_start

        def load_instance() -> InstanceStore | None:
            return (
                shared.instance(number)
                if is_same_replica() and shared.cache.exists(number)
                else None
            )

        await pause_if_due(BACKGROUND_PAUSE_S)
        if (store := load_instance()) is None:
            if is_same_replica():
                shared.pages.put(name, None)  # The instance is deleted, so its page goes too.
            return False
        serial = store.machine.compacted.serial
        swept_serial = int.from_bytes(shared.pages.get(name) or b"")
        changed = store.machine.compacted.changed_ranges(swept_serial, OFFSET_MAX)
        for offset, end in list(changed):
            while offset < end:
                await poll_until(lambda: self._engine.pressure < 1.0, QUICK_RETRY_S)
                if (store := load_instance()) is None:
                    return False
                may_rewrite = self._has_room
                is_done &= may_rewrite
                try:
                    rows, _ = _next_rows(store, offset, end, tail_index=OFFSET_MAX)  # no tail
                    self._reclaim_pages(store, rows, may_rewrite=may_rewrite)
                except (CorruptEntry, CorruptRow, BatchRefused) as error:
                    # A read repairs what it needs, and a trim frees the rest.
                    logger.warning("instance %d is not swept completely: %s", number, error)
                    break
                offset = rows[-1].next_offset if rows else end
                await pause_if_due(BACKGROUND_PAUSE_S)
        if not is_done or (store := load_instance()) is None:
            return False
        is_done = store.machine.compacted.serial == serial  # More may have been removed meanwhile.
        shared.pages.put(name, None if is_done else serial.to_bytes(8))
        return is_done

    def _reclaim_pages(
        self, store: InstanceStore, rows: list[RecordRow], *, may_rewrite: bool
    ) -> None:
        """Works like `_reclaim` for an instance."""
        machine = store.machine
        batch = self._engine.new_batch()
        saved_bytes = 0
        for row in rows:
            if row.base_offset >= machine.next_offset:
                break  # A replay or a catch-up has written it ahead of the machine.
            if machine.live_offset(row.base_offset) >= row.next_offset:
                store.index.delete(batch, row.base_offset, row.base_offset + 1)
                saved_bytes += row_bytes(row)
                continue
            removed = Erasure.of(machine).bits(row)
            data = store.stored_command(row) if removed and may_rewrite else None
            if data is not None and (smaller := _without(data, row, removed)):
                store.index.replace_command(batch, row, smaller)
                saved_bytes += len(data) - len(smaller)
        if saved_bytes:
            self._engine.write(batch)
        self._counters.compaction_reclaimed_bytes += saved_bytes


def _next_rows(
    store: PartitionStore, offset: int, end: int, tail_index: int
) -> tuple[list[RecordRow], RecordRow | None]:
    """Returns the rows of one step, and the row after them if its entry is in the Raft tail."""
    machine = store.machine
    rows = list[RecordRow]()
    records = 0
    size = 0
    for row in islice(store.index.local_rows(max(offset, machine.local_offset)), _STEP_ROWS):
        if row.base_offset >= end or records >= _STEP_RECORDS or size >= _STEP_BYTES:
            break
        if row.entry_index >= tail_index:
            return rows, row
        rows.append(row)
        records += row.record_count
        size += store.expanded_bytes(row) if _is_partly_removed(store, row) else row_bytes(row)
    return rows, None


def _is_partly_removed(store: PartitionStore, row: RecordRow) -> bool:
    """Returns whether the batch is a candidate for a rewrite, which decompresses it."""
    removed = Erasure.of(store.machine).bits(row)
    return bool(removed) and store.machine.live_offset(row.base_offset) < row.next_offset


def _without(data: bytes | memoryview, row: RecordRow, removed: int) -> bytes | None:
    """Returns the command without the removed records, or None if a rewrite is not worthwhile."""
    batch = bytes(stored_batch(row, data))
    survivors = row.record_count - removed.bit_count()
    if batch_count(batch) == survivors:
        return None
    if (smaller := shrunk(batch, removed, saving_min=_SAVING_MIN)) is None:
        return None
    append = codec.decode(data)
    assert isinstance(append, Append), f"entry {row.entry_index} holds no records"
    return codec.encode(replace(append, batch=smaller))

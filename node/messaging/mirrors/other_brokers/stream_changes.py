"""Compares the copy of a Redis stream with a part of its source.

The source is described by entry ids, and the difference by the offsets of the partition. A consumer
group of Redis is a queue of the partition, and its *pending* entries are those that are delivered
but not acknowledged. stream_leader.py logs the difference.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple
from zlib import crc32

from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.log.redis_streams import index
from node.log.redis_streams.batch import deleted_at_once
from node.log.redis_streams.pages import fill_between
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import bits_at, inclusive_ranges
from node.partition.redis_groups.chunk import Pending
from node.partition.redis_groups.consumers import Consumer
from node.partition.redis_groups.group import StreamGroup
from node.partition.redis_streams.aborts import entries_added
from node.partition.redis_streams.copying import COPY_WRITER
from node.partition.redis_streams.ids import ID_MAX, id_text, pack_id, unpack_id, unpack_ids
from node.store.replica.fetching import Fetcher
from node.store.replica.store import PartitionStore
from node.v1 import stream_copy_pb2 as pb
from node.v1.entries_pb2 import EntryPage

# The limits of one command.
_SETTLED_MAX = 1_000
_CONSUMERS_MAX = 500
_BEYOND_ALL_OFFSETS = 1 << 62
_UNCHANGED = pb.CopiedStream.OUTCOME_UNSPECIFIED
_CHANGED = pb.CopiedStream.OUTCOME_CHANGED
# One command may not hold the whole difference, so the driver sends the same part again.
_PARTIAL = pb.CopiedStream.OUTCOME_PARTIAL


class _Diverged(Exception):
    """The source has something that cannot follow from what was copied."""


class Difference(NamedTuple):
    """Holds the result of a comparison. The defaults mean that the copy is equal."""

    change: pb.StreamCopy | None = None  # what has to be logged
    outcome: pb.CopiedStream.Outcome = _UNCHANGED
    divergence: str = ""  # the evidence that the source has replaced the stream


async def compare(store: PartitionStore, request: pb.CopyStreamRequest) -> Difference:
    """Compares the copy with the part of the source that the request describes."""
    try:
        if request.HasField("entries"):
            return await _compare_entries(store, request.entries)
        if request.HasField("group"):
            group, outcome = await _group_change(store, request.group)
            return Difference(None if group is None else pb.StreamCopy(group=group), outcome)
    except _Diverged as error:
        return Difference(None, pb.CopiedStream.OUTCOME_DIVERGED, str(error))
    if request.HasField("ids"):
        removed = await _deleted_ranges(store, request.ids)
        return Difference(pb.StreamCopy(removed=removed), _PARTIAL) if removed else Difference()
    # The remaining kind of request lists the source's consumer groups.
    kept = set(request.group_ids.subscription_ids)
    dropped = [q.subscription_id for q in store.machine.queues if q.subscription_id not in kept]
    change = pb.StreamCopy(dropped_subscription_ids=dropped)
    return Difference(change, _CHANGED) if dropped else Difference()


def step_of(machine: PartitionMachine) -> int:
    """Returns how many changes the mirror has logged in the copy."""
    latest = machine.entries.writers.get(COPY_WRITER)
    return 0 if latest is None else latest.number


def head_of(machine: PartitionMachine) -> pb.StreamHead:
    """Returns the counters and settings of the copy, as Redis reports them for a stream."""
    return pb.StreamHead(
        last_id=pack_id(machine.entries.last_id),
        entries_added=entries_added(machine),
        max_deleted_id=pack_id(machine.entries.max_deleted_id),
        deadline_ms=machine.entries.expiry.deadline_ms,
        idempotence_duration_s=machine.idempotence.duration_s,
        idempotence_size_max=machine.idempotence.size_max,
    )


async def _compare_entries(store: PartitionStore, entries: pb.SourceEntries) -> Difference:
    """Finds what has been added and trimmed. `removed` has the first and end offset of ranges."""
    machine = store.machine
    # A key that was deleted and created again may reuse ids, but then their content differs.
    for known, checksum in zip(unpack_ids(entries.known_ids), entries.known_checksums, strict=True):
        page = EntryPage()
        await fill_between(page, store, known, known, 1)
        if not page.records or crc32(page.records[0]) != checksum:
            raise _Diverged(f"entry {id_text(known)} is not the one that was copied")
    change = pb.StreamCopy(head=entries.head, missed_entries=entries.missed_entries)
    last_trimmed_id = unpack_id(entries.first_id) - 1 if entries.first_id else ID_MAX
    first_kept = index.offset_after(store, last_trimmed_id)
    if first_kept > machine.live_offset(0):
        change.removed.extend((0, first_kept))
    # A deleted entry that is still pending needs an offset, so it is added and removed at once.
    if vacant := list(entries.vacant_places):
        for first, last in inclusive_ranges(machine.next_offset, bits_at(vacant, vacant[-1] + 1)):
            change.removed.extend((first, last + 1))
    has_same_head = step_of(machine) > 0 and entries.head == head_of(machine)
    if has_same_head and not entries.batch and not change.removed:
        return Difference()
    return Difference(change, _CHANGED)


async def _deleted_ranges(store: PartitionStore, source: pb.SourceIds) -> list[int]:
    """Returns the first ranges of offsets whose entries the source has deleted, as many as fit in
    one command. The list is flat: first offset, end offset, first offset, and so on."""
    machine = store.machine
    source_ids = set(unpack_ids(source.ids))
    offset = index.offset_after(store, unpack_id(source.first_id) - 1)
    end = index.offset_after(store, unpack_id(source.last_id))
    removed = list[int]()
    deletions_left = deleted_at_once(len(machine.queues))
    fetcher = Fetcher()
    while deletions_left:
        offset = machine.live_offset(offset)
        if offset >= end:
            break
        if (row := await fetcher.read(store.find, offset)) is None:
            break
        ids = index.row_ids(store, row)
        for candidate in index.live_offsets(machine, row, offset, end):
            if deletions_left and ids[candidate - row.base_offset] not in source_ids:
                deletions_left -= 1
                if removed and removed[-1] == candidate:
                    removed[-1] += 1
                else:
                    removed += candidate, candidate + 1
        offset = row.next_offset
        await pause_if_due()
    if removed and not machine.compacted.has_room_for_aborts:
        raise RequestRefused("QUOTA", "it has too many deleted entries among the others; trim it")
    return removed


async def _group_change(
    store: PartitionStore, source: pb.SourceGroup
) -> tuple[pb.GroupCopy | None, pb.CopiedStream.Outcome]:
    """Compares one page of a group's pending entries and, with the last page, its position and
    consumers. The change is None if they are equal. Raises _Diverged."""
    source_group = source.group
    queue = store.machine.queues.get(source.group.subscription_id)
    if queue is None or queue.group is None:  # The first command only creates the group.
        change = pb.GroupCopy(subscription_id=source_group.subscription_id)
        return change, _PARTIAL
    group = queue.group
    change = pb.GroupCopy(
        subscription_id=source_group.subscription_id,
        last_id=pack_id(group.last_id or 0),
        entries_read=group.entries_read,
        position=queue.cursor,
    )
    source_pending = {unpack_id(one.id): one for one in source_group.pending}
    still_pending = dict[int, Pending]()
    for entry in group.pending.scan(unpack_id(source.first_id), unpack_id(source.last_id)):
        if entry.id in source_pending:
            still_pending[entry.id] = entry
        elif len(change.settled_offsets) < _SETTLED_MAX:
            change.settled_offsets.append(entry.offset)
        else:
            return change, _PARTIAL
    await _add_pending(store, group, source, still_pending, change)
    has_changed = bool(change.settled_offsets or change.pending)
    if source.is_last_page:
        has_changed |= _set_position(store, group, queue.cursor, source_group, change)
        has_changed |= _add_consumers(group, source, change)
        # A deleted consumer goes once the entries that it had are settled or have moved.
        has_deletions_left = has_changed and any(_deleted_consumers(group, source_group))
        if has_deletions_left or len(change.consumers) == _CONSUMERS_MAX:
            return change, _PARTIAL
    if has_changed:
        return change, _CHANGED
    return (change if change.consumers else None), _UNCHANGED


def _set_position(
    store: PartitionStore,
    group: StreamGroup,
    cursor: int,
    source_group: pb.GroupCopy,
    change: pb.GroupCopy,
) -> bool:
    """Puts the source group's read position into `change`, and returns whether it has moved."""
    position = index.offset_after(store, unpack_id(source_group.last_id))
    entries_read = source_group.entries_read if source_group.HasField("entries_read") else None
    has_moved = (change.last_id, group.entries_read, cursor) != (
        source_group.last_id,
        entries_read,
        position,
    )
    change.MergeFrom(pb.GroupCopy(last_id=source_group.last_id, entries_read=entries_read))
    change.position = position
    if entries_read is None:
        change.ClearField("entries_read")
    return has_moved


async def _add_pending(
    store: PartitionStore,
    group: StreamGroup,
    source: pb.SourceGroup,
    still_pending: dict[int, Pending],
    change: pb.GroupCopy,
) -> None:
    """Adds the pending entries that are new or have changed, each with its offset.

    An entry whose record is gone takes the lowest offset that keeps the list in order. That is
    never above the offset that it had. No lower entry can need it later, because a deleted entry
    cannot become pending.
    """
    search = _RisingSearch(store)
    settled = set(change.settled_offsets)
    previous_offset = _offset_before(group, unpack_id(source.first_id))
    fetcher = Fetcher()
    for row in source.group.pending:
        entry_id = unpack_id(row.id)
        entry = still_pending.get(entry_id)
        if entry is not None:
            offset = entry.offset
        else:
            await pause_if_due()
            offset, is_stored = await fetcher.read(search.offset_from, entry_id)
            if not is_stored:
                end = offset
                previous_live_offset = index.last_live_offset(store.machine, offset)
                offset = (
                    max(
                        previous_offset,
                        -1 if previous_live_offset is None else previous_live_offset,
                    )
                    + 1
                )
                if offset >= end or (group.pending.at_offset(offset) and offset not in settled):
                    raise _Diverged(f"the deleted entry {id_text(entry_id)} has become pending")
        previous_offset = offset
        if entry is None or not _is_same_delivery(group, entry, row, source.tolerance_ms):
            change.pending.append(row)
            change.pending[-1].offset = offset


class _RisingSearch:
    """Looks up ids in ascending order. It caches one row of the index, whose last id is `reach`."""

    def __init__(self, store: PartitionStore) -> None:
        self.reach = -1
        self._store = store
        self._base_offset = 0
        self._ids: index.RowIds = ()

    def offset_from(self, entry_id: int) -> tuple[int, bool]:
        """Returns the offset of the first record whose id is not lower, and whether it is equal."""
        store = self._store
        if entry_id > self.reach:
            self._base_offset, row = index.row_from(store, entry_id)
            self._ids = ()
            self.reach = ID_MAX
            if row is not None:
                self._ids = index.row_ids(store, row)
                self._base_offset = row.base_offset
                self.reach = self._ids[len(self._ids) - 1]
        delta = bisect_left(self._ids, entry_id)
        offset = store.machine.live_offset(self._base_offset + delta)
        is_live = delta < len(self._ids) and offset == self._base_offset + delta
        return offset, is_live and self._ids[delta] == entry_id


def _offset_before(group: StreamGroup, entry_id: int) -> int:
    """Returns the offset of the last pending entry with a lower id, or -1."""
    following = next(group.pending.scan(entry_id), None)
    end = _BEYOND_ALL_OFFSETS if following is None else following.offset
    for chunk in reversed(group.pending.chunks(0, end)):
        if bits := chunk.between(0, end):
            return chunk.base + bits.bit_length() - 1  # the offset of the highest bit
    return -1


def _is_same_delivery(
    group: StreamGroup, entry: Pending, row: pb.PendingCopy, tolerance_ms: int
) -> bool:
    at_ms = entry.delivered_at_ms if entry.consumer else -1
    return (
        entry.deliveries == row.deliveries
        and group.consumers.name_of(entry.consumer) == row.consumer
        and abs(at_ms - row.delivered_at_ms) <= tolerance_ms
    )


def _add_consumers(group: StreamGroup, source: pb.SourceGroup, change: pb.GroupCopy) -> bool:
    """Adds the changed and deleted consumers. Returns whether more has changed than the times of
    reads that found nothing."""
    with_pending = group.pending.by_consumer
    has_changed = False
    deleted = _deleted_consumers(group, source.group)
    removable = (consumer.name for consumer in deleted if consumer.number not in with_pending)
    change.removed_consumers.extend(islice(removable, _CONSUMERS_MAX))
    for theirs in source.group.consumers:
        ours = group.consumers.get(theirs.name)
        if ours is None or abs(ours.active_at_ms - theirs.active_at_ms) > source.tolerance_ms:
            has_changed = True
        elif abs(ours.seen_at_ms - theirs.seen_at_ms) <= source.seen_tolerance_ms:
            continue
        if len(change.consumers) < _CONSUMERS_MAX:
            change.consumers.append(theirs)
    return has_changed or bool(change.removed_consumers)


def _deleted_consumers(group: StreamGroup, source: pb.GroupCopy) -> Iterator[Consumer]:
    names = {one.name for one in source.consumers}
    return (one for one in group.consumers if one.name not in names)

"""Finds the entries and the parts of a group in which a copy differs from its Redis source."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice

from node.base.rpc.errors import RequestRefused
from node.base.work.runners import WorkPace
from node.log.redis_streams import index
from node.log.redis_streams.batch import deleted_at_once
from node.partition.redis_groups.chunk import Pending
from node.partition.redis_groups.consumers import Consumer
from node.partition.redis_groups.group import StreamGroup
from node.partition.redis_streams.ids import ID_MAX, id_text, pack_id, unpack_id, unpack_ids
from node.store.replica.fetching import Fetcher
from node.store.replica.store import PartitionStore
from node.v1 import stream_copy_pb2 as pb

_SETTLED_MAX, _CONSUMERS_MAX = 1_000, 500  # in one command
_SEARCH_US, _STEP_US = 200, 20
_Outcome = pb.CopiedStream


class Diverged(Exception):
    """The source has something that cannot follow from what was copied."""


async def id_removals(store: PartitionStore, source: pb.SourceIds) -> list[int]:
    """Returns the bounds of the first ranges of offsets whose entries the source has deleted."""
    machine, kept, pace = store.machine, set(unpack_ids(source.ids)), WorkPace()
    offset = index.offset_after(store, unpack_id(source.first_id) - 1)
    end = index.offset_after(store, unpack_id(source.last_id))
    removed, room = list[int](), deleted_at_once(len(machine.queues))
    fetcher = Fetcher()
    while room and (offset := machine.live_offset(offset)) < end:
        if (row := await fetcher.read(store.find, offset)) is None:
            break
        ids = index.row_ids(store, row)
        for one in index.live_offsets(machine, row, offset, end):
            if room and ids[one - row.base_offset] not in kept:
                room -= 1
                removed[-1:] = [one + 1] if removed[-1:] == [one] else [*removed[-1:], one, one + 1]
        offset = row.next_offset
        await pace.spend(_SEARCH_US + row.record_count)
    if removed and not machine.compacted.has_room_for_aborts:
        raise RequestRefused("QUOTA", "it has too many deleted entries among the others; trim it")
    return removed


async def group_change(
    store: PartitionStore, source: pb.SourceGroup
) -> tuple[pb.GroupCopy | None, pb.CopiedStream.Outcome]:
    """Returns None if the copy has the same page. Raises Diverged."""
    wanted, queue = source.group, store.machine.queues.get(source.group.subscription_id)
    if queue is None or (group := queue.group) is None:
        change = pb.GroupCopy(subscription_id=wanted.subscription_id)
        return change, _Outcome.OUTCOME_PARTIAL
    change = pb.GroupCopy(
        subscription_id=wanted.subscription_id,
        last_id=pack_id(group.last_id or 0),
        entries_read=group.entries_read,
        position=queue.cursor,
    )
    rows, known = {unpack_id(one.id): one for one in wanted.pending}, dict[int, Pending]()
    for entry in group.pending.scan(unpack_id(source.first_id), unpack_id(source.last_id)):
        if entry.id in rows:
            known[entry.id] = entry
        elif len(change.settled_offsets) < _SETTLED_MAX:
            change.settled_offsets.append(entry.offset)
        else:
            return change, _Outcome.OUTCOME_PARTIAL
    await _add_pending(store, group, source, known, change)
    has_changed = bool(change.settled_offsets or change.pending)
    if source.is_last_page:
        position = index.offset_after(store, unpack_id(wanted.last_id))
        read = wanted.entries_read if wanted.HasField("entries_read") else None
        old = change.last_id, group.entries_read, queue.cursor
        has_changed |= old != (wanted.last_id, read, position)
        change.MergeFrom(pb.GroupCopy(last_id=wanted.last_id, entries_read=read))
        change.position = position
        if read is None:
            change.ClearField("entries_read")
        has_changed |= _add_consumers(group, source, change)
        # A deleted consumer goes once the entries that it had are settled or have moved.
        is_left = has_changed and any(_deleted_consumers(group, wanted))
        if is_left or len(change.consumers) == _CONSUMERS_MAX:
            return change, _Outcome.OUTCOME_PARTIAL
    if has_changed:
        return change, _Outcome.OUTCOME_CHANGED
    return change if change.consumers else None, _Outcome.OUTCOME_UNSPECIFIED


async def _add_pending(
    store: PartitionStore,
    group: StreamGroup,
    source: pb.SourceGroup,
    known: dict[int, Pending],
    change: pb.GroupCopy,
) -> None:
    """An entry whose record is gone takes the lowest offset that keeps the list in order.

    That is never above the one that it had, or that was reserved for it. No lower entry can need it
    later, because a deleted entry cannot become pending.
    """
    search, pace, settled = _RisingSearch(store), WorkPace(), set(change.settled_offsets)
    previous, fetcher = _offset_before(group, unpack_id(source.first_id)), Fetcher()
    for row in source.group.pending:
        if (entry := known.get(entry_id := unpack_id(row.id))) is not None:
            offset = entry.offset
        else:
            await pace.spend(_SEARCH_US if entry_id > search.reach else _STEP_US)
            offset, is_stored = await fetcher.read(search.offset_from, entry_id)
            if not is_stored:
                end, live = offset, index.last_live_offset(store.machine, offset)
                offset = max(previous, -1 if live is None else live) + 1
                if offset >= end or (group.pending.at_offset(offset) and offset not in settled):
                    raise Diverged(f"the deleted entry {id_text(entry_id)} has become pending")
        previous = offset
        if entry is None or not _is_same_delivery(group, entry, row, source.tolerance_ms):
            change.pending.append(row)
            change.pending[-1].offset = offset


class _RisingSearch:
    """Looks up rising ids, and reads the index only for one beyond `reach`."""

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
            self._ids, self.reach = (), ID_MAX
            if row is not None:
                self._base_offset, self._ids = row.base_offset, index.row_ids(store, row)
                self.reach = self._ids[len(self._ids) - 1]
        place = bisect_left(self._ids, entry_id)
        offset = store.machine.live_offset(self._base_offset + place)
        is_live = place < len(self._ids) and offset == self._base_offset + place
        return offset, is_live and self._ids[place] == entry_id


def _offset_before(group: StreamGroup, entry_id: int) -> int:
    """Returns the offset of the last pending entry with a lower id, or -1."""
    following = next(group.pending.scan(entry_id), None)
    end = 1 << 62 if following is None else following.offset
    for chunk in reversed(group.pending.chunks(0, end)):
        if bits := chunk.between(0, end):
            return chunk.base + bits.bit_length() - 1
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
    """Returns whether more has changed than the times of reads that found nothing."""
    busy, has_changed = group.pending.by_consumer, False
    deleted = (
        one.name for one in _deleted_consumers(group, source.group) if one.number not in busy
    )
    change.removed_consumers.extend(islice(deleted, _CONSUMERS_MAX))
    for one in source.group.consumers:
        known = group.consumers.get(one.name)
        if known is None or abs(known.active_at_ms - one.active_at_ms) > source.tolerance_ms:
            has_changed = True
        elif abs(known.seen_at_ms - one.seen_at_ms) <= source.seen_tolerance_ms:
            continue
        if len(change.consumers) < _CONSUMERS_MAX:
            change.consumers.append(one)
    return has_changed or bool(change.removed_consumers)


def _deleted_consumers(group: StreamGroup, source: pb.GroupCopy) -> Iterator[Consumer]:
    names = {one.name for one in source.consumers}
    return (one for one in group.consumers if one.name not in names)

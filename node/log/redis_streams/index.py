"""Translates between entry ids and offsets, on a replica at machine version 13 or later.

Ids rise with offsets, so the record index is searched like a sorted array. Removed records are
never compared, because XSETID may have given lower ids to later ones. Functions raise CorruptRow.

A *row* of the index describes one batch. A record is *live* unless it was removed, and
`machine.live_offset(n)` is the first live offset from n on.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence

from cluster.interfaces import EngineReader
from node.base.work.pace import paced
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import offsets_of, range_bits
from node.partition.redis_groups.counters import StreamCounts
from node.partition.redis_streams.aborts import entries_added
from node.partition.redis_streams.ids import RANGE_BYTES, PackedRanges, id_text, unpack_ranges
from node.store.replica.fetching import Fetcher
from node.store.replica.rows import row_columns
from node.store.replica.store import PartitionStore
from node.store.storage.record_index import RecordRow
from node.store.tiering.errors import NotCached
from node.v1.command_pb2 import Columns

RowIds = Sequence[int] | PackedRanges

_GALLOP = 32  # Most searches are for recent entries, so they step back from the end by this factor.
_NEAR_GALLOP = 4  # the factor by which steps grow in a search forward from a known offset


def row_ids(store: PartitionStore, row: RecordRow, reader: EngineReader | None = None) -> RowIds:
    """Returns an id for each offset of the row, even if its record is removed."""
    columns = row_columns(row)
    packed = Columns.FromString(columns).entry_ids if columns else b""
    if packed:
        return unpack_ranges(packed) if len(packed) == RANGE_BYTES else PackedRanges(packed)
    time_ms = store.index.stored_time_ms(row, reader)
    first = store.machine.entries.implied_id(row.base_offset, time_ms)
    return range(first, first + row.record_count)


def shown_id(store: PartitionStore, row: RecordRow, offset: int) -> str:
    """Returns the id of one of the row's records as text, which is empty below version 13."""
    if not store.machine.entries.is_active:
        return ""
    return id_text(row_ids(store, row)[offset - row.base_offset])


def live_offsets(machine: PartitionMachine, row: RecordRow, first: int, end: int) -> Sequence[int]:
    """Returns the offsets of the row's records with first <= offset < end."""
    first = max(first, row.base_offset, machine.first_offset)
    end = min(end, row.next_offset)
    if first >= end or not machine.compacted:
        return range(first, end)
    bits = machine.stored_bits(first, end - first)
    return range(first, end) if bits == range_bits(0, end - first) else offsets_of(first, bits)


def ids_at(ids: RowIds, base_offset: int, offsets: Sequence[int]) -> Sequence[int]:
    """Returns the ids of some offsets of a row, as a range if both are ranges."""
    if isinstance(ids, range) and isinstance(offsets, range) and offsets.step == 1:
        return ids[offsets.start - base_offset : offsets.stop - base_offset]
    return [ids[offset - base_offset] for offset in offsets]


def id_at(store: PartitionStore, offset: int) -> int | None:
    row = store.find(offset)
    return None if row is None else row_ids(store, row)[offset - row.base_offset]


def last_live_offset(machine: PartitionMachine, end: int) -> int | None:
    """Returns the offset of the last record below `end`."""
    offset = end - 1
    while (offset := machine.compacted.skip_back(offset)) >= machine.first_offset:
        holes = machine.holes.within(offset, offset + 1) if machine.holes else ()
        if not holes:
            return offset
        offset = holes[0].first_offset - 1
    return None


def offset_after(store: PartitionStore, entry_id: int, near: int = 0) -> int:
    """Returns the offset of the first record with a higher id, or else the next offset. If that
    is known not to lie below `near`, the search proceeds from there."""
    machine = store.machine
    found = high = machine.visible_end
    if entry_id >= machine.entries.last_id:
        return found
    low = machine.live_offset(near)
    step = 1
    if entry_id <= 0:  # No entry has so low an id.
        return min(low, high)
    middle = low if near else high - 1
    # The search takes growing steps from `near`, or back from the end, and then bisects.
    # Records below `low` have no higher id, and `found` is the first record from `high` on.
    while low < high:
        live = machine.live_offset(middle)
        row = store.index.find(live) if live < high else None
        first = high if row is None else machine.live_offset(max(low, row.base_offset))
        if row is None or first >= high:  # No record is live from `middle` to `high`.
            high = middle
        else:  # Within a row, the ids of removed records rise too.
            ids = row_ids(store, row)
            index_in_row = bisect_right(ids, entry_id)
            higher = machine.live_offset(max(first, row.base_offset + index_in_row))
            if higher >= min(high, row.next_offset):  # The row has no higher id.
                low = row.next_offset
            elif higher > first or ids[higher - row.base_offset] == entry_id + 1:
                return higher  # The record before it cannot have a higher id.
            else:  # All of the row's ids are higher, and so may be those of earlier rows.
                found = first
                high = min(middle, first)
            step *= _NEAR_GALLOP if near else _GALLOP
        half = (low + high) // 2
        middle = min(half, low + step // _NEAR_GALLOP) if near else max(half, high - step)
        if not near and middle < machine.local_offset < high:
            middle = machine.local_offset  # A search for a local entry must not need the store.
    return found


async def offsets_of_ids(store: PartitionStore, ids: Sequence[int]) -> list[int]:
    """Returns the offset of each id, or -1. Each search continues from the one before."""
    offset_by_id: dict[int, int] = {}
    batch_ids: RowIds = range(0)
    base_offset = 0
    fetcher = Fetcher()
    last_id = -1  # of the last record that the current batch still has
    async for entry_id in paced(sorted(set(ids))):
        if entry_id > last_id:
            found_offset, row = await fetcher.read(
                row_from, store, entry_id, base_offset + len(batch_ids)
            )
            if row is not None:
                batch_ids = row_ids(store, row)
                base_offset = row.base_offset
                last_offset = last_live_offset(store.machine, row.next_offset) or found_offset
                last_id = batch_ids[last_offset - base_offset]
        offset_by_id[entry_id] = _offset_in(store, batch_ids, base_offset, entry_id)
    return [offset_by_id[entry_id] for entry_id in ids]


def row_from(store: PartitionStore, entry_id: int, near: int = 0) -> tuple[int, RecordRow | None]:
    """Returns the offset and the row of the first record whose id is not lower."""
    offset = offset_after(store, entry_id - 1, near)
    return offset, store.find(offset)


def _offset_in(store: PartitionStore, ids: RowIds, base: int, entry_id: int) -> int:
    index_in_row = bisect_left(ids, entry_id)
    offset = base + index_in_row
    is_there = index_in_row < len(ids) and ids[index_in_row] == entry_id
    is_stored = is_there and store.machine.live_offset(offset) == offset
    return offset if is_stored and store.machine.redrives.present(offset, 1) else -1


def visible_last_id(store: PartitionStore) -> int:
    """Returns an id that separates the visible entries from all that will become visible."""
    machine = store.machine
    if machine.stable_offset < machine.visible_end:
        first_hidden_id = id_at(store, machine.stable_offset) or 1  # of an open transaction
        return min(first_hidden_id - 1, machine.entries.decided_id)
    return machine.entries.last_id


def facts(
    store: PartitionStore,
    find: Callable[[int], RecordRow | None] | None = None,
    *,
    needs_first_id: bool = True,
) -> StreamCounts:
    """Returns the stream's length, counters and bounding ids.

    `find` can replace `store.find` by a lookup in a cache. Without `needs_first_id`, an offloaded
    first entry is not fetched, and the lowest possible id stands in for its id.
    """
    machine = store.machine
    table = store.machine.entries
    length = machine.count_records()
    first = machine.live_offset(0)
    try:
        row = (find or store.find)(first) if length else None
        first_id = 0 if row is None else row_ids(store, row)[first - row.base_offset]
    except NotCached:
        if needs_first_id:
            raise
        first_id = 1
    last_id = visible_last_id(store)
    return StreamCounts(length, entries_added(machine), first_id, last_id, table.max_deleted_id)

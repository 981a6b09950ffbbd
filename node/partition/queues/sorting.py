"""Sorts a queue's records into waiting rows, by the attributes that the leader has read from them.

The state machine never parses a record. The leader does, and sends a `Sorting` that groups records
by priority, due time, expiry and tenant.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from node.partition.offset_bits import range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import History, Waiting, with_expiry
from node.partition.queues.update import RecordGroup, Sorting


def sort_new_records(queue: Queue, sorting: Sorting, next_offset: int) -> None:
    """Moves the records at the cursor into waiting rows, and settles the unwanted ones."""
    first = sorting.first
    count = sorting.count
    if first != queue.cursor or first + count > next_offset or not queue.has_room_for_rows:
        return
    grouped = 0
    for group in sorting.groups:
        assert not group.bits & grouped, f"records from {first} on are in two groups"
        grouped |= group.bits
    assert grouped == range_bits(0, count), f"records from {first} on are in no group"
    is_for_group = queue.context.machine_version >= features.CLASSIFIED_GROUPS
    live = queue.advance(count, is_for_group=is_for_group)
    if is_for_group and queue.group is not None and not _keeps_order(sorting, live):
        queue.group.overtaken(first, first + count)
    for group in sorting.groups:
        if group.is_unwanted:
            queue.settled.add(first, group.bits & live)
            queue.count_filtered((group.bits & live).bit_count())
        elif bits := group.bits & live:
            _add_group(queue, first, bits, group)


def sort_due_records(queue: Queue, sorting: Sorting) -> None:
    """Moves delayed records that have become due into rows with their own attributes."""
    row = queue.waiting.get(sorting.source)
    if row is None:
        return
    assert row.base_offset == sorting.first, f"row {sorting.source} begins elsewhere"
    rest = row.bits
    is_retry = row.history.delivery_count and queue.context.machine_version >= features.POLICIES
    for group in sorting.groups:
        if bits := group.bits & rest:
            rest ^= bits
            if is_retry:
                queue.waiting.add(with_expiry(replace(row, bits=bits), group.expires_at_ms))
            else:
                _add_group(queue, row.base_offset, bits, group)
    row = replace(row, due_at_ms=max(row.due_at_ms, sorting.source_due_at_ms))
    queue.waiting.remove(sorting.source, row, row.bits ^ rest)


def _add_group(queue: Queue, first: int, bits: int, group: RecordGroup) -> None:
    """Adds records that were never leased to the row that the group joins, or to a new one."""
    waiting = queue.waiting
    history = History(
        priority=group.priority, expires_at_ms=group.expires_at_ms, tenant=group.tenant
    )
    row = waiting.get(group.joins)
    due_at_ms = group.due_at_ms
    if group.is_deferred and row is not None and row.due_at_ms:
        due_at_ms = min(due_at_ms, row.due_at_ms)
        row = replace(row, due_at_ms=due_at_ms)
    joined_history = history
    shares_expiries = queue.context.machine_version >= features.SHARED_EXPIRIES
    if shares_expiries and group.expires_at_ms and row is not None and row.history.expires_at_ms:
        earliest_ms = min(group.expires_at_ms, row.history.expires_at_ms)
        row = with_expiry(row, earliest_ms)
        joined_history = replace(history, expires_at_ms=earliest_ms)
    if row is None or (row.history, row.due_at_ms) != (joined_history, due_at_ms):
        waiting.add(Waiting(first, bits, history, group.due_at_ms))
    else:
        joined = replace(row, bits=row.bits | bits << (first - row.base_offset))
        waiting.enlarge(group.joins, joined, bits.bit_count())


def _keeps_order(sorting: Sorting, live: int) -> bool:
    """Returns whether a Redis group will read all `live` records, and in the order of offsets."""
    end = 0
    for group in sorting.groups:
        if not (bits := group.bits & live):
            continue
        if group.is_unwanted or group.due_at_ms or group.priority or bits & range_bits(0, end):
            return False
        end = bits.bit_length()
    return True

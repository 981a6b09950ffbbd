"""Implements what the options ACKED and DELREF of deletions mean for subscriptions.

A subscription references an entry until it has read and acknowledged it. ACKED spares referenced
entries, and DELREF also removes a deleted entry from all pending lists.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from node.partition.accounts.account import Cause
from node.partition.accounts.removals import removing
from node.partition.offset_bits import range_bits
from node.partition.partition import Partition
from node.partition.queues.queue import Queue
from node.partition.redis_streams.ids import SEQUENCE_MAX
from node.v1.entries_pb2 import EntryChange
from node.v1.pending_pb2 import GroupChange

NOT_NEEDED = 1 << 64


def needed_from(change: EntryChange | GroupChange) -> int:
    """Returns the offset from which subscriptions other than the queues need all records."""
    return change.needed_from if change.HasField("needed_from") else NOT_NEEDED


def referenced_bits(queues: Iterable[Queue], base: int, count: int) -> int:
    """Returns which of `count` offsets from `base` on some queue has not read or acknowledged."""
    bits = 0
    for queue in queues:
        bits |= queue.needed(base, range_bits(0, count))
        # An entry that holds its record is among the needed ones.
        if queue.group is not None and queue.group.pending.held < queue.group.pending.count:
            bits |= queue.group.pending.bits(base, count)
    return bits


def is_referenced(
    queues: Iterable[Queue], offset: int | None, entry_id: int, needed_from: int
) -> bool:
    """Returns whether a subscription needs the entry, whose offset is None if it does not exist."""
    if offset is not None and offset >= needed_from:
        return True
    for queue in queues:
        group = queue.group
        if group is not None and group.pending.get(entry_id) is not None:
            return True
        if group is not None and group.last_id is not None and not group.is_shared:
            if entry_id > group.last_id:
                return True
            if offset is None or offset >= queue.cursor:
                continue
        if offset is not None and queue.needed(offset, 1):
            return True
    return False


def drop_references(machine: Partition, ranges: Sequence[tuple[int, int]], cause: Cause) -> None:
    """Removes the entries in sorted (first, end) ranges from all pending lists."""
    for queue in machine.queues:
        if queue.group is not None and queue.group.pending.count:
            with removing(machine, queue, cause):
                queue.has_changed |= queue.group.pending.remove_ranges(ranges) > 0


def drop_id(queues: Iterable[Queue], entry_id: int, wall_time_ms: int) -> None:
    """Removes an entry from all pending lists, even if it no longer exists."""
    ms = [entry_id >> 64]
    seq = [entry_id & SEQUENCE_MAX]
    for queue in queues:
        if queue.group is None:
            continue
        entry = queue.group.pending.get(entry_id)
        if entry is not None:
            queue.group.pending.remove_ids(ms, seq)
            if entry.holds:
                queue.count_removed(Cause.CANCELLATION, entry.offset, 1, wall_time_ms)
            queue.has_changed = True

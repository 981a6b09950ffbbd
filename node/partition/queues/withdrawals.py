"""Removes records from a queue although no consumer has settled them.

A record can be ahead of the cursor, waiting for a retry, leased, or pending in a Redis group. Each
function here takes its records from all of these places, unless the table says otherwise.

    function         cause                           records
    trim             retention                       those below an offset
    purge            PurgeQueue                      the same; a Redis group notes the skip
    purge_ready      AMQP's queue.purge              the same, except those that are leased
    cut_out          retention behind an old record  those of the partition's new holes
    remove_deleted   XDEL and XTRIM                  those of some ranges
    cancel           CancelRecords                   those at some offsets
    remove_departed  a redrive or a move             the same
    skip_unwanted    the filter of a Redis group     those from the cursor to an offset

None of them touches dead letters (dead_letter_steps.py). The caller books the difference in the
queue's account (accounts/removals.py).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from node.partition.cleanup.compacted import skip_gaps
from node.partition.cleanup.holes import Hole
from node.partition.queues.queue import Queue
from node.partition.queues.rows import among, below, range_selector
from node.partition.queues.update import SettlementOutcome


def trim(queue: Queue, first_offset: int) -> None:
    """Settles all records below an offset. Pending dead letters stay in their table."""
    if first_offset <= queue.settled.floor:
        return
    _withdraw(queue, [(0, first_offset)])
    queue.cursor = max(queue.cursor, first_offset)
    queue.settled.raise_to(first_offset)
    queue.cancelled.remove(0, first_offset)
    if queue.context.compacted:
        queue.skip_gap()


def purge(queue: Queue, position: int) -> None:
    """Settles all records below `position`. Unlike a trim, it leaves none of them pending."""
    if queue.group is not None:
        queue.has_changed = True
        queue.group.overtaken(0, position)
    trim(queue, position)


def purge_ready(queue: Queue, position: int) -> None:
    """Settles the records below `position` that are neither leased nor given up."""
    queue.has_changed = True
    queue.withdrawals += 1
    if queue.group is not None:
        for row in queue.waiting.values():
            queue.bypass_group(row, below(row, position))
    for base_offset, bits in queue.waiting.remove_selected(lambda row: below(row, position)):
        queue.settled.add(base_offset, bits)
    if queue.group is not None and position > queue.cursor:
        queue.group.overtaken(queue.cursor, position)
    queue.skip_to(position)


def cut_out(queue: Queue, holes: Sequence[Hole]) -> None:
    """Settles the records of new holes, which are sorted and contain no pending dead letter.

    The partition may have merged them with their neighbours. Most are settled here already.
    """
    ranges = [(hole.first_offset, hole.next_offset) for hole in holes]
    ranges = [
        offset_range for offset_range in ranges if not queue.settled.holds_range(*offset_range)
    ]
    if not ranges:
        return
    _withdraw(queue, ranges)
    for first, end in ranges:
        queue.cancelled.remove(first, end)
        if first <= queue.cursor:
            if queue.cursor < end:
                queue.cursor = end = queue.context.holes.skip(end)
            queue.settled.add_range(first, end)
    if queue.context.compacted:
        queue.skip_gap()


def remove_deleted(queue: Queue, ranges: Sequence[tuple[int, int]]) -> None:
    """Settles the records of sorted (first, end) ranges that were just added to `compacted`."""
    ranges = [
        offset_range for offset_range in ranges if not queue.settled.holds_range(*offset_range)
    ]
    behind = [(first, min(end, queue.cursor)) for first, end in ranges if first < queue.cursor]
    if behind:
        _withdraw(queue, behind)
        for first, end in behind:
            queue.settled.add_range(first, end)
    if queue.cancelled:
        for first, end in ranges:
            queue.cancelled.remove(first, end)
    if ranges:
        queue.has_changed = True
        queue.withdrawals += 1
        queue.skip_gap()


def cancel(queue: Queue, offsets: tuple[int, ...], *, next_offset: int) -> bytes:
    """Applies CancelRecords. It scans all rows, which is acceptable for a rare request."""
    queue.has_changed = True
    queue.withdrawals += 1
    taken: dict[int, None] = {}
    for table in (queue.leases, queue.waiting, queue.prepared):
        for base_offset, bits in table.remove_selected(lambda row: among(row, offsets, taken)):
            queue.settled.add(base_offset, bits)
    if (group := queue.group) is not None:
        taken.update((n, None) for n in offsets if group.pending.remove_range(n, n + 1))
    return bytes(
        SettlementOutcome.SETTLED if offset in taken else _cancel(queue, offset, next_offset)
        for offset in offsets
    )


def _cancel(queue: Queue, offset: int, next_offset: int) -> SettlementOutcome:
    """Cancels a record that is neither leased nor waiting."""
    if offset < queue.cursor:
        is_settled = queue.settled.holds_all(offset, 1)
        return SettlementOutcome.ALREADY_SETTLED if is_settled else SettlementOutcome.NOT_FOUND
    is_removed = skip_gaps(offset, queue.context.holes, queue.context.compacted) != offset
    if is_removed or offset in queue.cancelled:
        return SettlementOutcome.ALREADY_SETTLED
    if offset >= next_offset:
        return SettlementOutcome.NOT_FOUND
    queue.cancelled.add(offset)
    return SettlementOutcome.SETTLED


def remove_departed(queue: Queue, offsets: Sequence[int], *, next_offset: int) -> None:
    """Settles records that a redrive has removed from the partition.

    Those for which the queue has no room are left to the next trim.
    """
    if not queue.has_room_for_departures:
        offsets = offsets[: bisect_right(offsets, queue.cursor)]
    cancel(queue, tuple(offsets), next_offset=next_offset)
    queue.skip_cancelled()


def skip_unwanted(queue: Queue, position: int) -> None:
    """Skips the records up to `position`, which are not meant for this queue."""
    if position > queue.cursor:
        backlog = queue.backlog_records(position)
        queue.skip_to(position)
        queue.count_filtered(backlog - queue.backlog_records(queue.cursor))


def count_trimmed(queue: Queue, records: int) -> None:
    """Counts pending records that retention has removed."""
    if records:
        queue.has_changed = True
        queue.dropped.retention += records
        queue.context.counts.retention_dropped_records += records


def _withdraw(queue: Queue, ranges: Sequence[tuple[int, int]]) -> None:
    """Removes sorted (first, end) ranges from all rows but the dead letters. Each row is
    visited once, because there may be 200,000."""
    queue.has_changed = True
    queue.withdrawals += 1
    in_ranges = range_selector(ranges)
    for table in (queue.leases, queue.waiting, queue.prepared):
        if table:  # A trim visits thousands of abandoned queues.
            table.remove_selected(in_ranges)
    if queue.group is not None:
        for first, end in ranges:
            queue.group.pending.let_go(max(first, queue.settled.floor), end)

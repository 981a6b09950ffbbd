"""Counts the entries of a Redis stream, which are the records that XRANGE returns.

A redrive leaves two kinds of stored records that are not entries: the dead letters that have
departed, and their copies in the source topic, which are addressed to one queue. The machine knows
only the latest range of the copies, so the leader finds the others in the record index.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from cluster import features
from node.partition.offset_bits import SettledOffsets
from node.partition.partition import Partition
from node.v1.entries_pb2 import EntryChange


class EntryCounter:
    """Counts records, without those at the `hidden` offsets."""

    def __init__(self, machine: Partition, hidden: SettledOffsets) -> None:
        self.hidden = hidden
        self._machine = machine
        self._ranges = [
            (first, end) for first, end in hidden.ranges() if end > machine.first_offset
        ]

    def count(self, end: int) -> int:
        """Returns the number of entries below `end`."""
        count_records = self._machine.count_records
        count = count_records(0, end)
        for hidden_first, hidden_end in self._ranges:
            count -= count_records(hidden_first, min(hidden_end, end))
        return count

    def offset_keeping(self, count: int, end: int) -> int:
        """Returns the lowest offset from which at most `count` entries lie below `end`. With a
        count of 0, no hidden record lies there either."""
        machine = self._machine
        for hidden_first, hidden_end in reversed(self._ranges) if count else ():
            if hidden_first >= end:
                continue
            newer = machine.count_records(hidden_end, end)
            if newer > count:
                break
            count -= newer
            end = hidden_first
        return _offset_keeping_records(machine, count, end)


def has_hidden_records(machine: Partition) -> bool:
    """Returns whether a redrive has ever taken records from the partition, or returned some."""
    return machine.redrives.is_used or machine.redrives.has_returned


def entry_counter(machine: Partition, addressed: Iterable[range]) -> EntryCounter:
    """`addressed` has the offsets of the copies that precede the latest range."""
    hidden = machine.redrives.departed.copy()
    for span in (*addressed, machine.redrives.last_returned):
        if span:
            hidden.add_range(span.start, span.stop)
    return EntryCounter(machine, hidden)


def counter_of_change(machine: Partition, change: EntryChange) -> EntryCounter:
    """Returns the counter with which a logged command trims."""
    if not has_hidden_records(machine) or machine.machine_version < features.COUNTED_ENTRIES:
        return EntryCounter(machine, SettledOffsets())
    bounds = change.addressed_bounds
    return entry_counter(machine, map(range, bounds[::2], bounds[1::2]))


def _offset_keeping_records(machine: Partition, count: int, end: int) -> int:
    first = machine.first_offset
    if not (machine.holes or machine.compacted):
        return max(first, end - count)
    offsets = range(first, max(first, end - count))

    def keeps_few_enough(offset: int) -> bool:
        return machine.count_records(offset, end) <= count

    return first + bisect_left(offsets, True, key=keeps_few_enough)

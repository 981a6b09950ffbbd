"""Builds a Sorting, the command from which the state machine creates waiting rows.

A Sorting covers a range of offsets, and divides its records into groups, each of which becomes a
row or joins one. In all `bits` of this module, bit 0 stands for the first offset of that range. For
the offsets 100 to 103, of which a filter rejects 101 and only 103 has a priority, the groups are:

    unwanted              0b0010
    RowKey()              0b0101
    RowKey(priority=5)    0b1000
"""

from __future__ import annotations

from collections.abc import Container
from typing import NamedTuple

from node.delivery.queue.scheduling.open_rows import OpenRows
from node.partition.offset_bits import range_bits
from node.partition.queues.update import RecordGroup, Sorting


class RowKey(NamedTuple):
    """Holds the attributes that the records of a waiting row share."""

    priority: int = 0
    expires_at_ms: int | None = 0  # 0 if they never expire, and None if their times may differ
    tenant: int = 0
    is_deferred: bool = False


PLAIN = RowKey()
DEFERRED = RowKey(is_deferred=True)  # Records get their real key when they are due.


class SortingBuilder:
    """Collects the records of the `count` offsets from `first` on, by the key of their row."""

    def __init__(self, first: int, count: int = 0) -> None:
        self.first = first
        self.count = count
        self._unwanted = 0
        self._bits: dict[RowKey, int] = {}
        self._earliest_expiries_ms: dict[RowKey, int] = {}
        self._earliest_due_ms = 0  # of the deferred records

    def extend(self, count: int, wanted: int) -> int:
        """Covers the next `count` offsets, of which the first is bit 0 of `wanted`. Returns the
        wanted ones as bits of this builder, which the caller must `add` or `defer`."""
        shift = self.count
        self._unwanted |= (range_bits(0, count) ^ wanted) << shift
        self.count += count
        return wanted << shift

    def add(self, key: RowKey, bits: int, expires_at_ms: int = 0) -> None:
        """Adds records, of which the first to expire does so at this time, or never if it is 0."""
        self._bits[key] = self._bits.get(key, 0) | bits
        if expires_at_ms:
            earliest_ms = self._earliest_expiries_ms.get(key, expires_at_ms)
            self._earliest_expiries_ms[key] = min(earliest_ms, expires_at_ms)

    def defer(self, bits: int, due_at_ms: int) -> None:
        """Adds records, of which the first becomes due at this time."""
        self._earliest_due_ms = min(self._earliest_due_ms or due_at_ms, due_at_ms)
        self.add(DEFERRED, bits)

    def build(self, open_rows: OpenRows, closed: Container[int] = ()) -> Sorting:
        """Returns the command. Records join an existing row if they can, unless it is `closed`."""
        groups = [RecordGroup(self._unwanted, is_unwanted=True)] if self._unwanted else []
        for key, bits in self._bits.items():
            group = RecordGroup(bits, key.priority)
            group.expires_at_ms = self._earliest_expiries_ms.get(key, 0)
            group.tenant = key.tenant
            if key.is_deferred:
                group.due_at_ms = self._earliest_due_ms
                group.is_deferred = True
            row_id = open_rows.find(key, self.first, self.count)
            group.joins = 0 if row_id in closed else row_id
            groups.append(group)
        return Sorting(self.first, self.count, tuple(groups))

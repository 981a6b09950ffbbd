"""Holds the records that wait only for a consumer, in delivery order.

A waiting row holds records that share their priority, due time and tenant. Bit n of its `bits`
stands for the offset `base_offset + n`. The order has two levels: the tenant that has received the
least, and then that tenant's rows by priority and by *rank*, which follows the offsets.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from heapq import heapify, heappop, heappush, heapreplace, merge
from typing import Protocol
from zlib import crc32

from node.partition.offset_bits import first_bit
from node.partition.queues.rows import Waiting, below
from quorumq.v1.records_pb2 import Record

TENANT_RECORDS = 100  # the largest lease while other tenants wait
_TENANTS_PER_BATCH_MAX = 256
_STALE_TENANTS_MAX = 1_000

OVERTAKES_MAX = 7
_INTERLEAVED_RECORDS = 2  # as in RabbitMQ's quorum queues
_STALE_ROWS_MAX = 64

# Asks the scheduler to evaluate the waiting row with this id again.
Invalidate = Callable[[int], None]


class EligibilityPolicy(Protocol):
    """Decides which records of a waiting row may be leased. All policies must agree.

    A policy derives its state from the queue's rows, so a new leader can rebuild it. It invalidates
    a row when its answer changes although the row did not.
    """

    def track(self, row_id: int, row: Waiting | None) -> None:
        """Notes that a row is new or may have changed. None means that it is gone."""

    def eligible(self, row_id: int, row: Waiting, /) -> int:
        """Returns a mask for the row's bits."""


class ReadyRows:
    """Composes the ordering policies: fairness chooses a tenant, and priority one of its rows.

    `records_by_priority` is exact and has no zero counts. If the order `is_strict`, no record
    overtakes one with a higher priority, or an older one with the same priority. Without
    `has_tenants`, all rows count as those of one tenant. A strict order that `interleaves` serves
    the oldest record after every two with the highest priority.

    A row in `requeued_at` comes after all records below that offset. To fit it between two records,
    a row's rank is twice its first ready offset.
    """

    def __init__(self, *, is_strict: bool = False, has_tenants: bool = True) -> None:
        self.is_strict = is_strict
        self.interleaves = False
        self._tenant_mask = -1 if has_tenants else 0  # -1 keeps a tenant's hash, and 0 erases it.
        self.records_by_priority: dict[int, int] = {}
        self.requeued_at: dict[int, int] = {}
        self._rows: dict[int, tuple[Waiting, int]] = {}  # each with its ready bits
        self._fairness = TenantFairnessPolicy()
        self._tenants: dict[int, PriorityPolicy] = {}

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def records(self) -> int:
        return sum(self.records_by_priority.values())

    def bits_by_row(self) -> Iterator[tuple[int, int]]:
        """Yields the id and the ready bits of each row, by priority and then by rank."""
        ordered = merge(*(policy.in_strict_order() for policy in self._tenants.values()))
        return ((row_id, self._rows[row_id][1]) for _, _, row_id in ordered)

    def bits_of(self, row_id: int) -> int:
        return self._rows[row_id][1] if row_id in self._rows else 0

    def put(self, row_id: int, row: Waiting, bits: int) -> None:
        """Sets which records of the row are ready."""
        if not bits:
            self.remove(row_id)
            return
        priority = row.history.priority
        tenant = row.history.tenant & self._tenant_mask
        _, before = self._rows.get(row_id, (row, 0))
        self._rows[row_id] = row, bits
        self._count(priority, bits.bit_count() - before.bit_count())
        if tenant not in self._tenants:
            self._tenants[tenant] = PriorityPolicy()
            self._fairness.activate(tenant)
        requeued_at = self.requeued_at.get(row_id)
        if requeued_at is None:
            rank = 2 * (row.base_offset + first_bit(bits))
        else:
            rank = 2 * requeued_at - 1  # just before the record at that offset
        self._tenants[tenant].put(row_id, priority, rank)

    def remove(self, row_id: int) -> None:
        if row_id not in self._rows:
            return
        row, bits = self._rows.pop(row_id)
        priority = row.history.priority
        tenant = row.history.tenant & self._tenant_mask
        self._count(priority, -bits.bit_count())
        self._tenants[tenant].remove(row_id, priority)
        if not self._tenants[tenant]:
            del self._tenants[tenant]
            self._fairness.deactivate(tenant)

    def withhold(self, row_id: int, bits: int) -> None:
        """Makes these records of the row not ready, until its next `put`."""
        if row_id in self._rows:
            row, ready = self._rows[row_id]
            self.put(row_id, row, ready & ~bits)

    def next(self) -> tuple[int, int, int]:
        """Returns the next row, its ready bits and the most records that its lease may have."""
        priorities = self._tenants[self._fairness.next()]
        if self.interleaves and len(self.records_by_priority) > 1:
            row_id = priorities.next_interleaved()
            return row_id, self._rows[row_id][1], 1
        if self.is_strict:
            row_id, following_rank = priorities.next_strictly()
            row, bits = self._rows[row_id]
            if following_rank is not None:  # The lease ends where the following row begins.
                following_offset = (following_rank + 1) // 2
                bits &= below(row, following_offset)
            records_max = TENANT_RECORDS if len(self._tenants) > 1 else bits.bit_count()
            return row_id, bits, records_max
        row_id, records_max = priorities.next()
        if len(self._tenants) > 1:
            records_max = min(records_max, TENANT_RECORDS)
        return row_id, self._rows[row_id][1], records_max

    def take(self, row_id: int, bits: int) -> None:
        """Records a lease from the row that `next` returned."""
        row, ready = self._rows[row_id]
        self._fairness.charge(bits.bit_count())
        self._tenants[row.history.tenant & self._tenant_mask].charge(bits.bit_count())
        self.put(row_id, row, ready ^ bits)

    def _count(self, priority: int, change: int) -> None:
        count = self.records_by_priority.pop(priority, 0) + change
        if count:
            self.records_by_priority[priority] = count


def tenants_of(records: Iterable[Record], header_name: str) -> list[int]:
    """Returns a hash of each record's tenant, or 0 without the header.

    Each tenant needs a row, so tenants share a hash, and their turns, if there are very many.
    """
    values = (
        next((header.value for header in record.headers if header.name == header_name), None)
        for record in records
    )
    tenants = [0 if value is None else crc32(value) or 1 for value in values]
    if len(set(tenants)) > _TENANTS_PER_BATCH_MAX:
        return [tenant % _TENANTS_PER_BATCH_MAX for tenant in tenants]
    return tenants


class TenantFairnessPolicy:
    """Chooses the active tenant that has received the fewest records (start-time fair queuing).

    A tenant earns no credit while it is inactive.
    """

    def __init__(self) -> None:
        self._active: set[int] = set()
        # A heap of records served and tenant. Inactive tenants stay until they reach the top, so
        # that leaving and returning does not cancel a debt.
        self._heap: list[tuple[int, int]] = []
        self._in_heap: set[int] = set()
        self._virtual_time = 0  # the count at which a new tenant starts: that of the last served

    def activate(self, tenant: int) -> None:
        self._active.add(tenant)
        if tenant in self._in_heap:
            return
        if len(self._heap) > 2 * len(self._active) + _STALE_TENANTS_MAX:
            self._heap = [(served, other) for served, other in self._heap if other in self._active]
            heapify(self._heap)
            self._in_heap &= self._active
        self._in_heap.add(tenant)
        heappush(self._heap, (self._virtual_time, tenant))

    def deactivate(self, tenant: int) -> None:
        self._active.remove(tenant)

    def next(self) -> int:
        while True:
            _, tenant = self._heap[0]
            if tenant in self._active:
                return tenant
            heappop(self._heap)
            self._in_heap.remove(tenant)

    def charge(self, records: int) -> None:
        """Records a lease for the tenant that `next` returned."""
        self._virtual_time, tenant = self._heap[0]
        heapreplace(self._heap, (self._virtual_time + records, tenant))


class PriorityPolicy:
    """Chooses the next among the ready rows of one tenant.

    After OVERTAKES_MAX leases have overtaken the oldest record, the next lease serves the oldest
    row. It is no larger than their average, so old records get at most an eighth of the deliveries.
    """

    __slots__ = ("_heaps", "_is_overtaking", "_overtakes", "_overtaking_records", "_ranks")

    def __init__(self) -> None:
        # By priority: the rank of each row, and a heap that may have stale entries.
        self._ranks: dict[int, dict[int, int]] = {}
        self._heaps: dict[int, list[tuple[int, int]]] = {}
        self._is_overtaking = False  # whether `charge` counts the chosen row as an overtake
        # The leases in a row that have overtaken the oldest record, and their records.
        self._overtakes = 0
        self._overtaking_records = 0

    def __bool__(self) -> bool:
        return bool(self._ranks)

    def put(self, row_id: int, priority: int, rank: int) -> None:
        ranks = self._ranks.setdefault(priority, {})
        if ranks.get(row_id) != rank:
            ranks[row_id] = rank
            heap = self._heaps.setdefault(priority, [])
            heappush(heap, (rank, row_id))
            if len(heap) > 2 * len(ranks) + _STALE_ROWS_MAX:
                heap[:] = sorted((first, row) for row, first in ranks.items())

    def remove(self, row_id: int, priority: int) -> None:
        del self._ranks[priority][row_id]
        if not self._ranks[priority]:
            del self._ranks[priority], self._heaps[priority]

    def next(self) -> tuple[int, int]:
        """Returns the next row and the most records that its lease may have."""
        _, urgent = self._first(max(self._heaps))
        _, oldest = min(map(self._first, self._heaps))
        self._is_overtaking = urgent != oldest and self._overtakes < OVERTAKES_MAX
        if self._is_overtaking or urgent == oldest:
            return urgent, sys.maxsize
        return oldest, self._overtaking_records // OVERTAKES_MAX

    def next_interleaved(self) -> int:
        """Returns the row of the next single record."""
        _, urgent = self._first(max(self._heaps))
        chosen = urgent
        if self._overtaking_records >= _INTERLEAVED_RECORDS:
            _, chosen = min(map(self._first, self._heaps))
        self._is_overtaking = chosen == urgent
        return chosen

    def next_strictly(self) -> tuple[int, int | None]:
        """Returns the most urgent row, and the rank of the next one with its priority."""
        priority = max(self._heaps)
        first = self._first(priority)
        _, row_id = first
        if len(self._ranks[priority]) == 1:
            return row_id, None
        heap = self._heaps[priority]
        while self._first(priority) == first:
            heappop(heap)
        following, _ = heap[0]
        heappush(heap, first)
        return row_id, following

    def in_strict_order(self) -> Iterator[tuple[int, int, int]]:
        """Yields the negated priority, the rank and the id of each row. It walks the heaps lazily,
        without sorting them."""
        for priority in sorted(self._heaps, reverse=True):
            heap = self._heaps[priority]
            ranks = self._ranks[priority]
            last = None
            frontier = [(self._first(priority), 0)]  # entries of the heap, with their positions
            while frontier:
                entry, at = heappop(frontier)
                for child in range(2 * at + 1, min(2 * at + 3, len(heap))):
                    heappush(frontier, (heap[child], child))
                rank, row_id = entry
                if entry != last and ranks.get(row_id) == rank:
                    yield -priority, rank, row_id
                last = entry

    def charge(self, records: int) -> None:
        """Records a lease from the row that `next` returned."""
        if self._is_overtaking:
            self._overtakes += 1
            self._overtaking_records += records
        else:
            self._overtakes = 0
            self._overtaking_records = 0

    def _first(self, priority: int) -> tuple[int, int]:
        """Returns the rank and id of the priority's first row, and discards stale entries."""
        heap = self._heaps[priority]
        ranks = self._ranks[priority]
        while True:
            rank, row_id = heap[0]
            if ranks.get(row_id) == rank:
                return heap[0]
            heappop(heap)

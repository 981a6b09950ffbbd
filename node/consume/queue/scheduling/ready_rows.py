"""Waiting rows of a queue that may be leased now, and which one is next.

Tenants take turns of up to TENANT_RECORDS. That one is next which has been given the fewest; who
comes back gets nothing for the time that it was away. Of a tenant's rows those of a higher priority
come first, then by offset. Each eighth is its oldest one whatever its priority, so that none waits
for ever. Without tenants all rows are of one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush, heapreplace

from node.partition.offset_bits import runs
from node.partition.queue import Queue

TENANT_RECORDS = 100
_OLDEST_EVERY = 8
_STALE_MAX = 1_000  # entries of heaps whose rows are gone, besides a share of the others


@dataclass(slots=True)
class _Tenant:
    """A row is in both heaps, and may be in one when it is leased."""

    by_priority: list[tuple[int, int, int]] = field(default_factory=list)  # priority, offset, row
    by_age: list[tuple[int, int]] = field(default_factory=list)  # first offset, row
    # By row: which of its entries in `by_age` counts. New records join old rows, so a row gets
    # younger as its records are leased.
    first_offsets: dict[int, int] = field(default_factory=dict)
    picked: int = 0  # rows with records: those that are gone must not use up the oldest one's turn

    def pop(self) -> int:
        """The row that is next, 0 = that entry was out of date. `by_priority` must have one."""
        if (self.picked + 1) % _OLDEST_EVERY or not self.by_age:
            return heappop(self.by_priority)[-1]
        offset, row_id = heappop(self.by_age)
        if self.first_offsets.get(row_id) != offset:
            return 0
        del self.first_offsets[row_id]
        return row_id


class ReadyRows:
    """Of one queue, for its leader."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._tenants: dict[int, _Tenant] = {}  # that have rows
        self._turns: list[tuple[int, int]] = []  # heap: records given, tenant; once each
        self._given: dict[int, int] = {}  # of those that had rows: records given
        self._least = 0  # records given to whoever was next last
        self._entries = 0

    def __bool__(self) -> bool:
        """False: there are none. Some may be leased already."""
        return bool(self._turns)

    @property
    def has_others(self) -> bool:
        """More than one tenant has rows."""
        return len(self._turns) > 1

    @property
    def has_any(self) -> bool:
        waiting = self._queue.waiting
        rows = (row for tenant in self._tenants.values() for *_, row in tenant.by_priority)
        return any(row_id in waiting for row_id in rows)

    def add(self, row_ids: Iterable[int]) -> None:
        for row_id in row_ids:
            if row := self._queue.waiting.get(row_id):
                tenant = self._tenants.get(row.history.tenant) or self._begin(row.history.tenant)
                heappush(tenant.by_priority, (-row.history.priority, row.base_offset, row_id))
                first, _ = next(runs(row.base_offset, row.bits))
                tenant.first_offsets[row_id] = first
                heappush(tenant.by_age, (first, row_id))
                self._entries += 2
        if self._entries > 4 * len(self._queue.waiting) + _STALE_MAX:
            self._forget_stale()

    def next(self, left: Callable[[int], int]) -> int:
        """A row that has records left; 0 = none."""
        while self._turns:
            given, number = self._turns[0]
            tenant = self._tenants[number]
            while tenant.by_priority:
                self._entries -= 1
                if (row_id := tenant.pop()) and left(row_id):
                    tenant.picked += 1
                    self._least = given
                    return row_id
            heappop(self._turns)
            del self._tenants[number]
            self._entries -= len(tenant.by_age)
            self._given[number] = given
        return 0

    def top(self, left: Callable[[int], int]) -> tuple[int, int]:
        """Returns the next tenant's highest priority and a lower bound of its records."""
        while self._turns:
            given, number = self._turns[0]
            tenant = self._tenants[number]
            heap = tenant.by_priority
            while heap and not left(heap[0][-1]):
                heappop(heap)
                self._entries -= 1
            if heap:
                rows = {row_id for rank, _, row_id in heap[:32] if rank == heap[0][0]}
                return -heap[0][0], sum(left(row_id).bit_count() for row_id in rows)
            heappop(self._turns)
            del self._tenants[number]
            self._entries -= len(tenant.by_age)
            self._given[number] = given
        return 0, 0

    def gave(self, records: int) -> None:
        """Of the row that was next last."""
        given, number = self._turns[0]
        heapreplace(self._turns, (given + records, number))

    def _begin(self, number: int) -> _Tenant:
        tenant = self._tenants[number] = _Tenant()
        heappush(self._turns, (max(self._given.pop(number, 0), self._least), number))
        if len(self._given) > len(self._tenants) + _STALE_MAX:
            self._given = {n: given for n, given in self._given.items() if given > self._least}
        return tenant

    def _forget_stale(self) -> None:
        found = dict.fromkeys(
            entry[-1]
            for tenant in self._tenants.values()
            for heap in (tenant.by_priority, tenant.by_age)
            for entry in heap
        )
        for tenant in self._tenants.values():
            tenant.by_priority, tenant.by_age, tenant.first_offsets = [], [], {}
        self._entries = 0
        self.add(found)

"""Holds the records that wait only for a consumer, in delivery order."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge

from node.delivery.queue.scheduling.priority import PriorityPolicy
from node.delivery.queue.scheduling.tenant_fairness import TENANT_RECORDS, TenantFairnessPolicy
from node.partition.offset_bits import first_bit
from node.partition.queues.rows import Waiting, below


class ReadyRows:
    """Composes the ordering policies: fairness chooses a tenant, and priority one of its rows.

    `records_by_priority` is exact and has no zero counts. If the order `is_strict`, no record
    overtakes one with a higher priority, or an older one with the same priority. Without
    `has_tenants`, all rows count as those of one tenant.

    A row in `requeued_at` comes after all records below that offset. To fit it between two records,
    a row's rank is twice its first ready offset.
    """

    def __init__(self, *, is_strict: bool = False, has_tenants: bool = True) -> None:
        self.is_strict = is_strict
        self._tenant_mask = -1 if has_tenants else 0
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
        ordered = merge(*(one.in_strict_order() for one in self._tenants.values()))
        return ((row_id, self._rows[row_id][1]) for _, _, row_id in ordered)

    def bits_of(self, row_id: int) -> int:
        return self._rows[row_id][1] if row_id in self._rows else 0

    def put(self, row_id: int, row: Waiting, bits: int) -> None:
        """Sets which records of the row are ready."""
        if not bits:
            self.remove(row_id)
            return
        priority, tenant = row.history.priority, row.history.tenant & self._tenant_mask
        _, before = self._rows.get(row_id, (row, 0))
        self._rows[row_id] = row, bits
        self._count(priority, bits.bit_count() - before.bit_count())
        if tenant not in self._tenants:
            self._tenants[tenant] = PriorityPolicy()
            self._fairness.activate(tenant)
        end = self.requeued_at.get(row_id)
        rank = 2 * (row.base_offset + first_bit(bits)) if end is None else 2 * end - 1
        self._tenants[tenant].put(row_id, priority, rank)

    def remove(self, row_id: int) -> None:
        if row_id not in self._rows:
            return
        row, bits = self._rows.pop(row_id)
        priority, tenant = row.history.priority, row.history.tenant & self._tenant_mask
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
        if self.is_strict:
            row_id, following = priorities.next_strictly()
            row, bits = self._rows[row_id]
            bits &= bits if following is None else below(row, (following + 1) // 2)
            return row_id, bits, TENANT_RECORDS if len(self._tenants) > 1 else bits.bit_count()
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
        if count := self.records_by_priority.pop(priority, 0) + change:
            self.records_by_priority[priority] = count

"""Shares deliveries equally among the tenants that have ready records."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heapify, heappop, heappush, heapreplace
from zlib import crc32

from quorumq.v1.records_pb2 import Record

TENANT_RECORDS = 100  # the largest lease while other tenants wait
_TENANTS_PER_BATCH_MAX = 256
_STALE_MAX = 1_000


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
        self._virtual_time = 0

    def activate(self, tenant: int) -> None:
        self._active.add(tenant)
        if tenant in self._in_heap:
            return
        if len(self._heap) > 2 * len(self._active) + _STALE_MAX:
            self._heap = [entry for entry in self._heap if entry[1] in self._active]
            heapify(self._heap)
            self._in_heap &= self._active
        self._in_heap.add(tenant)
        heappush(self._heap, (self._virtual_time, tenant))

    def deactivate(self, tenant: int) -> None:
        self._active.remove(tenant)

    def next(self) -> int:
        while self._heap[0][1] not in self._active:
            self._in_heap.remove(heappop(self._heap)[1])
        return self._heap[0][1]

    def charge(self, records: int) -> None:
        """Records a lease for the tenant that `next` returned."""
        self._virtual_time, tenant = self._heap[0]
        heapreplace(self._heap, (self._virtual_time + records, tenant))

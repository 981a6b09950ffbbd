"""Ends the leases of a queue at their deadlines."""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heapify, heappop, heappush

from node.delivery.queue.leader.settle_calls import SettlementBatch
from node.partition.commands import Stamp
from node.partition.queues.rows import Lease
from node.partition.queues.update import QueueUpdate

_RETRY_MS = 1_000
_STALE_MAX = 1_000  # The heap may exceed twice the number of leases by this much.
_OVERDUE_MAX = 20_000  # They take each replica 60 ms, and 200,000 records may expire together.


class LeaseExpiry:
    """Orders the state machine's `leases` by their deadlines, in log time.

    The leader calls `watch` for each new lease. `add_to` puts the overdue leases into a
    QueueUpdate. `update_ended` watches those again that the update has extended or only partly
    expired.
    """

    def __init__(self, leases: Mapping[int, Lease]) -> None:
        self.is_expiring = False  # The latest update ends overdue leases and is not applied yet.
        self._leases = leases
        self._heap: list[tuple[int, int]] = []  # deadline, lease id
        self._rescheduled: tuple[int, ...] = ()  # the leases whose deadlines that update changes

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def next_ms(self) -> int | None:
        return self._heap[0][0] if self._heap else None

    def watch(self, lease_id: int) -> None:
        """Adds a lease. Stale entries stay until their time, or until there are too many."""
        time_ms = self._leases[lease_id].expires_at_ms
        if not time_ms:
            return
        heappush(self._heap, (time_ms, lease_id))
        if len(self._heap) > 2 * len(self._leases) + _STALE_MAX:
            times = ((lease.expires_at_ms, lease_id) for lease_id, lease in self._leases.items())
            self._heap = [(time_ms, lease_id) for time_ms, lease_id in times if time_ms]
            heapify(self._heap)

    def overdue(self, now_ms: int) -> tuple[int, ...]:
        """Returns the overdue leases, and returns them again a little later if they still exist. If
        there are too many for one call, `next_ms` stays in the past."""
        overdue: list[int] = []
        while self._heap and self._heap[0][0] <= now_ms and len(overdue) < _OVERDUE_MAX:
            _, lease_id = heappop(self._heap)
            lease = self._leases.get(lease_id)
            time_ms = 0 if lease is None else lease.expires_at_ms
            if not time_ms:
                continue
            if time_ms > now_ms:
                heappush(self._heap, (time_ms, lease_id))
            else:
                overdue.append(lease_id)
        for lease_id in overdue:  # in case the update fails
            heappush(self._heap, (now_ms + _RETRY_MS, lease_id))
        return tuple(overdue)

    def add_to(self, update: QueueUpdate, now: Stamp, batch: SettlementBatch) -> None:
        update.expired = self.overdue(now.log_time_ms)
        self.is_expiring = bool(update.expired)
        extended_ids = batch.extended[::2]  # The column has pairs of lease id and duration.
        self._rescheduled = (*update.expired, *extended_ids)

    def update_ended(self) -> None:
        self.is_expiring = False
        for lease_id in dict.fromkeys(self._rescheduled):
            if lease_id in self._leases:
                self.watch(lease_id)

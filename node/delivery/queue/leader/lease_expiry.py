"""Ends the leases of a queue at their deadlines."""

from __future__ import annotations

from node.delivery.queue.leader.settle_calls import SettlementBatch
from node.delivery.queue.scheduling.deadlines import Deadlines
from node.partition.commands import Stamp
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Lease
from node.partition.queues.turn import QueueTurn


class LeaseExpiry(Deadlines[Lease]):
    """Orders leases by their deadlines, in log time.

    Every lease with a deadline is watched: a new one by the leader, and one that a turn extends or
    partly expires again when that turn has been applied.
    """

    def __init__(self, queue: Queue) -> None:
        super().__init__(queue.leases, lambda lease: lease.expires_at_ms)
        self.is_expiring = False  # The latest turn ends overdue leases and is not applied yet.
        self._rescheduled: tuple[int, ...] = ()

    def add_to(self, turn: QueueTurn, now: Stamp, batch: SettlementBatch) -> None:
        turn.expired = self.overdue(now.log_time_ms)
        self.is_expiring = bool(turn.expired)
        self._rescheduled = (*turn.expired, *batch.extended[::2])

    def turn_ended(self) -> None:
        self.is_expiring = False
        for lease_id in dict.fromkeys(self._rescheduled):
            if lease_id in self._rows:
                self.watch(lease_id)

"""Chooses the outcome of a settlement whose lease does not hold the records that it names."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from node.partition.queues.queue import Queue
from node.partition.queues.rows import Lease, within
from node.partition.queues.update import SettlementOutcome


def outcome_of_ended(queue: Queue, lease_id: int) -> SettlementOutcome:
    """Returns the outcome of settling a whole lease that does not exist."""
    if lease_id in queue.leases.recently_settled:
        return SettlementOutcome.ALREADY_SETTLED
    return outcome_of_lost(queue, lease_id)


def outcome_of_lost(queue: Queue, lease_id: int) -> SettlementOutcome:
    """Returns the outcome for unsettled records of a lease that does not exist."""
    was_issued = 0 < lease_id < queue.next_id
    return SettlementOutcome.LEASE_LOST if was_issued else SettlementOutcome.NOT_FOUND


def outcome_of_missing(lease: Lease, ranges: Sequence[tuple[int, int]]) -> SettlementOutcome:
    """Returns the outcome for (first, count) ranges that a live lease does not hold."""
    expired = replace(lease, bits=lease.expired)
    has_expired = any(within(expired, first, count) for first, count in ranges)
    return SettlementOutcome.LEASE_LOST if has_expired else SettlementOutcome.NOT_FOUND

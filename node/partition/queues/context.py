"""Holds the state that all queues of one partition share."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from node.partition.accounts.account import HARMLESS_CAUSES, Account, Cause, with_total
from node.partition.cleanup.compacted import CompactedOffsets
from node.partition.cleanup.holes import Holes
from node.partition.queues.rows import QueueCounts
from node.partition.queues.stored_failures import SegmentStore

_TRANSACTION_CHANGES_KEPT = 256


class TransactionChanges:
    """Tells the leader which queues and sessions transactions have changed, since that happens
    outside its updates. It is not replicated state."""

    __slots__ = ("_latest", "count")

    def __init__(self) -> None:
        self.count = 0
        self._latest: deque[tuple[int, str]] | None = None  # An empty deque takes 760 bytes.

    def add(self, queue: int, session_id: str = "") -> None:
        if self._latest is None:
            self._latest = deque(maxlen=_TRANSACTION_CHANGES_KEPT)
        self._latest.append((queue, session_id))
        self.count += 1

    def since(self, count: int) -> list[tuple[int, str]] | None:
        """Returns the changes that followed the first `count`, or None if some are forgotten."""
        latest = self._latest or ()
        if not 0 <= self.count - count <= len(latest):
            return None
        return [latest[at] for at in range(count - self.count, 0)]


@dataclass(slots=True)
class QueueContext:
    """Holds what the queues of one partition share."""

    holes: Holes
    compacted: CompactedOffsets
    machine_version: int  # The machine keeps it equal to its own.
    counts: QueueCounts = field(default_factory=QueueCounts)
    transaction_changes: TransactionChanges = field(default_factory=TransactionChanges)
    # The store takes these for the event log, by subscription and cause. They are not replicated.
    unreported: dict[tuple[str, Cause], int] = field(default_factory=dict, compare=False)
    segments: SegmentStore | None = field(default=None, compare=False)  # set by the store

    def count_removed(
        self,
        subscription_id: str,
        account: Account,
        cause: Cause,
        records: int,
        at_ms: int,
        *,
        is_dead_letter: bool = False,
    ) -> None:
        """Counts records that leave a queue or a stream of the partition unacknowledged."""
        account.totals = with_total(account.totals, cause, is_dead_letter, records, at_ms)
        if records > 0 and not is_dead_letter:
            key = subscription_id, cause
            self.unreported[key] = self.unreported.get(key, 0) + records
        if is_dead_letter:
            self.counts.dead_lettered_records += records
        elif cause not in HARMLESS_CAUSES:
            self.counts.removed_records += records

"""Counts what becomes of the messages of a transient queue."""

from __future__ import annotations

from node.messaging.queues.transient.host import InMemoryQueueHost
from node.messaging.queues.transient.settings import QueueSettings
from node.partition.accounts.account import Cause, Totals, with_total


class QueueLedger:
    """The terms of the queue's `Balance` that do not follow from its waiting messages."""

    def __init__(self, settings: QueueSettings, host: InMemoryQueueHost) -> None:
        self.since_ms = host.wall_ms()
        self.received = 0
        self.filtered = 0  # not received, because the queue's selector does not match
        self.unsettled = 0
        self.acknowledged = 0
        self.removed: Totals | None = None
        self._settings = settings
        self._host = host

    def count_removed(self, cause: Cause, count: int, *, is_dead_letter: bool = False) -> None:
        """Counts messages that leave without an acknowledgement, also in metrics and events."""
        if not count:
            return
        host = self._host
        self.removed = with_total(self.removed, cause, is_dead_letter, count, host.wall_ms())
        if is_dead_letter:
            host.counters.dead_lettered_records += count
        else:
            host.counters.removed_records += count
            host.report_drop(self._settings, cause, count)

    def count_unreadable(self, count: int) -> None:
        """Counts spilled messages that are lost because their page cannot be read."""
        self._host.counters.transient_unreadable_messages += count
        self.count_removed(Cause.DAMAGE, count)

"""Decides when a queue with `auto_delete` or `idle_expiry_ms` is no longer wanted."""

from __future__ import annotations

from node.consume.queue.leader.census import ConsumerCensus
from node.metadata.subscription_settings import QueueRules


class QueueLifetime:
    """Measures idleness in the time that this leader has run, so a new leader starts at zero.

    Once the queue `is_abandoned`, the leader admits no consumer until the queue is deleted.
    """

    def __init__(self, census: ConsumerCensus) -> None:
        self.is_abandoned = False
        self._census = census
        self._pull_count = 0
        self._idle_ms: int | None = None  # None until the first tick after a use

    def renew(self) -> None:
        self._idle_ms = None

    def review(self, rules: QueueRules, elapsed_ms: int, pull_count: int) -> None:
        if not rules.auto_delete and rules.idle_expiry_ms is None:
            return
        if pull_count != self._pull_count:
            self._pull_count = pull_count
            self.renew()
        if self._census.has_consumers:
            self.renew()
            return
        if elapsed_ms:
            self._idle_ms = 0 if self._idle_ms is None else self._idle_ms + elapsed_ms
        self.is_abandoned |= rules.auto_delete and self._census.had_consumer
        self.is_abandoned |= 0 < (rules.idle_expiry_ms or 0) <= (self._idle_ms or 0)

"""Decides when a queue with `auto_delete` or `idle_expiry_ms` is no longer wanted."""

from __future__ import annotations

from collections.abc import Callable

from node.consume.queue.leader.census import ConsumerCensus
from node.metadata.topics.subscription_settings import QueueRules
from node.replica.store import PartitionStore

# TTLs are rounded up, so a message could otherwise outlast a slightly longer idle expiry.
_DEAD_LETTER_GRACE_MS = 500
# A client has this long between its declaration and the arrival of its consumer.
_CLAIM_MS = 3_000


class QueueLifetime:
    """Measures idleness in the time that this leader has run, so a new leader starts at zero.

    An unused queue stays usable while `has_dead_letters` holds for the offset at which it ended
    when it became unused. Later messages do not count, or a busy exchange would keep it for ever.
    Once the queue `is_abandoned`, the leader admits no consumer until the queue is deleted.
    """

    def __init__(
        self, census: ConsumerCensus, store: PartitionStore, has_dead_letters: Callable[[int], bool]
    ) -> None:
        self.is_abandoned = False
        self._census = census
        self._store = store
        self._has_dead_letters = has_dead_letters
        self._pull_count = 0
        self._idle_ms: int | None = None  # None until the first tick after a use
        self._unused_at: int | None = None  # an offset
        self._claimed_ms = self._arrivals_at_claim = 0

    @property
    def is_unused(self) -> bool:
        return self._unused_at is not None

    def renew(self) -> None:
        self._idle_ms = None

    def claim(self) -> None:
        """Defers `auto_delete` for a client that has declared the queue and is about to consume.

        The present consumers may be those of its previous connection, whose loss is not known yet.
        """
        if self._census.has_consumers or self.is_unused:
            self._claimed_ms, self._arrivals_at_claim = _CLAIM_MS, self._census.arrivals

    def release(self) -> None:
        """Ends a claim if the last consumer has left in good order."""
        if not self._census.has_consumers:
            self._claimed_ms = 0

    def review(
        self, rules: QueueRules, elapsed_ms: int, pull_count: int, *, is_in_use: bool
    ) -> None:
        """`is_in_use` means that a pull is waiting or a record is leased."""
        if is_in_use:
            self.renew()
        if not self._is_due(rules, elapsed_ms, pull_count):
            self._unused_at = None
            return
        if self._unused_at is None:
            self._unused_at = self._store.machine.next_offset
        self.is_abandoned |= not self._has_dead_letters(self._unused_at)

    def _is_due(self, rules: QueueRules, elapsed_ms: int, pull_count: int) -> bool:
        if not rules.auto_delete and rules.idle_expiry_ms is None:
            return False
        is_fulfilled = self._census.arrivals != self._arrivals_at_claim
        self._claimed_ms = 0 if is_fulfilled else max(0, self._claimed_ms - elapsed_ms)
        if pull_count != self._pull_count:
            self._pull_count = pull_count
            self.renew()
        if self._census.has_consumers:
            self.renew()
            return False
        if elapsed_ms:
            self._idle_ms = 0 if self._idle_ms is None else self._idle_ms + elapsed_ms
        if rules.auto_delete and self._census.had_consumer and not self._claimed_ms:
            return True
        grace_ms = 0 if rules.dead_letter_exchange is None else _DEAD_LETTER_GRACE_MS
        return 0 < (rules.idle_expiry_ms or 0) <= (self._idle_ms or 0) - grace_ms

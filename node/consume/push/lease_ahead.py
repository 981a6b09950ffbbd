"""Decides how many records a node leases beyond what its consumers have room for."""

from __future__ import annotations

from node.metadata.topics.subscription_settings import QueueSettings

TICK_S = 0.05
AHEAD_RECORDS_MAX = 1_024
# Below this rate a Raft round per message costs little.
_ACKS_PER_TICK_MIN = 4


class LeaseAhead:
    """Covers at most what the consumers acknowledge within one tick.

    Without it, a consumer with a prefetch of 1 would wait a Raft round for each message. `records`
    is a power of two, because each change of a window costs messages to the leaders.
    """

    def __init__(self) -> None:
        self.records = 0
        self.acks = 0  # in this tick
        self._acks_before = 0

    def tick(self, records_max: int) -> None:
        # A single burst, such as the acknowledgement of a batch, does not count as a rate.
        rate = min(self.acks, 2 * self._acks_before, records_max, AHEAD_RECORDS_MAX)
        self.records = 1 << rate.bit_length() - 1 if rate >= _ACKS_PER_TICK_MIN else 0
        self._acks_before, self.acks = self.acks, 0

    def stop(self) -> None:
        """Leases nothing ahead until the rate has been measured again."""
        self.records = self.acks = self._acks_before = 0


def may_lease_ahead(settings: QueueSettings) -> bool:
    """Returns False if a setting depends on which records are leased, or when."""
    if settings.failed_attempts_max or settings.single_active_consumer:
        return False
    if settings.ordered_by_key or settings.tenant_header:
        return False
    rules = settings.rules
    return rules is None or not (
        rules.priority_max or rules.has_length_limit or rules.message_ttl_ms is not None
    )

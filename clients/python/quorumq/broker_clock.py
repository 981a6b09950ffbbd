"""Estimates the broker's time, so that expiry does not depend on the client's wall clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

# A leader has just judged a new delivery to be live. If its clock is behind that of the serving
# node, releasing the record at once would only bring it back in a busy loop.
_FRESH_S = 0.1


class BrokerClock:
    """Advances the last reported time by the monotonic clock. Network delay makes it lag."""

    def __init__(self) -> None:
        self._monotonic = asyncio.get_running_loop().time
        self._offset_ms = -inf

    def synchronize(self, sent_at_ms: int) -> None:
        """Adopts the time of a message. The heartbeats of MemoryBroker have none, which is 0."""
        if sent_at_ms:
            self._offset_ms = sent_at_ms - 1000 * self._monotonic()

    def expiry_check(self, append_time_ms: int) -> Callable[[int], bool]:
        """Returns a thread-safe test for the expiry times in a delivery that has just arrived."""
        arrived_at = self._monotonic()
        offset_ms_min = max(self._offset_ms, append_time_ms - 1000 * arrived_at)

        def has_passed(expires_at_ms: int) -> bool:
            now = self._monotonic()
            now_ms = 1000 * now + max(self._offset_ms, offset_ms_min)
            return now - arrived_at >= _FRESH_S and 0 < expires_at_ms <= now_ms

        return has_passed

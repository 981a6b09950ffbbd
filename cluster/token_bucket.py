"""Provides the token bucket behind transfers, byte quotas, failed logins and the audit log."""

from __future__ import annotations

import asyncio


class TokenBucket:
    """Refills at `rate` units per second up to `burst`, on the event loop's clock.

    The level may become negative, so that one request larger than the burst can pass. Later ones
    then wait until that debt is repaid.
    """

    __slots__ = ("_level", "_updated_at", "burst", "rate")

    def __init__(self, rate: float, burst: float) -> None:
        self.rate = rate
        self.burst = burst
        self._level = burst
        self._updated_at = asyncio.get_running_loop().time()

    @property
    def level(self) -> float:
        now = asyncio.get_running_loop().time()
        self._level = min(self.burst, self._level + (now - self._updated_at) * self.rate)
        self._updated_at = now
        return self._level

    @property
    def is_full(self) -> bool:
        return self.level >= self.burst

    def wait_s(self, amount: float = 0.0) -> float:
        """Returns the time until the bucket holds `amount`."""
        return max(0.0, (amount - self.level) / self.rate)

    def take(self, amount: float) -> None:
        self._level = self.level - amount

"""Spaces the deliveries of a queue evenly. Each delivery takes a token from a bucket.

The limit must hold within 10% over any 10 s, so the bucket is small: it has room for one token and
those of a quarter of a second. That makes up for a late update, but idleness saves up no burst.

The bucket is not replicated, so its next owner does not know when the last token was taken. It
begins with half a token, which is wrong by at most half a delivery in either direction.
"""

from __future__ import annotations

import asyncio

INHERITED_TOKENS = 0.5
_BURST_S = 0.25


def burst_of(deliveries_per_s: float) -> float:
    """Returns how many tokens the bucket of this limit can hold."""
    return 1 + deliveries_per_s * _BURST_S


class TokenBucket:
    """Gains `tokens_per_s` continuously, in the time of the event loop."""

    def __init__(self, tokens_per_s: float, tokens: float) -> None:
        self.tokens_per_s = tokens_per_s
        self._now = asyncio.get_running_loop().time
        self._tokens = tokens
        self._filled_at = self._now()

    def available(self) -> int:
        self._fill()
        return int(self._tokens)

    def wait_s(self, tokens: int = 1) -> float:
        """Returns the time until the bucket has this many tokens."""
        self._fill()
        return max(0.0, (tokens - self._tokens) / self.tokens_per_s)

    def take(self, tokens: int) -> None:
        self._tokens -= tokens

    def put_back(self, tokens: int) -> None:
        self._tokens += tokens

    def set_rate(self, tokens_per_s: float) -> None:
        self._fill()
        self.tokens_per_s = tokens_per_s

    def _fill(self) -> None:
        now = self._now()
        gained = (now - self._filled_at) * self.tokens_per_s
        self._tokens = min(self._tokens + gained, burst_of(self.tokens_per_s))
        self._filled_at = now

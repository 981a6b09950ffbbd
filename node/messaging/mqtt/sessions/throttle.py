"""Applies the pause and the rate limit of a session's queue to its connection.

A session is read without leases, so the queue's leader cannot hold it back. It has only one
connection, however, which can therefore keep the token bucket itself.
"""

from __future__ import annotations

from collections.abc import Callable

from node.base.background.timing import Timer
from node.delivery.queue.pauses import QueuePauses
from node.delivery.queue.token_bucket import INHERITED_TOKENS, TokenBucket

_TIMER_S_MIN = 0.005
_TIMER_S_MAX = 60.0  # The wall time may jump meanwhile.


class SessionThrottle:
    """Calls `wake` when a message that it has held back may be due."""

    def __init__(self, pauses: QueuePauses, subscription_id: str, wake: Callable[[], None]) -> None:
        self._pauses = pauses
        self._subscription_id = subscription_id
        self._wake = wake
        self._bucket: TokenBucket | None = None
        self._timer = Timer()

    @property
    def is_waiting(self) -> bool:
        return self._timer.pending is not None

    def may_send(self) -> bool:
        self.stop()
        if not (wait_s := self._wait_s()):
            return True
        self._timer.start(min(max(wait_s, _TIMER_S_MIN), _TIMER_S_MAX), self._wake)
        self._pauses.watch_once(self._wake)
        return False

    def count_sent(self) -> None:
        if self._bucket is not None:
            self._bucket.take(1)

    def stop(self) -> None:
        self._timer.cancel()
        self._pauses.unwatch(self._wake)

    def _wait_s(self) -> float:
        settings = self._pauses.settings_of(self._subscription_id)
        if settings is None or not self._pauses.is_restricted(self._subscription_id):
            self._bucket = None
            return 0
        if (paused_ms := settings.pause_end_ms - self._pauses.wall_ms()) > 0:
            return paused_ms / 1000
        if settings.rate is None:
            return 0
        per_s = settings.rate.per_second
        self._bucket = self._bucket or TokenBucket(per_s, INHERITED_TOKENS)
        self._bucket.set_rate(per_s)
        return self._bucket.wait_s()

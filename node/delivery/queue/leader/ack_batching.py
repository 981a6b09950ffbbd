"""Lets the acknowledgements of busy consumers share a log entry."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

LINGER_S = 0.002
_BUSY_S = 0.05  # a session that acknowledged this recently will probably do so again soon


class AckBatcher:
    """Delays a turn until half of the busy sessions have acknowledged, or for `LINGER_S`.

    An entry costs the replicas several times as much CPU as an acknowledgement in it. A single
    consumer, or one that acknowledges while the others are quiet, is never delayed.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._acked_at: OrderedDict[int, float] = OrderedDict()  # by session, oldest first
        self._waiting = 0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_lingering(self) -> bool:
        return self._timer is not None

    def add(self, session: int) -> None:
        loop, acked_at = asyncio.get_running_loop(), self._acked_at
        now = acked_at[session] = loop.time()
        acked_at.move_to_end(session)
        while next(iter(acked_at.values())) < now - _BUSY_S:
            acked_at.popitem(last=False)
        self._waiting += 1
        if 2 * self._waiting >= len(acked_at):
            self._flush()
        elif self._waiting == 1:
            self._timer = loop.call_later(LINGER_S, self._flush)

    def reset(self) -> None:
        """Starts a new batch, because a turn has taken the waiting acknowledgements."""
        self._waiting = 0
        self._cancel_timer()

    def _flush(self) -> None:
        self._cancel_timer()
        self._wake()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

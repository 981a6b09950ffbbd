"""Applies the pause of a stream subscription to one of its sessions.

The session's node is the only one that sends it records and retries. A pause is therefore complete
as soon as every node has the catalog, for which `QueuePauses.spread` waits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from node.delivery.queue.pauses import QueuePauses
from node.store.metadata.topics.delivery_controls import UNTIL_RESUMED

_CLOCK_CHECK_S = 1.0  # The cluster's time may be corrected during a timed pause.


class StreamPause:
    """Calls `set_paused` with each change, from the start of a `with` block to its end."""

    def __init__(
        self, pauses: QueuePauses, subscription_id: str, set_paused: Callable[[bool], None]
    ) -> None:
        self._pauses = pauses
        self._subscription_id = subscription_id
        self._set_paused = set_paused
        self._is_paused = False
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        self._update()

    def __exit__(self, *_: object) -> None:
        self._pauses.unwatch(self._update)
        self._cancel_timer()

    def _update(self) -> None:
        self._pauses.watch_once(self._update)
        self._cancel_timer()
        settings = self._pauses.settings_of(self._subscription_id)
        end_ms = 0 if settings is None else settings.pause_end_ms
        left_s = (end_ms - self._pauses.wall_ms()) / 1000
        is_paused = left_s > 0
        if is_paused and end_ms != UNTIL_RESUMED:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(min(left_s, _CLOCK_CHECK_S), self._update)
        if is_paused != self._is_paused:
            self._is_paused = is_paused
            self._set_paused(is_paused)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

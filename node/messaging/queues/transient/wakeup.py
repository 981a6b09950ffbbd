"""Continues the work of a transient queue after it had to stop.

A queue has no task. Its work stops when it needs a page from disk, when its dead letters find no
room, or when it has used up its turn of the event loop. Whatever stops it arranges a wakeup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

DROPS_PER_TURN = 2_000  # Further messages are dropped in the next turn of the event loop.


class Wakeup:
    """Calls `continue_work`, and then wakes the callers of `wait`."""

    def __init__(self, continue_work: Callable[[], None]) -> None:
        self._continue_work = continue_work
        self._is_scheduled = False
        self._has_run = asyncio.Event()

    def run(self) -> None:
        self._continue_work()
        self._has_run.set()

    def schedule(self, delay_s: float = 0) -> None:
        """Calls `run` after the delay, unless a call is already scheduled."""
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_later(delay_s, self._run_scheduled)

    async def wait(self) -> None:
        """Returns after the next `run`."""
        self._has_run.clear()
        await self._has_run.wait()

    def _run_scheduled(self) -> None:
        self._is_scheduled = False
        self.run()

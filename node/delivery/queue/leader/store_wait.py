"""Fetches the offloaded records that the turns of a queue miss, while all else goes on."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import SLOW_RETRY_S
from node.store.replica.fetching import Fetcher
from node.store.tiering.errors import NotCached

_KEPT_S = 0.25  # for the turn that follows a fetch


class StoreWait:
    """Runs one fetch at a time, and requests a turn after it.

    `failure` is the miss that the latest fetch could not serve. It is cleared by a successful
    fetch, and by the owner once a turn no longer needs one.
    """

    __slots__ = ("_fetcher", "_on_failure", "_tasks", "_timer", "_wake", "failure")

    def __init__(
        self,
        tasks: KeyedTasks,
        wake: Callable[[], None],
        on_failure: Callable[[NotCached], None] | None = None,
    ) -> None:
        self.failure: NotCached | None = None
        self._tasks = tasks
        self._wake = wake
        self._on_failure = on_failure
        self._fetcher: Fetcher | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self, miss: NotCached) -> None:
        self._tasks.start(self, self._fetch, miss)

    async def _fetch(self, miss: NotCached) -> None:
        if self._timer is not None:
            self._timer.cancel()
        fetcher = self._fetcher = self._fetcher or Fetcher()
        try:
            await fetcher.fetch(miss)
            self.failure = None
        except NotCached as failure:
            self.failure = failure
            if self._on_failure is not None:
                self._on_failure(failure)
            await asyncio.sleep(SLOW_RETRY_S)
        self._timer = asyncio.get_running_loop().call_later(_KEPT_S, fetcher.release)
        self._wake()

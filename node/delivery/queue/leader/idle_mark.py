"""Replicates since when a queue has been unused, so that its idle time survives leader changes.

Most uses write nothing to the log. The leader therefore marks a queue only after it has been idle
for a while, and the next use removes the mark. A queue in constant use never has one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from cluster import features
from cluster.api import RaftRefused
from node.partition.commands import MarkIdle
from node.store.replica import codec
from node.store.replica.local import LocalReplica


class QueueIdleMark:
    """Places and removes the mark of one queue. `is_set` holds from the proposal of a mark until
    its removal is applied."""

    def __init__(self, local: LocalReplica, number: int) -> None:
        self._local = local
        self._number = number
        self._term = local.store.leader_term
        self.is_set = self._since_ms is not None
        self.is_outdated = False  # The queue was used after the mark was proposed.
        self._removal: asyncio.Future[object] | None = None

    @property
    def _since_ms(self) -> int | None:
        return self._local.store.machine.idle_marks.get(self._number)

    def idle_ms(self) -> int | None:
        """Returns the idle time according to the applied mark, if there is one."""
        since_ms = self._since_ms
        return None if since_ms is None else self._local.store.stamp().log_time_ms - since_ms

    def update(self, idle_ms: int, *, after_ms: int) -> None:
        """Marks a queue that has been idle for `after_ms`, and retries a removal that failed."""
        if self.is_outdated:
            self.remove()
        elif idle_ms >= after_ms and self._can_place:
            with suppress(RaftRefused):
                self._propose(idle_ms)
                self.is_set = True

    async def place(self) -> int:
        """Returns a number that every leader repeats until the queue is used, or 0 if the machine
        version has no marks. Raises the errors of a proposal."""
        if self.is_outdated:
            await self.record_use()
        if self._can_place:
            placed = self._propose(0)
            self.is_set = True
            await asyncio.shield(placed)
        return 0 if self.is_outdated else max(0, self._since_ms or 0)

    def remove(self) -> None:
        """Notes a use without waiting."""
        if self.is_set:
            with suppress(RaftRefused):
                self._propose_removal()

    async def record_use(self) -> None:
        """Returns once no later leader can find the mark. Raises the errors of a proposal."""
        if self.is_set:
            await asyncio.shield(self._propose_removal())

    @property
    def _can_place(self) -> bool:
        # A correction replaces the queue's leader, which would not know of a mark in flight.
        store = self._local.store
        is_known = store.machine.machine_version >= features.QUEUE_IDLE_MARKS
        return is_known and not (self.is_set or store.is_correcting)

    def _propose_removal(self) -> asyncio.Future[object]:
        self.is_outdated = True
        if self._removal is None:
            self._removal = self._propose(None)
            self._removal.add_done_callback(self._removal_ended)
        return self._removal

    def _removal_ended(self, future: asyncio.Future[object]) -> None:
        self._removal = None
        if not future.cancelled() and future.exception() is None:
            self.is_set = self.is_outdated = False

    def _propose(self, idle_ms: int | None) -> asyncio.Future[object]:
        stamp = self._local.store.stamp()
        command = MarkIdle(stamp, self._number, idle_ms is not None, idle_ms or 0)
        future = self._local.group.propose(codec.encode(command), expected_term=self._term)
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future

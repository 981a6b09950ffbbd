"""Ends the waits for a leader that is down, as soon as another node has replaced it.

A node that is frozen, or whose disk hangs, counts as down well before its connections break. A
request or a consumer that waited for that would miss the new leader for seconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cluster.api import Cluster, PeerError
from node.store.metadata.leaderships import Leaderships


class Failovers:
    """Follows the leaders while a node is down, and costs almost nothing otherwise."""

    def __init__(self, cluster: Cluster, leaderships: Leaderships) -> None:
        self._cluster = cluster
        self._leaderships = leaderships
        self._calls: dict[asyncio.Timeout, tuple[int, int]] = {}  # with their node and partition
        self._watchers: list[Callable[[], None]] = []
        self._is_check_due = False
        cluster.watch_leaders(lambda _group_id: self._schedule_check())
        cluster.watch_absences(self._schedule_check)

    def watch(self, happened: Callable[[], None]) -> None:
        """Calls `happened` whenever `has_failed_over` may have become true for a partition."""
        self._watchers.append(happened)

    def has_failed_over(self, group_id: int, node_id: int) -> bool:
        """Returns whether the node is down, and another one leads the partition."""
        if self._cluster.is_alive(node_id):
            return False
        leadership = self._leaderships.of(group_id)
        return leadership is not None and leadership[0] != node_id

    async def unless_failed_over[T](self, group_id: int, node_id: int, call: Awaitable[T]) -> T:
        """Awaits a call to a partition's leader. Raises PeerError if it is abandoned, in which case
        its outcome is unknown."""
        try:
            async with asyncio.timeout(None) as limit:
                self._calls[limit] = node_id, group_id
                try:
                    return await call
                finally:
                    self._calls.pop(limit, None)
        except TimeoutError:
            raise PeerError("UNREACHABLE", f"node {node_id} is down") from None

    def _schedule_check(self) -> None:
        """Makes one check serve all the elections of a turn."""
        if not self._is_check_due and not all(map(self._cluster.is_alive, self._cluster.peers)):
            self._is_check_due = True
            asyncio.get_running_loop().call_soon(self._check)

    def _check(self) -> None:
        self._is_check_due = False
        for limit, (node_id, group_id) in list(self._calls.items()):
            if self.has_failed_over(group_id, node_id):
                del self._calls[limit]
                limit.reschedule(0)
        for happened in self._watchers:
            happened()

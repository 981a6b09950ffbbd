"""Tracks which Redis consumers of a partition's queues are connected, and to which node.

A Redis consumer has a name but no session, and stays in its consumer group after it disconnects.
The nodes that serve its connections therefore report it to the leader, which keeps the reports in
memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from node.partition.queues.queue import Queue

REPORT_EVERY_S = 5.0
_VALID_S = 3 * REPORT_EVERY_S


class NamedReaders:
    def __init__(self) -> None:
        # By subscription id and node: the loop time at which the report expires, and its names.
        self._reports: dict[str, dict[int, tuple[float, Sequence[bytes]]]] = {}

    def report(self, subscription_id: str, node_id: int, names: Sequence[bytes]) -> None:
        """Replaces all that the node has reported for this queue."""
        now = asyncio.get_running_loop().time()
        if subscription_id not in self._reports:
            self._prune(now)
        self._reports.setdefault(subscription_id, {})[node_id] = now + _VALID_S, names

    def has_reports(self) -> bool:
        self._prune(asyncio.get_running_loop().time())
        return bool(self._reports)

    def _prune(self, now: float) -> None:
        self._reports = {
            subscription_id: reports
            for subscription_id, reports in self._reports.items()
            if any(expires_at > now and names for expires_at, names in reports.values())
        }

    def nodes(self, queue: Queue) -> dict[bytes, int]:
        """Returns the node of each connected consumer, by its name."""
        if (group := queue.group) is None:
            return {}
        now = asyncio.get_running_loop().time()
        return {
            name: node_id
            for node_id, (expires_at, names) in self._reports.get(queue.subscription_id, {}).items()
            if expires_at > now
            for name in names
            if group.consumers.get(name) is not None
        }

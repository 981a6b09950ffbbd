"""Holds what all sessions of a node share, and paces their requests to the leaders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.tasks import TaskGroup
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.sessions.calls import SessionCalls
from node.store.metadata.partition_router import PartitionRouter

_LANES, _REQUESTS_PER_LANE = 61, 8


class SessionContext:
    """`buffered_bytes` counts the records that wait for a client."""

    def __init__(
        self,
        router: PartitionRouter,
        calls: SessionCalls,
        tasks: TaskGroup,
        wall_ms: Callable[[], int],
    ) -> None:
        self.router = router
        self.calls = calls
        self.tasks = tasks
        self.wall_ms = wall_ms
        self.buffered_bytes = 0
        self._lanes = [asyncio.Semaphore(_REQUESTS_PER_LANE) for _ in range(_LANES)]

    def turn(self, group_id: int) -> asyncio.Semaphore:
        """Returns what a request for a session must hold.

        Each request may load an instance, so thousands at once would exhaust the leader's memory
        and time out together. A Raft group without a leader holds up only its own lane.
        """
        return self._lanes[self.router.catalog.host_of(group_id) % _LANES]


def is_temporary(refused: RequestRefused) -> bool:
    return refused.error.retriable or not refused.error.outcome_known

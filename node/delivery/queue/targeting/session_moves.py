"""Delays the first message groups of a queue until its consumers have sessions of their own.

The AMQP, JMS and STOMP consumers on one node share a session, but a group belongs to a session. At
the first group, their node therefore *moves* each consumer to its own (push/ungrouped.py). They
arrive one by one. If the groups A, B and C began at once, the first to arrive would get all three.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from node.delivery.queue.scheduling.attached import AttachedConsumer

# New groups wait this long for the consumers of shared sessions to get their own, and then for
# their credit, which travels separately.
_MOVE_S = 1.0
_CREDIT_S = 0.02


class SessionMoves:
    """Waits for the moves, for a limited time. No group begins while `sessions` has any.

    `consumers` has the queue's consumers by session. MessageGroups explains `is_owner`.
    """

    def __init__(
        self, consumers: Mapping[int, AttachedConsumer], is_owner: Callable[[int], bool]
    ) -> None:
        self.sessions: list[int] = []  # the shared ones, until the wait is over
        self._consumers = consumers
        self._is_owner = is_owner
        self._ends_at = 0.0

    def begin(self) -> None:
        """Asks the nodes of all shared sessions to move their consumers."""
        self.sessions = [
            session
            for session, consumer in self._consumers.items()
            if consumer.session.avoids_groups
        ]
        self._ends_at = asyncio.get_running_loop().time() + _MOVE_S
        for consumer in self._consumers.values():
            consumer.note_groups()

    def advance(self) -> None:
        """Shortens the wait once all consumers have moved, and ends it once they have credit."""
        now = asyncio.get_running_loop().time()
        have_credit = False
        if not any(map(self._is_owner, self.sessions)):
            self._ends_at = min(self._ends_at, now + _CREDIT_S)
            have_credit = all(one.records_left for one in self._consumers.values() if one.is_active)
        if have_credit or now >= self._ends_at:
            self.sessions = []

"""Divides one prefetch limit among the queues that deliver under it.

Such a limit belongs to an AMQP channel, a JMS consumer of several destinations, or an MQTT client
with shared subscriptions. Without a count, the queue whose leader answers first would fill it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Protocol

from node.base.background.timing import Timer

_QUOTA_MAX = 16
_TICK_S = 0.02
# A queue can report messages and deliver none, for example when its leader is cut off. The others
# then wait this many ticks, and ignore it for a while.
_STALLED_TICKS_MAX = 10
_IGNORED_S = 5.0


class PrefetchMember(Protocol):
    """Represents the consumer of one of the queues."""

    def can_deliver(self) -> bool:
        """Returns whether its queue has a message that only the shared limit may hold back."""

    def wake(self) -> None:
        """Makes its queue ask for room again."""


class SharedPrefetch:
    """Serves the members in rounds, in each of which they have the same quota of messages.

    A round ends when each member has used its quota or has nothing to deliver.
    """

    def __init__(self, members: Callable[[], Collection[PrefetchMember]]) -> None:
        self._members = members
        self._quota = 1
        self._delivered: dict[PrefetchMember, int] = {}  # in this round
        self._waiting: dict[PrefetchMember, None] = {}  # These were refused, and need a `wake`.
        self._due: list[PrefetchMember] = []  # This saves searching all members for each message.
        self._ignored_until: dict[PrefetchMember, float] = {}
        self._stalled_ticks = 0
        self._timer = Timer()

    def room_for(self, member: PrefetchMember, room: int) -> int:
        """Returns the free `room`, or 0 if the member must leave it to others."""
        if room <= 0:
            return 0
        has_used_quota = self._delivered.get(member, 0) >= self._quota
        if (has_used_quota or self._waiting) and self._is_round_over():
            self._begin_round(room)
        elif has_used_quota:
            self._waiting[member] = None
            self._timer.start(_TICK_S, self._tick)
            return 0
        return room

    def count_delivery(self, member: PrefetchMember) -> None:
        self._delivered[member] = self._delivered.get(member, 0) + 1
        self._ignored_until.pop(member, None)
        self._stalled_ticks = 0

    def _is_round_over(self) -> bool:
        while self._due and not self._is_due(self._due[-1]):
            self._due.pop()
        if not self._due:
            self._due = list(filter(self._is_due, self._members()))
        return not self._due

    def _is_due(self, member: PrefetchMember) -> bool:
        has_quota = self._delivered.get(member, 0) < self._quota
        return has_quota and member not in self._ignored_until and member.can_deliver()

    def _begin_round(self, room: int) -> None:
        even_share = -(-room // len(self._delivered))  # rounded up
        # Each round visits all members, so many members need long rounds.
        self._quota = min(even_share, max(_QUOTA_MAX, len(self._members())))
        self._delivered.clear()
        self._stalled_ticks = 0
        if self._ignored_until:
            now = asyncio.get_running_loop().time()
            self._ignored_until = {one: at for one, at in self._ignored_until.items() if at > now}
        if self._waiting:
            self._timer.cancel()
            self._wake_waiting()

    def _tick(self) -> None:
        """Has the waiting members ask again, since other consumers may have emptied a queue."""
        self._stalled_ticks += 1
        if self._stalled_ticks >= _STALLED_TICKS_MAX:
            until = asyncio.get_running_loop().time() + _IGNORED_S
            self._ignored_until |= dict.fromkeys(self._due, until)
        self._due.clear()
        self._wake_waiting()

    def _wake_waiting(self) -> None:
        """Defers the calls, because a queue that asks for room must not be called back."""
        for member in self._waiting:
            asyncio.get_running_loop().call_soon(member.wake)
        self._waiting.clear()

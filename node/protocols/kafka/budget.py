"""Bounds the memory that all Kafka connections of a node hold together."""

from __future__ import annotations

import asyncio
from typing import Protocol

from node.auth.quotas import Traffic
from node.protocols.transit_bytes import TransitBytes, TransitHolder

PRODUCING_BYTES_MAX = 48 << 20
OTHER_BYTES_MAX = 16 << 20
SMALL_REQUEST_BYTES = 64 << 10  # A connection may always have one such request in progress.
RECEIVING_BYTES_MAX = 96 << 20
# Fetches wait above the first bound. Above the second, connections are closed at once.
SENDING_BYTES_HIGH, SENDING_BYTES_MAX = 48 << 20, 128 << 20
# After this long, a large request that is not a produce gives way to those that wait for memory.
LINGERING_S = 15.0


class BudgetHolder(TransitHolder, Protocol):
    """Describes a connection to the budget."""

    def advance(self) -> None:
        """Starts the requests that can start."""


class ConnectionBudget:
    """Makes large requests wait for earlier ones, and fetches for responses to be read.

    Produce requests have a pool of their own, so that requests that wait long cannot delay them.
    """

    def __init__(self) -> None:
        self.receiving = TransitBytes(RECEIVING_BYTES_MAX)
        self.sending = TransitBytes(SENDING_BYTES_MAX)
        self._producing = self._other = 0  # These are the bytes of requests whose handlers run.
        self._other_since: dict[BudgetHolder, float] = {}  # oldest first
        self._waiting: dict[BudgetHolder, None] = {}

    def admits(self, holder: BudgetHolder, traffic: Traffic | None, size: int) -> bool:
        """Returns whether a request may start. If not, a later `wake` advances the connection."""
        if traffic is Traffic.PRODUCE:
            has_room = self._producing < PRODUCING_BYTES_MAX
        else:
            has_room = size <= SMALL_REQUEST_BYTES or self._other < OTHER_BYTES_MAX
        if has_room and not (traffic is Traffic.CONSUME and self._is_congested):
            return True
        self._waiting[holder] = None
        return False

    def count(self, holder: BudgetHolder, traffic: Traffic | None, size: int) -> None:
        """Adds a request that starts, or with a negative size removes one that has ended."""
        if traffic is Traffic.PRODUCE:
            self._producing += size
        elif abs(size) > SMALL_REQUEST_BYTES:
            self._other += size
            self._other_since.pop(holder, None)
            if size > 0:
                self._other_since[holder] = asyncio.get_running_loop().time()

    def wake(self) -> None:
        """Advances the waiting connections in order of arrival."""
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            for holder in waiting:
                holder.advance()

    def forget(self, holder: BudgetHolder) -> None:
        self._waiting.pop(holder, None)
        self._other_since.pop(holder, None)
        self.receiving.hold(holder, 0)
        self.sending.hold(holder, 0)

    async def watch(self) -> None:
        """Keeps clients that do not read, or that poll endlessly, from delaying others for long."""
        while True:
            await asyncio.sleep(1.0)
            if self._is_congested:
                self.sending.evict_stalled()
            if self._waiting and self._other >= OTHER_BYTES_MAX:
                self._evict_lingering()
            self.wake()

    def _evict_lingering(self) -> None:
        oldest = next(iter(self._other_since.items()), None)
        if oldest is not None and oldest[1] + LINGERING_S <= asyncio.get_running_loop().time():
            oldest[0].abort("its request is the oldest, and other connections need the memory")

    @property
    def _is_congested(self) -> bool:
        return self.sending.total >= SENDING_BYTES_HIGH

"""Bounds the bytes of the requests whose handlers are running."""

from __future__ import annotations

import asyncio
from typing import Protocol

from node.api.auth.quotas import Traffic
from node.base.shares import UserShares
from node.protocols.connection.transit_bytes import TransitHolder

# These two are the shares of one user.
PRODUCING_BYTES_MAX = 48 << 20
OTHER_BYTES_MAX = 16 << 20
SMALL_REQUEST_BYTES = 64 << 10  # A connection may always have one such request in progress.
# After this long, a large request that is not a produce gives way to those that wait for memory.
LINGERING_S = 15.0


class Requester(TransitHolder, Protocol):
    """Describes a connection to the pools."""

    def advance(self) -> None:
        """Starts the requests that can start."""


class RequestPools:
    """Makes large requests wait for earlier ones.

    Produce requests have a pool of their own, so that long polls cannot delay them.
    """

    def __init__(self) -> None:
        self._producing, self._other = UserShares(PRODUCING_BYTES_MAX), UserShares(OTHER_BYTES_MAX)
        self._other_since: dict[Requester, float] = {}  # oldest first
        self._waiting: dict[Requester, None] = {}

    def admits(self, requester: Requester, traffic: Traffic | None, size: int) -> bool:
        """Returns whether a request may start. If not, a later `wake` advances the connection."""
        if traffic is Traffic.PRODUCE:
            has_room = self._producing.fits(requester.account)
        else:
            has_room = size <= SMALL_REQUEST_BYTES or self._other.fits(requester.account)
        if not has_room:
            self._waiting[requester] = None
        return has_room

    def count(self, requester: Requester, user: str, traffic: Traffic | None, size: int) -> None:
        """Adds a request that starts, or with a negative size removes one that has ended."""
        if traffic is Traffic.PRODUCE:
            self._producing.add(user, size)
        elif abs(size) > SMALL_REQUEST_BYTES:
            self._other.add(user, size)
            self._other_since.pop(requester, None)
            if size > 0:
                self._other_since[requester] = asyncio.get_running_loop().time()

    def wake(self) -> None:
        """Advances the waiting connections in order of arrival."""
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            for requester in waiting:
                requester.advance()

    def forget(self, requester: Requester) -> None:
        self._waiting.pop(requester, None)
        self._other_since.pop(requester, None)

    def check(self) -> None:
        """Keeps clients that poll endlessly from delaying others for long."""
        waiters = {requester.account for requester in self._waiting}
        for holder, since in self._other_since.items():
            if since + LINGERING_S > asyncio.get_running_loop().time():
                break
            if any(self._other.delays(holder.account, waiter) for waiter in waiters):
                holder.abort("its request is the oldest, and other connections need the memory")
                break
        self.wake()

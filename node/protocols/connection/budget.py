"""Bounds the memory that all connections of one protocol hold together."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Protocol
from weakref import WeakValueDictionary

from node.api.auth.quotas import Traffic
from node.base.background.timing import every
from node.base.shares import UserShares
from node.protocols.connection.reservations import BodyReservations
from node.protocols.connection.transit_bytes import TransitBytes, TransitHolder

# Above the first bound, a user is congested: its deliveries and fetches wait. Above the second,
# which is for all users together, a connection is closed.
SENDING_BYTES_HIGH, SENDING_BYTES_MAX = 48 << 20, 128 << 20
# From this size on, the output of a turn is counted even before it is written.
LARGE_OUTPUT_BYTES = 1 << 20

# These two are the shares of one user.
PRODUCING_BYTES_MAX = 48 << 20
OTHER_BYTES_MAX = 16 << 20
SMALL_REQUEST_BYTES = 64 << 10  # A connection may always have one such request in progress.
# After this long, a large request that is not a produce gives way to those that wait for memory.
LINGERING_S = 15.0

INFLATIONS_MAX, USER_INFLATIONS_MAX = 4, 2


class Inflations:
    """Lets a few large bodies of a port exist at a time, since their size is not announced.

    They cannot share the reservations of incoming frames. Complete frames that wait to be inflated
    could fill those, and then none of them would proceed.
    """

    def __init__(self) -> None:
        self._all = asyncio.Semaphore(INFLATIONS_MAX)
        self._of_user: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def reserved(self, user: str) -> AsyncIterator[None]:
        own = self._of_user.setdefault(user, asyncio.Semaphore(USER_INFLATIONS_MAX))
        async with own, self._all:
            yield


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


class BudgetedConnection(Requester, Protocol):
    """Describes a connection to the budget, and to its own input and output."""

    def resume_output(self) -> None:
        """Continues to send, because the connection has become writable."""


class _ReleasedConnection:
    """Takes the place of a released connection in its parts, which may still get late calls."""

    account = ""

    def abort(self, why: str) -> None: ...
    def advance(self) -> None: ...
    def resume_output(self) -> None: ...


RELEASED: BudgetedConnection = _ReleasedConnection()


class MemoryBudget:
    """Counts input and output, and evicts the clients that keep memory from others.

    Two policies make input wait before it has to be evicted. `requests` suits protocols that pass
    whole requests to handlers, and `bodies` those that announce a body before they send it.
    """

    def __init__(
        self, *, receiving_bytes_max: int, large_output_bytes: int = LARGE_OUTPUT_BYTES
    ) -> None:
        """A connection with less output than `large_output_bytes` does not add to congestion."""
        self.receiving = TransitBytes(receiving_bytes_max)
        self.sending = TransitBytes(SENDING_BYTES_MAX)
        self.requests = RequestPools()
        self.bodies = BodyReservations()
        self.inflations = Inflations()
        self.connections: dict[BudgetedConnection, None] = {}
        self._scarce_input_bytes = receiving_bytes_max // 4
        self._large_output_bytes = large_output_bytes
        self._unread = UserShares(SENDING_BYTES_HIGH)
        self._large_outputs = TransitBytes(sys.maxsize, self._unread)  # `sending` has the bound.
        self._congested: set[str] = set()  # These users have unread output, and must wait.

    @property
    def is_input_scarce(self) -> bool:
        return self.receiving.total > self._scarce_input_bytes

    def is_congested(self, user: str) -> bool:
        """Returns whether output for the user must wait, because too much is unread."""
        return bool(self._congested) and not self._unread.fits(user)

    def hold_output(self, connection: BudgetedConnection, size: int) -> None:
        """Sets how many bytes wait for the client to read them."""
        self._large_outputs.hold(connection, size if size >= self._large_output_bytes else 0)
        before, self._congested = self._congested, self._congested_users()
        if before and not before <= self._congested:
            asyncio.get_running_loop().call_soon(self._resume_output)
        self.sending.hold(connection, size)  # This comes last, as it may evict the connection.

    async def watch(self) -> None:
        async for _ in every(1.0):
            stalled = self._large_outputs.stalled()
            for holder in [one for one in stalled if self.is_congested(one.account)]:
                self._large_outputs.evict(holder)
            self.requests.check()
            self.bodies.check()

    def _congested_users(self) -> set[str]:
        if self._large_outputs.total < SENDING_BYTES_HIGH:
            return set()
        return {user for user in self._unread.held if not self._unread.fits(user)}

    def _resume_output(self) -> None:
        """Starts with the connections that did not get a turn the last time."""
        for connection in list(self.connections):
            # An earlier turn may have ended the connection.
            if connection in self.connections and not self.is_congested(connection.account):
                self.connections[connection] = self.connections.pop(connection)
                connection.resume_output()

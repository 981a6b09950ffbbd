"""Bounds the memory that all connections of one protocol hold together."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Protocol
from weakref import WeakValueDictionary

from node.api.auth.quotas import Traffic
from node.base.background.timing import every
from node.base.config.memory import memory_scale
from node.base.shares import UserShares
from node.protocols.connection.reservations import BodyReader, BodyReservations
from node.protocols.connection.sending import SendingBudget
from node.protocols.connection.transit_bytes import TransitBytes, TransitHolder

# One user's requests in progress may hold this much: produce requests, and all other large ones.
PRODUCING_BYTES_MAX = 48 << 20
OTHER_BYTES_MAX = 16 << 20
SMALL_REQUEST_BYTES = 64 << 10  # A connection may always have one such request in progress.
# After this long, a large request that is not a produce gives way to those that wait for memory.
LINGERING_S = 15.0

INFLATIONS_MAX = 4
USER_INFLATIONS_MAX = 2


class Inflations:
    """Limits how many large compressed bodies the connections of a port decompress at a time.

    It counts bodies, because their decompressed size is not announced. They cannot use
    `BodyReservations`: frames that wait to be decompressed could fill those, and deadlock.
    """

    def __init__(self) -> None:
        self._all = asyncio.Semaphore(INFLATIONS_MAX)
        self._of_user: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def reserved(self, user: str) -> AsyncIterator[None]:
        user_semaphore = self._of_user.setdefault(user, asyncio.Semaphore(USER_INFLATIONS_MAX))
        async with user_semaphore, self._all:
            yield


class Requester(TransitHolder, Protocol):
    """Describes a connection to the pools."""

    def advance(self) -> None:
        """Starts the requests that can start."""


class RequestPools:
    """Limits the bytes of the requests in progress. A request waits while its pool is full.

    Produce requests have a pool of their own, so that long polls cannot delay them.
    """

    def __init__(self, scale: float = 1.0) -> None:
        self._producing = UserShares(int(PRODUCING_BYTES_MAX * scale))
        self._other = UserShares(OTHER_BYTES_MAX)
        # When each connection's large request in `_other` started, oldest first.
        self._other_since: dict[Requester, float] = {}
        self._waiting: dict[Requester, None] = {}

    @property
    def producing_bytes(self) -> int:
        return sum(self._producing.held.values())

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
        """Aborts one connection whose request has outlasted LINGERING_S and blocks another."""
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

    def expects_small_output(self) -> bool:
        """Returns whether the next delivery is probably small, given that none has been large."""


class _ReleasedConnection:
    """Replaces a released connection in its `Intake` and `Output`, which may get late calls."""

    account = ""

    def abort(self, why: str) -> None: ...
    def advance(self) -> None: ...
    def resume_output(self) -> None: ...

    def expects_small_output(self) -> bool:
        return False


RELEASED: BudgetedConnection = _ReleasedConnection()


class NodeInput:
    """Joins the input of all ports of a worker, for the memory watch.

    On a small worker, the budgets shrink by `scale`, and the ports use `shared_bodies`.
    """

    def __init__(self, memory_limit: int = 0) -> None:
        self.scale = memory_scale(memory_limit)
        self.ports: list[MemoryBudget] = []
        # This gets the size of each large body that has arrived.
        self.on_body: Callable[[int], None] = lambda _size: None
        self.shared_bodies = self.new_bodies() if self.scale < 1 else None
        self._paused: dict[BodyReader, None] | None = None  # None unless bodies are paused

    @property
    def held_bytes(self) -> int:
        """Returns the size of the input that has been read, and not yet been stored."""
        return sum(port.receiving.total + port.requests.producing_bytes for port in self.ports)

    def new_bodies(self) -> BodyReservations:
        return BodyReservations(self.scale, self._body_arrived)

    def _body_arrived(self, size: int) -> None:
        self.on_body(size)

    def charge(self, bodies: BodyReservations, reader: BodyReader, arrived: int) -> None:
        """Sets how much of a reader's large bodies has arrived. It may pause the reader."""
        bodies.charge(reader, arrived)
        if self._paused is not None and reader not in self._paused:
            self._paused[reader] = None
            reader.pause(self)

    def pause_bodies(self) -> None:
        """Stops each connection that is within a large body after its next read."""
        self._paused = self._paused or {}

    def resume_bodies(self) -> None:
        paused, self._paused = self._paused, None
        for reader in paused or ():
            reader.resume(self)

    async def watch(self) -> None:
        if self.shared_bodies is not None:
            async for _ in every(1.0):
                self.shared_bodies.check()


class MemoryBudget:
    """Counts input and output, and evicts the clients that keep memory from others.

    Two policies make input wait before it has to be evicted. `bodies` bounds large input while it
    arrives, and `requests` the whole requests that a protocol has passed to handlers.
    """

    def __init__(
        self, sending: SendingBudget, node_input: NodeInput, *, receiving_bytes_max: int
    ) -> None:
        """All protocols of the node share `sending` and `node_input`."""
        self.receiving = TransitBytes(receiving_bytes_max)
        self.sending = sending
        self.requests = RequestPools(node_input.scale)
        self.bodies = node_input.shared_bodies or node_input.new_bodies()
        self.inflations = Inflations()
        self._scarce_input_bytes = receiving_bytes_max // 4
        self._node_input = node_input
        node_input.ports.append(self)

    @property
    def is_input_scarce(self) -> bool:
        is_alarmed = self.sending.counters.memory_alarm_now > 0
        return is_alarmed or self.receiving.total > self._scarce_input_bytes

    def charge_body(self, reader: BodyReader, arrived: int) -> None:
        self._node_input.charge(self.bodies, reader, arrived)

    async def watch(self) -> None:
        async for _ in every(1.0):
            self.sending.check()
            self.requests.check()
            if self.bodies is not self._node_input.shared_bodies:
                self.bodies.check()

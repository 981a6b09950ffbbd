"""Lists the connections of gRPC clients in the node's registry, and limits them per user.

gRPC reports calls but not connections. A connection is therefore registered at its first call,
under gRPC's name for the peer, and removed when a "sweep" finds that its socket has closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from node.api.admin.connections.calls import ClientActivity, LiveConnection, client_text
from node.base.background.timing import every
from node.base.rpc.errors import RequestRefused
from node.base.shares import Slots
from node.protocols.connection.limit import ConnectionLimit, Refusal
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.grpc.origins import GrpcCall, OriginOf
from node.protocols.grpc.sockets import ClientSockets
from quorumq.v1.connections_pb2 import ConnectionInfo

_SWEEP_EVERY_S = 30.0
REFUSAL_S = 0.1  # A refused connection stays open this long, so that its call gets the status.
_EVICTION_POLL_S = 0.05
_EVICTION_POLLS_MAX = 10


class GrpcConnection(LiveConnection):
    protocol = "grpc"

    def __init__(self, sockets: ClientSockets, name: str, since_ms: int) -> None:
        self.peer, self._is_encrypted = sockets.describe(name)
        self.since_ms = since_ms
        self.activity = ClientActivity()
        self._sockets = sockets
        self._name = name

    def add_details(self, info: ConnectionInfo) -> None:
        info.is_encrypted = self._is_encrypted

    def close(self, why: str) -> None:
        self._sockets.disconnect(self._name)

    async def evict(self, why: str) -> None:
        """Lets the Consume streams, whose sessions have ended, send their status first."""
        ending = list(self.activity.streams)
        for _ in range(_EVICTION_POLLS_MAX):
            is_last = not any(stream in self.activity.streams for stream in ending)
            await asyncio.sleep(_EVICTION_POLL_S)
            if is_last:
                break
        self.close(why)


@dataclass(eq=False, repr=False)
class GrpcConnections:
    """Removes closed connections before each listing, and periodically to bound their memory."""

    registry: ConnectionRegistry
    sockets: ClientSockets
    origin_of: OriginOf
    wall_ms: Callable[[], int]
    limit: ConnectionLimit

    def __post_init__(self) -> None:
        self._slots = Slots("connections_max", self.limit.connections_max)
        self._users: dict[str, str] = {}  # of the peers that hold a slot
        self._clients: dict[str, tuple[int, ClientActivity]] = {}  # by peer, with the registry's id
        self.peers = self._clients.keys()
        self._sweeping = asyncio.Lock()
        self._sweeps_begun = 0
        self._last_sweep = 0  # the number of the last completed sweep
        self.registry.sweeps.append(self.sweep)

    def client_of(self, call: GrpcCall) -> ClientActivity:
        peer = call.peer()
        if peer not in self._clients:
            connection = GrpcConnection(self.sockets, peer, self.wall_ms())
            with suppress(RequestRefused):  # The connection has closed already.
                connection.peer = self.origin_of(call).host, connection.peer[1]
            for name, value in call.invocation_metadata() or ():
                if name == "user-agent":
                    connection.activity.library = client_text(str(value))
            connection.activity.claim_slot = partial(self._claim_slot, peer)
            self._clients[peer] = self.registry.add(connection), connection.activity
        _, activity = self._clients[peer]
        return activity

    async def _claim_slot(self, peer: str, user: str) -> None:
        """Counts a connection until it closes. Beyond the user's share, it is closed."""
        if peer not in self._users and not self._slots.fits(user):
            await self.sweep()  # gRPC does not report that a connection has closed.
        if peer in self._users or peer not in self._clients:
            return
        if not self._slots.fits(user):
            (host, _), _ = self.sockets.describe(peer)
            self.limit.note(Refusal.USER_SHARE, host)
            asyncio.get_running_loop().call_later(REFUSAL_S, self.sockets.disconnect, peer)
        self._slots.take(user)  # This raises if the user has no slot left.
        self._users[peer] = user
        _, activity = self._clients[peer]
        activity.claim_slot = None

    async def run(self) -> None:
        async for _ in every(_SWEEP_EVERY_S):
            await self.sweep()

    async def disconnect_all(self) -> None:
        await self.sweep()  # It finds the sockets.
        for peer in list(self._clients):
            self.sockets.disconnect(peer)

    async def sweep(self) -> None:
        begun_before = self._sweeps_begun
        async with self._sweeping:
            if self._last_sweep > begun_before:  # Concurrent callers share one sweep.
                return
            self._sweeps_begun += 1
            try:
                closed = await self.sockets.closed_among(list(self._clients))
            except OSError:  # The process has no descriptor left; the next sweep catches up.
                return
            for peer in closed:
                registry_id, _ = self._clients.pop(peer)
                self.registry.remove(registry_id)
                if user := self._users.pop(peer, ""):
                    self._slots.give(user)
            self._last_sweep = self._sweeps_begun

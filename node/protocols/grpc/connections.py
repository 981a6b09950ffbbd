"""Keeps the connections of gRPC clients in the registry, from their first call on."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from node.api.admin.connections.calls import ClientActivity, LiveConnection, client_text
from node.base.background.timing import every
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.grpc.origins import GrpcCall, OriginOf
from node.protocols.grpc.sockets import ClientSockets
from quorumq.v1.connections_pb2 import ConnectionInfo

_SWEEP_EVERY_S = 30.0
_GOODBYE_STEP_S, _GOODBYE_STEPS_MAX = 0.05, 10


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
        for _ in range(_GOODBYE_STEPS_MAX):
            is_last = not any(stream in self.activity.streams for stream in ending)
            await asyncio.sleep(_GOODBYE_STEP_S)
            if is_last:
                break
        self.close(why)


class GrpcConnections:
    """Removes closed connections before each listing, and periodically to bound their memory."""

    def __init__(
        self,
        registry: ConnectionRegistry,
        sockets: ClientSockets,
        origin_of: OriginOf,
        wall_ms: Callable[[], int],
    ) -> None:
        self._registry = registry
        self._sockets = sockets
        self._origin_of = origin_of
        self._wall_ms = wall_ms
        self._known: dict[str, tuple[int, ClientActivity]] = {}  # by gRPC's name of the peer
        self._sweeping = asyncio.Lock()
        registry.sweeps.append(self._sweep)

    def client_of(self, call: GrpcCall) -> ClientActivity:
        peer = call.peer()
        if (known := self._known.get(peer)) is None:
            connection = GrpcConnection(self._sockets, peer, self._wall_ms())
            with suppress(RequestRefused):  # The connection has closed already.
                connection.peer = self._origin_of(call).host, connection.peer[1]
            for name, value in call.invocation_metadata() or ():
                if name == "user-agent":
                    connection.activity.library = client_text(str(value))
            known = self._known[peer] = self._registry.add(connection), connection.activity
        return known[1]

    async def run(self) -> None:
        async for _ in every(_SWEEP_EVERY_S):
            await self._sweep()

    async def _sweep(self) -> None:
        async with self._sweeping:
            try:
                closed = await self._sockets.closed_among(list(self._known))
            except OSError:  # The process has no descriptor left; the next sweep catches up.
                return
            for peer in closed:
                self._registry.remove(self._known.pop(peer)[0])

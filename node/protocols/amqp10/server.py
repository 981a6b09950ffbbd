"""Adds AMQP 1.0 to the AMQP port. The first bytes of a connection select its version."""

from __future__ import annotations

import asyncio
from typing import cast

from node.protocols.activemq.destinations.service import Destinations
from node.protocols.amqp.connection import HANDSHAKE_S_MAX
from node.protocols.amqp.server import AmqpServer
from node.protocols.amqp10.activemq.resolver import DestinationResolver
from node.protocols.amqp10.connection import Amqp10Connection, Amqp10Shared
from node.protocols.amqp10.frames import AMQP_HEADER, HEADER_BYTES
from node.protocols.amqp10.rabbitmq.resolver import RabbitResolver
from node.protocols.amqp10.termini import Peer, Resolver
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ServerParts


class AmqpPortServer(AmqpServer):
    """Serves both versions with one listener, memory budget and set of limits."""

    def __init__(self, node: ServerParts, port: Port) -> None:
        super().__init__(node, port)
        self._destinations = Destinations(node, self.tasks, self.transaction_budget)
        self.shared10 = Amqp10Shared(
            self.shared.parts, self.shared.channels, self.deliveries, self._new_resolvers
        )

    def _new_resolvers(self, peer: Peer) -> list[Resolver]:
        return [RabbitResolver(peer), DestinationResolver(peer, self._destinations)]

    def new_connection(self) -> asyncio.Protocol:
        return VersionSwitch(self)

    def connection_for(self, header: bytes) -> asyncio.Protocol:
        """The fifth byte of a header names a security layer, and the rest is the version."""
        if header.startswith(b"AMQP") and header[5:] == AMQP_HEADER[5:]:
            return Amqp10Connection(self, self.shared10)
        return super().new_connection()


class VersionSwitch(asyncio.Protocol):
    """Waits for the protocol header, and then passes all events to the `selected` connection."""

    def __init__(self, server: AmqpPortServer) -> None:
        self.selected = asyncio.Protocol()
        self._server = server
        self._received = b""  # until the header is complete

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_S_MAX, self._transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) < HEADER_BYTES:
            return
        data, self._received = self._received, b""
        self._timer.cancel()
        if self._server.is_stopping:
            self._transport.abort()
            return
        self.selected = self._server.connection_for(data[:HEADER_BYTES])
        self.selected.connection_made(self._transport)
        # The listener looks this method up for each read, so later input bypasses the switch.
        self.data_received = self.selected.data_received  # type: ignore[method-assign]
        self.selected.data_received(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
        self.selected.connection_lost(error)

    def eof_received(self) -> bool | None:
        return self.selected.eof_received()

    def pause_writing(self) -> None:
        self.selected.pause_writing()

    def resume_writing(self) -> None:
        self.selected.resume_writing()

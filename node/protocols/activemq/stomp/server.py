"""Serves STOMP on a node, with one server for TCP and one for WebSocket."""

from __future__ import annotations

from node.protocols.activemq.destinations.service import Destinations
from node.protocols.activemq.stomp.connection import StompConnection
from node.protocols.activemq.stomp.websocket_connection import StompWebSocketConnection
from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.phased import LOGIN_S_MAX
from node.protocols.connection.server import ProtocolServer, ServerParts
from node.protocols.websocket.origins import OriginPolicy

RECEIVING_BYTES_MAX = 128 << 20
_DRAIN_S = 5.0


class StompServer(ProtocolServer):
    """Serves STOMP over TCP. To the listener, a connection is idle until it has logged in."""

    def __init__(self, node: ServerParts, port: Port, name: str = "stomp") -> None:
        budget = MemoryBudget(receiving_bytes_max=RECEIVING_BYTES_MAX)
        super().__init__(name, node, port, idle_s=LOGIN_S_MAX, budget=budget)
        self.destinations = Destinations(node, self.tasks)

    def new_connection(self) -> StompConnection:
        return StompConnection(self, self.destinations)

    def start_draining(self) -> None:
        """Closes each connection with an ERROR as soon as its frames have been answered."""
        self.shut_down(_DRAIN_S)


class StompWebSocketServer(StompServer):
    """Serves STOMP over WebSocket, at any path."""

    def __init__(self, node: ServerParts, port: Port) -> None:
        super().__init__(node, port, "stomp_websocket")
        self._origins = OriginPolicy(node.config, self.name)

    def new_connection(self) -> StompConnection:
        return StompWebSocketConnection(self, self.destinations, self._origins)

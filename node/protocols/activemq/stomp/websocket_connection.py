"""Runs one STOMP connection over WebSocket."""

from __future__ import annotations

from node.base.work.steps import Steps, completed
from node.protocols.activemq.destinations.service import Destinations
from node.protocols.activemq.stomp.connection import StompConnection
from node.protocols.connection.server import ProtocolServer
from node.protocols.websocket.connection import WebSocketConnection
from node.protocols.websocket.origins import OriginPolicy
from node.protocols.websocket.stream import Carried


class StompWebSocketConnection(WebSocketConnection, StompConnection):
    """Sends each frame as one message."""

    carried = Carried("STOMP", ("v12.stomp", "v11.stomp", "v10.stomp", "stomp"))

    def __init__(
        self, server: ProtocolServer, destinations: Destinations, origins: OriginPolicy
    ) -> None:
        self._origins = origins
        super().__init__(server, destinations)

    def _wrap(self, frame: bytes) -> bytes:
        return completed(self._websocket.wrap(frame))

    def _wrapped(self, steps: Steps[bytes]) -> Steps[bytes]:
        return (yield from self._websocket.wrap((yield from steps)))

"""Runs one STOMP connection over WebSocket."""

from __future__ import annotations

from node.base.work.steps import Steps, completed
from node.protocols.activemq.destinations.service import Destinations
from node.protocols.activemq.stomp.connection import StompConnection
from node.protocols.connection.server import ProtocolServer
from node.protocols.websocket.origins import OriginPolicy
from node.protocols.websocket.stream import Carried, WebSocket, WebSocketClosed

_STOMP = Carried("STOMP", ("v12.stomp", "v11.stomp", "v10.stomp", "stomp"))


class StompWebSocketConnection(StompConnection):
    """Puts a WebSocket between the frames and the socket."""

    def __init__(
        self, server: ProtocolServer, destinations: Destinations, origins: OriginPolicy
    ) -> None:
        self._origins = origins
        super().__init__(server, destinations)

    def _new_input(self) -> WebSocket:
        self._websocket = WebSocket(_STOMP, self._frames, self._origins, self._write)
        return self._websocket

    def _decode(self) -> bool:
        try:
            return self._websocket.decode()
        except WebSocketClosed as closed:
            if why := str(closed):
                self.log_closing(why)
            self._end_input()
            return False

    def _wrap(self, frame: bytes) -> bytes:
        return completed(self._websocket.wrap(frame))

    def _wrapped(self, steps: Steps[bytes]) -> Steps[bytes]:
        return (yield from self._websocket.wrap((yield from steps)))

    def _close_socket(self) -> None:
        self._write(self._websocket.goodbye())
        super()._close_socket()

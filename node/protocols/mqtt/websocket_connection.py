"""Runs one MQTT connection over WebSocket."""

from __future__ import annotations

from node.protocols.connection.server import ProtocolServer
from node.protocols.mqtt.connection import MqttConnection
from node.protocols.websocket.origins import OriginPolicy
from node.protocols.websocket.stream import Carried, WebSocket, WebSocketClosed

_MQTT = Carried("MQTT", ("mqtt", "mqttv3.1"), allows_text=False)


class MqttWebSocketConnection(MqttConnection):
    """Puts a WebSocket between the packets and the socket."""

    def __init__(self, server: ProtocolServer, origins: OriginPolicy) -> None:
        self._origins = origins
        self._why_closed: str | None = None  # The packets before the end may still wait.
        super().__init__(server)

    def _new_input(self) -> WebSocket:
        self._websocket = WebSocket(_MQTT, self._packets, self._origins, self._write)
        return self._websocket

    def _decode(self) -> bool:
        if self._decode_ahead():
            return True
        if self._why_closed is not None:
            if self._why_closed:
                self.log_closing(self._why_closed)
            self.end_input()
        return False

    def _decode_ahead(self) -> bool:
        try:
            return self._why_closed is None and self._websocket.decode()
        except WebSocketClosed as closed:
            self._why_closed = str(closed)
            return False

    def send(self, packet: bytes) -> None:
        self._write(self._websocket.message(packet))

    def _close_socket(self) -> None:
        self._write(self._websocket.goodbye())
        super()._close_socket()

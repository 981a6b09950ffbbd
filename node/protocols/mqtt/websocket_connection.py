"""Runs one MQTT connection over WebSocket."""

from __future__ import annotations

from node.protocols.connection.server import ProtocolServer
from node.protocols.mqtt.connection import MqttConnection
from node.protocols.websocket.connection import WebSocketConnection
from node.protocols.websocket.origins import OriginPolicy
from node.protocols.websocket.stream import Carried


class MqttWebSocketConnection(WebSocketConnection, MqttConnection):
    """Sends each packet as one binary message."""

    carried = Carried("MQTT", ("mqtt", "mqttv3.1"), allows_text=False)

    def __init__(self, server: ProtocolServer, origins: OriginPolicy) -> None:
        self._origins = origins
        super().__init__(server)

    def _write_packet(self, packet: bytes) -> None:
        self._write(self._websocket.message(packet))

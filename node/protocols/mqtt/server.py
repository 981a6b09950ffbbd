"""Serves MQTT on a node, with one server for TCP and one for WebSocket."""

from __future__ import annotations

from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.phased import LOGIN_S_MAX
from node.protocols.connection.server import ProtocolServer, ServerParts
from node.protocols.mqtt.connection import MqttConnection
from node.protocols.mqtt.websocket_connection import MqttWebSocketConnection
from node.protocols.websocket.origins import OriginPolicy

RECEIVING_BYTES_MAX = 128 << 20
_DRAIN_S = 5.0


class MqttServer(ProtocolServer):
    """Serves MQTT over TCP. To the listener, a connection is idle until it has logged in."""

    def __init__(self, node: ServerParts, port: Port, name: str = "mqtt") -> None:
        budget = MemoryBudget(receiving_bytes_max=RECEIVING_BYTES_MAX)
        super().__init__(name, node, port, idle_s=LOGIN_S_MAX, budget=budget)

    def new_connection(self) -> MqttConnection:
        return MqttConnection(self)

    def start_draining(self) -> None:
        """Closes each connection as soon as its messages have been acknowledged."""
        self.shut_down(_DRAIN_S)


class MqttWebSocketServer(MqttServer):
    """Serves MQTT over WebSocket, at any path."""

    def __init__(self, node: ServerParts, port: Port) -> None:
        super().__init__(node, port, "mqtt_websocket")
        self._origins = OriginPolicy(node.config, self.name)

    def new_connection(self) -> MqttConnection:
        return MqttWebSocketConnection(self, self._origins)

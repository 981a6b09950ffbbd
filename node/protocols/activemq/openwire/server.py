"""Serves OpenWire on a node."""

from __future__ import annotations

from node.protocols.activemq.destinations.service import Destinations
from node.protocols.activemq.openwire.connection import LOGIN_S_MAX, OpenWireConnection
from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ProtocolServer, ServerParts

RECEIVING_BYTES_MAX = 128 << 20


class OpenWireServer(ProtocolServer):
    """To the listener, a connection is idle until it has logged in."""

    closes_on_drain = True

    def __init__(self, node: ServerParts, port: Port) -> None:
        budget = MemoryBudget(node.sending, node.input, receiving_bytes_max=RECEIVING_BYTES_MAX)
        super().__init__("openwire", node, port, idle_s=LOGIN_S_MAX, budget=budget)
        self.destinations = Destinations(node, self.tasks)

    def new_connection(self) -> OpenWireConnection:
        return OpenWireConnection(self, self.destinations)

"""Assembles the AMQP protocol of a node."""

from __future__ import annotations

import asyncio
from functools import partial

from node.api.transactions.buffer import TransactionBudget
from node.protocols.amqp.channel import AmqpModules
from node.protocols.amqp.connection import HANDSHAKE_S_MAX, AmqpConnection, SharedByConnections
from node.protocols.amqp.consuming import ChannelConsuming
from node.protocols.amqp.deliveries import NodeDeliveries
from node.protocols.amqp.parts import AmqpParts
from node.protocols.amqp.publishing import ChannelPublishing
from node.protocols.amqp.topology import TopologyMethods
from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ProtocolServer, ServerParts

RECEIVING_BYTES_MAX = 128 << 20


class AmqpServer(ProtocolServer):
    """Serves AMQP 0-9-1. To the listener, a connection is idle until it is open."""

    closes_on_drain = True

    def __init__(self, node: ServerParts, port: Port) -> None:
        budget = MemoryBudget(node.sending, node.input, receiving_bytes_max=RECEIVING_BYTES_MAX)
        super().__init__("amqp", node, port, idle_s=HANDSHAKE_S_MAX, budget=budget)
        parts = AmqpParts(api=node.api, node=node, counted=self.counted, tasks=self.tasks)
        self.transaction_budget = TransactionBudget()
        publishing = partial(ChannelPublishing, parts, budget=self.transaction_budget)
        self.deliveries = NodeDeliveries()
        consuming = partial(ChannelConsuming, parts, node=self.deliveries)
        modules = AmqpModules(publishing, consuming, TopologyMethods(parts))
        self.shared = SharedByConnections(parts, modules)

    def new_connection(self) -> asyncio.Protocol:
        return AmqpConnection(self, self.shared)

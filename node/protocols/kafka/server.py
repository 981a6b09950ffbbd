"""Assembles the Kafka APIs of a node."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from node.base import startup
from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.proxy_stream import ProxyPolicy
from node.protocols.connection.server import ProtocolServer, ServerParts
from node.protocols.kafka.admin.acl_admin import AclRequests
from node.protocols.kafka.admin.cluster_admin import ClusterRequests
from node.protocols.kafka.admin.config_admin import ConfigRequests
from node.protocols.kafka.admin.group_admin import KafkaGroupAdmin
from node.protocols.kafka.admin.placement_admin import PlacementRequests
from node.protocols.kafka.admin.share_offset_admin import KafkaShareOffsets
from node.protocols.kafka.admin.topic_admin import TopicRequests
from node.protocols.kafka.admin.transaction_admin import KafkaTransactionAdmin
from node.protocols.kafka.admin.user_admin import UserRequests
from node.protocols.kafka.brokers import KafkaBrokers
from node.protocols.kafka.connection import KafkaConnection
from node.protocols.kafka.consumer_groups import KafkaConsumerGroups
from node.protocols.kafka.coordinators import KafkaCoordinators
from node.protocols.kafka.fetch import KafkaFetch
from node.protocols.kafka.group_members import KafkaGroupMembers
from node.protocols.kafka.group_offsets import KafkaGroupOffsets
from node.protocols.kafka.log_offsets import KafkaLogOffsets
from node.protocols.kafka.metadata import MetadataRequests
from node.protocols.kafka.negotiation import Negotiation
from node.protocols.kafka.produce import KafkaProduce
from node.protocols.kafka.routes import KafkaRoute
from node.protocols.kafka.shares.requests import KafkaShares
from node.protocols.kafka.transactions import KafkaTransactions

logger = logging.getLogger(__name__)

RECEIVING_BYTES_MAX = 128 << 20


class KafkaServer(ProtocolServer):
    """Serves the Kafka protocol. It accepts connections and requests while the node drains."""

    def __init__(self, node: ServerParts, port: Port) -> None:
        idle_s = node.config.kafka_idle_ms / 1000
        budget = MemoryBudget(node.sending, node.input, receiving_bytes_max=RECEIVING_BYTES_MAX)
        super().__init__("kafka", node, port, idle_s=idle_s, budget=budget)
        advertised = {one.name: one.advertise for one in node.config.extra_kafka_listeners}
        advertised["kafka"] = node.config.kafka_advertise
        self._brokers = {
            listener: KafkaBrokers(node.api, node.config.node_id, listener, endpoint)
            for listener, endpoint in advertised.items()
        }
        self.routes: dict[int, KafkaRoute] = {}
        self.modules = [
            Negotiation(self, self.routes),
            MetadataRequests(self, self._brokers["kafka"]),
            TopicRequests(self),
            ConfigRequests(self),
            ClusterRequests(self),
            PlacementRequests(self),
            AclRequests(self),
            UserRequests(self),
            KafkaProduce(self),
            KafkaFetch(self),
            KafkaShares(self),
            KafkaLogOffsets(self),
            KafkaCoordinators(self),
            KafkaGroupMembers(self),
            KafkaConsumerGroups(self),
            KafkaGroupOffsets(self),
            KafkaGroupAdmin(self),
            KafkaShareOffsets(self),
            KafkaTransactions(self),
            KafkaTransactionAdmin(self),
        ]
        for module in self.modules:
            self.routes.update((route.request.API_KEY, route) for route in module.routes())

    def new_connection(self, listener: str = "kafka") -> KafkaConnection:
        return KafkaConnection(self, self.routes, self._brokers[listener])

    async def start(self, endpoint: str) -> None:
        """Also opens the extra listeners, and raises StartupError if one of them fails."""
        await super().start(endpoint)
        config = self.node.config
        for extra in config.extra_kafka_listeners:
            proxy = ProxyPolicy.of(config, extra.name) or ProxyPolicy.of(config, "kafka")
            new_connection = partial(self.new_connection, extra.name)
            with startup.listening("kafka_extra_listen", extra.listen):
                await self.listener.listen(extra.listen, new_connection, proxy)
            logger.info("this node serves the listener %s at %s", extra.name, extra.listen)

    def start_tasks(self) -> None:
        super().start_tasks()
        for module in self.modules:
            module.start()

    def start_draining(self) -> None:
        for module in self.modules:
            module.start_draining()
        for connection in self.connections:
            assert isinstance(connection, KafkaConnection)
            connection.end_wait()

    async def stop_serving(self, *, grace_s: float) -> None:
        until = asyncio.get_running_loop().time() + grace_s
        await super().stop_serving(grace_s=grace_s)
        for module in self.modules:
            await module.finish(max(0, until - asyncio.get_running_loop().time()))

"""Runs the servers of wire protocols on simulated nodes."""

import itertools
from dataclasses import replace
from pathlib import Path

from cluster.interfaces import StorageError
from node.base.config import NodeConfig
from node.protocols.activemq.openwire.server import OpenWireServer
from node.protocols.activemq.stomp.server import StompServer, StompWebSocketServer
from node.protocols.amqp10.server import AmqpPortServer
from node.protocols.connection.budget import NodeInput
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ServerParts
from node.protocols.kafka.server import KafkaServer
from node.protocols.mqtt.server import MqttServer
from node.protocols.redis.server import RedisServer
from tests.simulation.cluster import SimCluster, SimNode

# Simulated clients bypass the listener.
NO_PORT = Port(connections_max=0)

SERVERS = {
    "stomp": StompServer,
    "stomp_websocket": StompWebSocketServer,
    "redis": RedisServer,
    "openwire": OpenWireServer,
    "mqtt": MqttServer,
    "kafka": KafkaServer,
    "amqp": AmqpPortServer,
}


def server_parts(node, broker, **settings):
    run = node.runs

    def task_failed(name, error):
        # A process that has crashed would not close its connections, which reads the catalog.
        if run != node.crashed_run or not isinstance(error, StorageError):
            node.cluster.task_failed(name, error)

    config = NodeConfig(node_id=node.node_id, data_dir=Path("unused"), **settings)
    return ServerParts(
        config=config,
        version="1.0.0",
        api=node.services.api,
        counters=broker.counters,
        registry=node.services.connections,
        cluster_id=lambda: "simulated",
        wall_ms=node.clock.wall_ms,
        random_bytes=node.cluster.random.randbytes,
        on_failure=task_failed,
        running_clock=broker.cluster.running_clock,
        input=NodeInput(config.process_memory_limit),
        warnings=node.services.warnings,
        withdrawal=broker.cluster.disk.withdrawal,
    )


class ProtocolNode(SimNode):
    """Has an attribute such as `amqp` for each protocol of its cluster. It holds the server, or
    None while the node accepts no connections."""

    def __init__(self, cluster, node_id):
        super().__init__(cluster, node_id)
        for name in cluster.protocols:
            setattr(self, name, None)

    def _serve_clients(self, broker):
        cluster = self.cluster
        settings = dict(cluster.settings)
        if "kafka" in cluster.protocols:
            endpoints = {"kafka": self.client_endpoint.replace(":9400", ":9092")}
            settings["kafka_advertise"] = endpoints["kafka"]
            if extra := cluster.extra_kafka_listeners.get(self.node_id):
                settings |= {"kafka_listen": endpoints["kafka"], "kafka_extra_listen": extra}
                endpoints |= {f"kafka:{name}": endpoint for name, endpoint in extra.items()}
            cluster.service_options = replace(cluster.service_options, protocol_endpoints=endpoints)
        super()._serve_clients(broker)
        parts = server_parts(self, broker, **settings)
        for name in cluster.protocols:
            server = SERVERS[name](parts, NO_PORT)
            server.start_tasks()
            setattr(self, name, server)

    def _stop_listening(self):
        """Returns the servers that were listening."""
        servers = [getattr(self, name) for name in reversed(self.cluster.protocols)]
        for name in self.cluster.protocols:
            setattr(self, name, None)
        return [server for server in servers if server is not None]

    async def _end(self, broker):
        for server in self._stop_listening():
            await server.close()
        await super()._end(broker)

    async def stop(self):
        servers = self._stop_listening()
        self.services.start_draining()
        for server in servers:
            server.start_draining()
        self.broker.cluster.start_draining()
        await self.broker.hand_over_leaderships(within_s=5.0)
        for server in servers:
            await server.stop_serving(grace_s=self.cluster.stop_grace_s)
            await server.close()
        await super().stop()


class ProtocolCluster(SimCluster):
    """Serves `protocols`, which are keys of SERVERS. `settings` are fields of NodeConfig."""

    node_type = ProtocolNode
    protocols = ()
    stop_grace_s = 1.0

    def __init__(self, random, *, settings=None, **options):
        super().__init__(random, **options)
        self.settings = settings or {}
        databases = self.settings.get("redis_databases", ())
        self.service_options = replace(self.service_options, redis_databases=databases)
        self.extra_kafka_listeners = {}  # the value of `kafka_extra_listen`, by node id
        self._ports = itertools.count(1)

    def new_peer(self, host="10.0.0.1"):
        """Returns the address of a new client."""
        return host, next(self._ports)

"""Provides what the server of a wire protocol needs on a simulated node."""

from pathlib import Path

from node.base.config import NodeConfig
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ServerParts

# Simulated clients bypass the listener.
NO_PORT = Port(connections_max=0)


def server_parts(node, broker, **settings):
    return ServerParts(
        config=NodeConfig(node_id=node.node_id, data_dir=Path("unused"), **settings),
        version="1.0.0",
        api=node.services.api,
        counters=broker.counters,
        registry=node.services.connections,
        cluster_id=lambda: "simulated",
        wall_ms=node.clock.wall_ms,
        random_bytes=node.cluster.random.randbytes,
        on_failure=node.cluster.task_failed,
    )

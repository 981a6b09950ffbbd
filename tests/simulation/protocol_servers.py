"""Provides what the server of a wire protocol needs on a simulated node."""

from pathlib import Path

from cluster.interfaces import StorageError
from node.base.config import NodeConfig
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ServerParts

# Simulated clients bypass the listener.
NO_PORT = Port(connections_max=0)


def server_parts(node, broker, **settings):
    run = node.runs

    def task_failed(name, error):
        # A process that has crashed would not close its connections, which reads the catalog.
        if run != node.crashed_run or not isinstance(error, StorageError):
            node.cluster.task_failed(name, error)

    return ServerParts(
        config=NodeConfig(node_id=node.node_id, data_dir=Path("unused"), **settings),
        version="1.0.0",
        api=node.services.api,
        counters=broker.counters,
        registry=node.services.connections,
        cluster_id=lambda: "simulated",
        wall_ms=node.clock.wall_ms,
        random_bytes=node.cluster.random.randbytes,
        on_failure=task_failed,
    )

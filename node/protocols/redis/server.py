"""Serves the Redis protocol on a node."""

from __future__ import annotations

from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ProtocolServer, ServerParts
from node.protocols.redis.connection import RedisConnection
from node.protocols.redis.session import SharedBySessions
from node.protocols.redis.table import COMMANDS

RECEIVING_BYTES_MAX = 96 << 20
# This applies only until a connection has logged in, which its first command usually does.
UNUSED_S_MAX = 3_600.0


class RedisServer(ProtocolServer):
    """Accepts connections and commands while the node drains, as clients know no other node."""

    def __init__(self, node: ServerParts, port: Port) -> None:
        budget = MemoryBudget(receiving_bytes_max=RECEIVING_BYTES_MAX)
        super().__init__("redis", node, port, idle_s=UNUSED_S_MAX, budget=budget)
        self._shared = SharedBySessions(COMMANDS, node.wall_ms())

    def new_connection(self) -> RedisConnection:
        return RedisConnection(self, self._shared)

"""Lists the Redis commands that a node serves, and creates their connections."""

from __future__ import annotations

from node.protocols.connection.budget import MemoryBudget
from node.protocols.connection.listener import Port
from node.protocols.connection.server import ProtocolServer, ServerParts
from node.protocols.redis import (
    connection_commands,
    entry_adding,
    entry_changes,
    entry_following,
    entry_reading,
    group_admin,
    group_info,
    group_reading,
    group_settling,
    key_commands,
    key_expiry,
    pubsub,
    server_commands,
    transactions,
)
from node.protocols.redis.command import Command
from node.protocols.redis.connection import RedisConnection
from node.protocols.redis.session import SharedBySessions

RECEIVING_BYTES_MAX = 128 << 20
# This applies only until a connection has logged in, which its first command usually does.
UNUSED_S_MAX = 3_600.0

_FIRST = (1, 1)
_SECOND = (2, 2)

_XINFO = (
    Command("xinfo|stream", -3, entry_reading.xinfo_stream, "readonly", _SECOND),
    Command("xinfo|groups", 3, group_info.xinfo_groups, "readonly", _SECOND),
    Command("xinfo|consumers", 4, group_info.xinfo_consumers, "readonly", _SECOND),
)
_XGROUP = (
    Command("xgroup|create", -5, group_admin.xgroup_create, "write denyoom", _SECOND),
    Command("xgroup|setid", -5, group_admin.xgroup_setid, "write", _SECOND),
    Command("xgroup|destroy", 4, group_admin.xgroup_destroy, "write", _SECOND),
    Command("xgroup|createconsumer", 5, group_admin.xgroup_consumer, "write denyoom", _SECOND),
    Command("xgroup|delconsumer", 5, group_admin.xgroup_consumer, "write", _SECOND),
)
_STREAM_COMMANDS = (
    Command("xadd", -5, entry_adding.xadd, "write denyoom fast", _FIRST),
    Command("xlen", 2, entry_reading.xlen, "readonly fast", _FIRST),
    Command("xrange", -4, entry_reading.xrange, "readonly", _FIRST),
    Command("xrevrange", -4, entry_reading.xrevrange, "readonly", _FIRST),
    Command("xread", -4, entry_following.xread, "readonly blocking movablekeys"),
    Command("xtrim", -4, entry_changes.xtrim, "write", _FIRST),
    Command("xdel", -3, entry_changes.xdel, "write fast", _FIRST),
    Command("xdelex", -5, entry_changes.xdelex, "write fast", _FIRST),
    Command("xsetid", -3, entry_changes.xsetid, "write denyoom fast", _FIRST),
    Command("xcfgset", -2, entry_changes.xcfgset, "write fast", _FIRST),
    Command("xidmprecord", 5, entry_changes.xidmprecord, "write denyoom fast", _FIRST),
    Command("xinfo", -2, None, subcommands=_XINFO),
    Command("xgroup", -2, None, subcommands=_XGROUP),
    Command("xreadgroup", -7, group_reading.xreadgroup, "write blocking movablekeys"),
    Command("xack", -4, group_settling.xack, "write fast", _FIRST),
    Command("xackdel", -6, group_settling.xackdel, "write fast", _FIRST),
    Command("xnack", -7, group_settling.xnack, "write fast", _FIRST),
    Command("xpending", -3, group_info.xpending, "readonly", _FIRST),
    Command("xclaim", -6, group_settling.xclaim, "write fast", _FIRST),
    Command("xautoclaim", -6, group_settling.xautoclaim, "write fast", _FIRST),
)

# The keys are the names in upper case.
COMMANDS = {
    command.name.upper().encode(): command
    for command in (
        *_STREAM_COMMANDS,
        *key_commands.COMMANDS,
        *key_expiry.COMMANDS,
        *pubsub.COMMANDS,
        *transactions.COMMANDS,
        *connection_commands.COMMANDS,
        *server_commands.COMMANDS,
    )
}


class RedisServer(ProtocolServer):
    """Accepts connections and commands while the node drains, as clients know no other node."""

    def __init__(self, node: ServerParts, port: Port) -> None:
        budget = MemoryBudget(node.sending, node.input, receiving_bytes_max=RECEIVING_BYTES_MAX)
        super().__init__("redis", node, port, idle_s=UNUSED_S_MAX, budget=budget)
        self._shared = SharedBySessions(COMMANDS, node.wall_ms())

    def new_connection(self) -> RedisConnection:
        return RedisConnection(self, self._shared)

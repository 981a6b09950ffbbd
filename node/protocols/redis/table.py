"""Lists the commands that the listener serves."""

from __future__ import annotations

from collections.abc import Sequence

from node.protocols.redis import (
    connection_commands,
    entry_adding,
    entry_changes,
    entry_following,
    entry_reading,
    group_commands,
    key_commands,
    server_commands,
    transactions,
)
from node.protocols.redis.command import Command
from node.protocols.redis.handlers import Reply, Session

_FIRST, _SECOND = (1, 1), (2, 2)


async def _xinfo_stream(session: Session, args: Sequence[bytes]) -> Reply:
    return await entry_reading.xinfo_stream(session, args, group_commands.full_groups)


def _for_groups(name: str, arity: int, flags: str, keys: tuple[int, int] = _FIRST) -> Command:
    return Command(name, arity, group_commands.HANDLERS[name], flags, keys)


_XINFO = (
    Command("xinfo|stream", -3, _xinfo_stream, "readonly", _SECOND),
    _for_groups("xinfo|groups", 3, "readonly", _SECOND),
    _for_groups("xinfo|consumers", 4, "readonly", _SECOND),
)
_XGROUP = (
    _for_groups("xgroup|create", -5, "write denyoom", _SECOND),
    _for_groups("xgroup|setid", -5, "write", _SECOND),
    _for_groups("xgroup|destroy", 4, "write", _SECOND),
    _for_groups("xgroup|createconsumer", 5, "write denyoom", _SECOND),
    _for_groups("xgroup|delconsumer", 5, "write", _SECOND),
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
    _for_groups("xreadgroup", -7, "write blocking movablekeys", (0, 0)),
    _for_groups("xack", -4, "write fast"),
    _for_groups("xackdel", -6, "write fast"),
    _for_groups("xnack", -7, "write fast"),
    _for_groups("xpending", -3, "readonly"),
    _for_groups("xclaim", -6, "write fast"),
    _for_groups("xautoclaim", -6, "write fast"),
)

# The keys are the names in upper case.
COMMANDS = {
    command.name.upper().encode(): command
    for command in (
        *_STREAM_COMMANDS,
        *key_commands.COMMANDS,
        *transactions.COMMANDS,
        *connection_commands.COMMANDS,
        *server_commands.COMMANDS,
    )
}

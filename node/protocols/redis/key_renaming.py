"""Implements RENAME and RENAMENX."""

from __future__ import annotations

from collections.abc import Sequence

from node.base.rpc.errors import ignoring
from node.protocols.redis.command import Command
from node.protocols.redis.handlers import OK, CommandError, Reply
from node.protocols.redis.key_commands import check_deletable, deadline_of, find_topics
from node.protocols.redis.session import ClientSession
from node.v1.definitions_pb2 import RenameStreamRequest

_NO_KEY = "ERR no such key"


async def _move(session: ClientSession, args: Sequence[bytes], *, replaces: bool) -> bool:
    """Returns whether the stream has got another name."""
    key, new_key = args
    source, target = await find_topics(session, args)
    # Asking for the deadline also waits for the deletion of a key that has expired.
    if source is None or await deadline_of(session, source) is None:
        raise CommandError(_NO_KEY)
    if key == new_key:
        return False
    check_deletable(session, key, source, "be renamed")
    if target is None or await deadline_of(session, target) is None:
        session.refuse_future_partition(new_key)
    elif replaces:
        check_deletable(session, new_key, target, "be replaced")
    else:
        return False
    request = RenameStreamRequest(
        name=source.name, new_name=session.topic_name(new_key), redis_key=new_key, replaces=replaces
    )
    with ignoring("TOPIC_NOT_FOUND", "TOPIC_REPLACED"):
        return await session.api.stream_renaming.rename(request, session.new_context())
    raise CommandError(_NO_KEY)


async def _rename(session: ClientSession, args: Sequence[bytes]) -> Reply:
    await _move(session, args, replaces=True)
    return OK


async def _renamenx(session: ClientSession, args: Sequence[bytes]) -> Reply:
    return int(await _move(session, args, replaces=False))


COMMANDS = (
    Command("rename", 3, _rename, "write", (1, 2)),
    Command("renamenx", 3, _renamenx, "write fast", (1, 2)),
)

"""Implements the commands that find, rename and delete keys. A key names a topic or a partition."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from itertools import compress

from node.api.redis_streams.keys import Topic, key_of_stream
from node.base.rpc.errors import ignoring
from node.base.rpc.fan_out import ask_each
from node.base.work.steps import mapped, slices
from node.protocols.redis import key_listing
from node.protocols.redis.command import ALL_KEYS, Command
from node.protocols.redis.handlers import (
    NO_SUCH_KEY,
    OK,
    SYNTAX,
    CommandError,
    Reply,
    unless_missing,
)
from node.protocols.redis.replies import quoted, status
from node.protocols.redis.session import DATABASES, ClientSession
from node.v1.definitions_pb2 import RenameStreamRequest
from node.v1.entries_pb2 import StreamDeadline

_PARALLEL_DELETIONS = 16
_DEADLINE_WAIT_S = 3.0


async def find_topics(session: ClientSession, keys: Sequence[bytes]) -> list[Topic | None]:
    """Returns the topic of each key, which may name a partition or a whole topic."""
    context = session.new_context()
    await session.keys.catch_up(context)

    def topic_name(key: bytes) -> str:
        name = session.topic_name(key)
        partition = None if session.keys.partitions(name, context) else session.partition_of(key)
        return name if partition is None else partition[0]

    names = await session.api.work.run(mapped(topic_name, keys))
    return await session.keys.find(names, context)


async def deadline_of(session: ClientSession, topic: Topic) -> StreamDeadline | None:
    """Returns None if the topic has expired."""
    return await unless_missing(session.api.stream_entries.deadline(topic, session.new_context()))


async def _unexpired(session: ClientSession, topics: Iterable[Topic | None]) -> set[str]:
    """Returns the names of the topics that have not expired. A stream without a leader is
    included, so that it can be deleted."""

    async def remains(topic: Topic) -> bool:
        with suppress(TimeoutError), ignoring("NO_LEADER"):
            async with asyncio.timeout(_DEADLINE_WAIT_S):
                return await deadline_of(session, topic) is not None
        return True

    by_name = {topic.name: topic for topic in topics if topic is not None}
    answers = await ask_each(list(by_name.values()), remains)
    return set(compress(by_name, answers))


async def _exists(session: ClientSession, args: Sequence[bytes]) -> int:
    topics = await find_topics(session, args)
    names = await _unexpired(session, topics)
    return sum(topic is not None and topic.name in names for topic in topics)


async def _type(session: ClientSession, args: Sequence[bytes]) -> Reply:
    return status("stream" if await _exists(session, args) else "none")


def check_deletable(
    session: ClientSession, key: bytes, topic: Topic, action: str, advice: str = ""
) -> None:
    """Raises CommandError unless the key names a whole stream that was created through Redis.

    The error says "cannot ACTION", and adds `advice` for a topic of another protocol.
    """
    if key_of_stream(topic) is None:
        text = f"ERR '{quoted(key)}' was not created through Redis, and cannot {action}"
        raise CommandError(f"{text}; {advice}" if advice else text)
    if topic.name != session.topic_name(key):
        raise CommandError(
            f"ERR '{quoted(key)}' is one partition of the stream '{quoted(_stream_of(key))}',"
            f" and cannot {action} alone"
        )


def _stream_of(partition_key: bytes) -> bytes:
    return partition_key.rpartition(b"#")[0]


async def _del(session: ClientSession, args: Sequence[bytes]) -> Reply:
    topics = {}
    given = set(args)
    for key, topic in zip(args, await find_topics(session, args), strict=True):
        if topic is not None:
            # KEYS lists `KEY` and its partitions `KEY#N`, so DEL accepts them together.
            if key_of_stream(topic) is None or _stream_of(key) not in given:
                check_deletable(session, key, topic, "be deleted", "use 'quorumq topic delete'")
            await session.keys.require_unprotected(topic, session.new_context())
            topics[topic.name] = topic
            await asyncio.sleep(0)
    names = await _unexpired(session, topics.values())
    return await _delete(session, [topic for name, topic in topics.items() if name in names])


async def _delete(session: ClientSession, topics: Iterable[Topic]) -> int:
    count = 0
    for batch in slices(list(topics), _PARALLEL_DELETIONS):
        deleted = await ask_each(
            batch, lambda topic: session.keys.delete(topic, session.new_context())
        )
        count += sum(deleted)
    return count


async def _flush(session: ClientSession, args: Sequence[bytes], namespaces: list[str]) -> Reply:
    if len(args) > 1 or (args and args[0].lower() not in (b"sync", b"async")):
        raise CommandError(SYNTAX)
    await session.keys.catch_up(session.new_context())
    context = session.new_context()
    await session.keys.admit_listing(context)

    async def streams() -> AsyncIterator[Topic]:
        for namespace in dict.fromkeys(namespaces):
            async for rows in session.keys.topics(namespace, [""]):
                if key_of_stream(rows.topic) is not None and context.may_list(rows.topic.name):
                    yield rows.topic

    async for topic in streams():  # A refused command deletes nothing.
        await session.keys.require_unprotected(topic, context)
    batch: list[Topic] = []
    async for topic in streams():
        batch.append(topic)
        if len(batch) == _PARALLEL_DELETIONS:
            await _delete(session, batch)
            batch = []
    await _delete(session, batch)
    return OK


async def _flushdb(session: ClientSession, args: Sequence[bytes]) -> Reply:
    return await _flush(session, args, [session.namespace])


async def _flushall(session: ClientSession, args: Sequence[bytes]) -> Reply:
    return await _flush(session, args, [session.namespace_of(n) for n in range(DATABASES)])


async def _move(session: ClientSession, args: Sequence[bytes], *, replaces: bool) -> bool:
    """Implements RENAME and RENAMENX. Returns whether the stream was renamed."""
    key, new_key = args
    source, target = await find_topics(session, args)
    # Asking for the deadline also waits for the deletion of a key that has expired.
    if source is None or await deadline_of(session, source) is None:
        raise CommandError(NO_SUCH_KEY)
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
    raise CommandError(NO_SUCH_KEY)


async def _rename(session: ClientSession, args: Sequence[bytes]) -> Reply:
    await _move(session, args, replaces=True)
    return OK


async def _renamenx(session: ClientSession, args: Sequence[bytes]) -> Reply:
    return int(await _move(session, args, replaces=False))


_ONE_KEY = (1, 1)
COMMANDS = (
    Command("exists", -2, _exists, "readonly fast", ALL_KEYS),
    Command("touch", -2, _exists, "readonly fast", ALL_KEYS),
    Command("type", 2, _type, "readonly fast", _ONE_KEY),
    Command("del", -2, _del, "write", ALL_KEYS),
    Command("unlink", -2, _del, "write fast", ALL_KEYS),
    Command("flushdb", -1, _flushdb, "write"),
    Command("flushall", -1, _flushall, "write"),
    Command("rename", 3, _rename, "write", (1, 2)),
    Command("renamenx", 3, _renamenx, "write fast", (1, 2)),
    *key_listing.COMMANDS,
)

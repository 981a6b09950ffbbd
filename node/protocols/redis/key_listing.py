"""Implements the commands that list and count keys. They visit topics in the order of names.

A topic with one partition has one key, and partition N of a larger one has the key `KEY#N`. A
*stream* is a topic that was created through Redis. A *shared* topic lives in a Raft group with many
others, whereas a *dedicated* one has its own groups.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from math import inf

from node.api.context import RequestContext
from node.api.redis_streams.keys import Topic, bookmark, key_of_stream
from node.base.filters.globs import compile_pattern, literal_start
from node.base.work.pace import pause_if_due
from node.protocols.redis.command import Command
from node.protocols.redis.handlers import SYNTAX, CommandError, Reply, parse_integer
from node.protocols.redis.names import key_of, text_starts
from node.protocols.redis.session import ClientSession

KEYS_MAX = 100_000  # in one reply
SCANNED_TOPICS_MIN = 1_000
SCANNED_TOPICS_MAX = 10_000
_CURSOR = re.compile(rb"[0-9]{1,20}")


def _keys_of_topic(topic: Topic, matches: Callable[[bytes], object] | None = None) -> list[bytes]:
    """Returns one key for each partition, or none if Redis clients cannot name the topic.

    The first partition of a stream has two names. A client that reads all listed keys would get its
    entries twice, so `KEY#0` stands in only if `matches` rejects the stream's own key.
    """
    key = key_of(topic.name.partition("/")[2])
    key = key_of_stream(topic) if key is None else key
    if key is None:
        return []
    if topic.partitions == 1:
        return [key]
    keys = [b"%b#%d" % (key, n) for n in range(topic.partitions)]
    if key_of_stream(topic) is not None and (matches is None or matches(key)):
        keys[0] = key
    return keys


async def _begin_listing(session: ClientSession) -> RequestContext:
    """Waits for the deletions of expired streams, and admits the listing.

    The catalog has no deadlines, so an expired key is listed until its topic is deleted.
    """
    context = session.new_context()
    await session.api.stream_entries.await_removals()
    await session.keys.admit_listing(context)
    return context


async def _matching(
    session: ClientSession, pattern: bytes, after: str = "", count: float = inf
) -> tuple[list[bytes], Topic | None]:
    """Returns the matching keys of the next `count` topics from the position `after`, and the topic
    with which to continue, or None at the end."""
    context = await _begin_listing(session)
    matches = compile_pattern(pattern).fullmatch
    keys = dict[bytes, None]()  # an ordered set, as `KEY#1` may be both a stream and a partition
    name_prefixes = text_starts(literal_start(pattern))
    async for rows in session.keys.topics(session.namespace, name_prefixes, after):
        count -= 1
        if count < 0 or len(keys) > KEYS_MAX:
            return list(keys), rows.topic
        if not context.may_list(rows.topic.name):
            continue
        for key in _keys_of_topic(rows.topic, matches):
            if matches(key):
                keys[key] = None
            await pause_if_due()
    return list(keys), None


async def count_keys(session: ClientSession, namespace: str, context: RequestContext) -> int:
    """Counts the keys that an admitted caller may see, without waiting for recent changes."""
    # If the shared topics are too many to visit, this is their number, and each counts as one key.
    unvisited = session.keys.uncounted(namespace) if context.may_list_all() else 0
    plain_count = 0  # keys without `#`
    numbered: set[bytes] = set()  # `KEY#1` counts once, even if both a stream and a partition.

    async def visit(topic: Topic) -> None:
        nonlocal plain_count
        keys = _keys_of_topic(topic) if context.may_list(topic.name) else []
        numbered.update(key for key in keys if b"#" in key)
        await pause_if_due()
        plain_count += sum(b"#" not in key for key in keys)

    if unvisited:
        for topic in session.keys.dedicated_topics(namespace):
            await visit(topic)
    else:
        async for rows in session.keys.topics(namespace, [""]):
            await visit(rows.topic)
    return unvisited + plain_count + len(numbered)


async def _keys(session: ClientSession, args: Sequence[bytes]) -> Reply:
    keys, _ = await _matching(session, args[0])
    if len(keys) > KEYS_MAX:
        raise CommandError(f"ERR more than {KEYS_MAX} keys match; use SCAN")
    return keys


async def _dbsize(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    return await count_keys(session, session.namespace, await _begin_listing(session))


async def _randomkey(session: ClientSession, _args: Sequence[bytes]) -> Reply:
    """Chooses among the first keys after a random one if there are very many."""
    random = int.from_bytes(session.node.random_bytes(8))
    after = session.keys.random_start(session.namespace, random)
    count = SCANNED_TOPICS_MIN if session.keys.uncounted(session.namespace) else inf
    keys, following = await _matching(session, b"*", after, count)
    has_skipped_topics = after or following
    if not keys and has_skipped_topics:
        keys, _ = await _matching(session, b"*")
    return keys[random % len(keys)] if keys else None


async def _scan(session: ClientSession, args: Sequence[bytes]) -> Reply:
    """The cursor stands for the next topic, so any node can continue a scan. If that topic is
    deleted between two calls, the scan starts over and repeats keys, as Redis may."""
    cursor = int(args[0]) if _CURSOR.fullmatch(args[0]) else None
    if cursor is None or cursor >= 1 << 64:
        raise CommandError("ERR invalid cursor")
    pattern, count, kind = _scan_options(args)
    if cursor:  # The cursor may come from a node with a newer catalog.
        await session.keys.admit_listing(session.new_context())
    after = session.keys.resume(cursor) if kind == b"stream" else None
    if after is None:
        return [b"0", []]
    count = min(max(count, SCANNED_TOPICS_MIN), SCANNED_TOPICS_MAX)
    keys, following = await _matching(session, pattern, after, count)
    next_cursor = bookmark(following) if following else 0
    return [b"%d" % next_cursor, keys]


def _scan_options(args: Sequence[bytes]) -> tuple[bytes, int, bytes]:
    """Returns the values of MATCH, COUNT and TYPE, which follow the cursor."""
    pattern = b"*"
    count = 1
    kind = b"stream"
    for at in range(1, len(args), 2):
        option = args[at].lower() if at + 1 < len(args) else b""
        if option == b"match":
            pattern = args[at + 1]
        elif option == b"type":
            kind = args[at + 1].lower()
        elif option == b"count":
            count = parse_integer(args[at + 1])
            if count < 1:
                raise CommandError(SYNTAX)
        else:
            raise CommandError(SYNTAX)
    return pattern, count, kind


COMMANDS = (
    Command("keys", 2, _keys, "readonly"),
    Command("scan", -2, _scan, "readonly"),
    Command("dbsize", 1, _dbsize, "readonly fast"),
    Command("randomkey", 1, _randomkey, "readonly"),
)

"""Implements XPENDING, XINFO GROUPS, XINFO CONSUMERS and the groups of XINFO STREAM FULL."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from node.api.redis_streams.groups import (
    ID_MAX,
    READ_ENTRIES_MAX,
    GroupRef,
    id_message,
    id_of,
    ids_of,
)
from node.protocols.redis.entry_ids import format_id, parse_range
from node.protocols.redis.group_names import (
    CONSUMER_NAME_BYTES_MAX,
    group_name,
    group_ref,
    requiring_group,
)
from node.protocols.redis.handlers import (
    INTEGER_MAX,
    NO_SUCH_KEY,
    NULL_ARRAY,
    SYNTAX,
    CommandError,
    Reply,
    Session,
    parse_integer,
)
from node.protocols.redis.pacing import mapped
from node.v1 import pending_pb2 as pb

LISTED_MAX = 100_000  # pending entries in one reply

_PAGE_ENTRIES = 2_000
_TOO_LONG = f"ERR the reply would list more than {LISTED_MAX} pending entries; ask for fewer"


class _Listed(NamedTuple):
    """`delivered_at_ms` and `idle_ms` are -1 for an entry without a consumer."""

    id: bytes
    consumer: bytes
    delivered_at_ms: int
    idle_ms: int
    deliveries: int


async def xpending(session: Session, args: Sequence[bytes]) -> Reply:
    if len(args) == 2:
        return await _summary(session, args[0], args[1])
    query, rest = pb.PendingQuery(), args[2:]
    if not 3 <= len(rest) <= 6:
        raise CommandError(SYNTAX)
    if rest[0].lower() == b"idle":
        query.min_idle_ms, rest = max(0, parse_integer(rest[1])), rest[2:]
        if len(rest) < 3:
            raise CommandError(SYNTAX)
    count = max(0, parse_integer(rest[2]))
    first, last = parse_range(rest[0], rest[1])
    if len(rest) > 3:
        query.consumer = rest[3][: CONSUMER_NAME_BYTES_MAX + 1]
    with requiring_group(args[0], args[1]):
        found = await _list(
            session, group_ref(session, args[0], args[1]), query, count, first, last
        )
    rows = mapped(lambda one: [one.id, one.consumer, one.idle_ms, one.deliveries], found, 1)
    return await session.api.work.run(rows)


async def _summary(session: Session, key: bytes, group: bytes) -> Reply:
    with requiring_group(key, group):
        info, _ = await _one_group(session, key, group)
    if not info.pending:
        return [0, None, None, NULL_ARRAY]
    return [
        info.pending,
        format_id(id_of(info.first_pending)),
        format_id(id_of(info.last_pending)),
        [[one.name, b"%d" % one.pending] for one in info.consumers if one.pending],
    ]


async def xinfo_groups(session: Session, args: Sequence[bytes]) -> Reply:
    """`args` begins with the subcommand."""
    return [
        {
            b"name": name,
            b"consumers": info.consumer_count,
            b"pending": info.pending,
            **_position(info),
        }
        for name, _, info in await _all_groups(session, args[1], with_consumers=False)
    ]


async def xinfo_consumers(session: Session, args: Sequence[bytes]) -> Reply:
    """`args` begins with the subcommand."""
    with requiring_group(args[1], args[2], NO_SUCH_KEY):
        info, now_ms = await _one_group(session, args[1], args[2])
    return [
        {
            b"name": one.name,
            b"pending": one.pending,
            b"idle": max(0, now_ms - one.seen_at_ms),
            b"inactive": _since(one.active_at_ms, now_ms),
        }
        for one in info.consumers
    ]


async def full_groups(session: Session, key: bytes, count: int) -> Reply:
    """Lists at most `count` pending entries of each group and consumer, or all if it is 0."""
    replies, count, room = [], count or INTEGER_MAX, LISTED_MAX
    for name, ref, info in await _all_groups(session, key, with_consumers=True):
        room -= min(count, info.pending) + sum(min(count, one.pending) for one in info.consumers)
        if room < -LISTED_MAX:
            raise CommandError(_TOO_LONG)
        with requiring_group(key, name):
            replies.append({b"name": name, **await _full_group(session, ref, info, count)})
    return replies


async def _full_group(
    session: Session, ref: GroupRef, info: pb.GroupInfo, count: int
) -> dict[bytes, Reply]:
    wanted = max(count, READ_ENTRIES_MAX) if info.pending <= READ_ENTRIES_MAX else count
    listed = await _list(session, ref, pb.PendingQuery(), wanted)
    by_consumer: dict[bytes, list[_Listed]] = {}
    for entry in listed:
        if entry.delivered_at_ms >= 0:
            by_consumer.setdefault(entry.consumer, []).append(entry)
    consumers: list[Reply] = []
    for one in info.consumers:
        if len(consumers) % _PAGE_ENTRIES == _PAGE_ENTRIES - 1:
            await asyncio.sleep(0)
        if len(own := by_consumer.get(one.name, [])[:count]) < min(count, one.pending):
            own = await _list(session, ref, pb.PendingQuery(consumer=one.name), count)
        consumers.append(
            {
                b"name": one.name,
                b"seen-time": one.seen_at_ms,
                b"active-time": one.active_at_ms,
                b"pel-count": one.pending,
                b"pending": [[entry.id, entry.delivered_at_ms, entry.deliveries] for entry in own],
            }
        )
    return {
        **_position(info),
        b"pel-count": info.pending,
        b"nacked-count": info.unowned,
        b"pending": [
            [entry.id, entry.consumer, max(0, entry.delivered_at_ms), entry.deliveries]
            for entry in listed[:count]
        ],
        b"consumers": consumers,
    }


def _position(info: pb.GroupInfo) -> dict[bytes, Reply]:
    return {
        b"last-delivered-id": format_id(id_of(info.last_id)),
        b"entries-read": min(info.entries_read, INTEGER_MAX)
        if info.HasField("entries_read")
        else None,
        b"lag": info.lag if info.HasField("lag") else None,
    }


def _since(at_ms: int, now_ms: int) -> int:
    return -1 if at_ms < 0 else max(0, now_ms - at_ms)


async def _one_group(session: Session, key: bytes, group: bytes) -> tuple[pb.GroupInfo, int]:
    ref, context = group_ref(session, key, group), session.new_context()
    groups, now_ms = await session.api.stream_groups.info(ref, context, with_consumers=True)
    return groups[ref.name], now_ms


async def _all_groups(
    session: Session, key: bytes, *, with_consumers: bool
) -> list[tuple[bytes, GroupRef, pb.GroupInfo]]:
    """Returns the groups sorted by name."""
    api, ref = session.api.stream_groups, GroupRef(*session.stream(key), "")
    with requiring_group(key, b"", NO_SUCH_KEY):
        groups, _ = await api.info(ref, session.new_context(), with_consumers=with_consumers)
    found = [(group_name(name), ref._replace(name=name), info) for name, info in groups.items()]
    return sorted(found, key=lambda one: one[:2])


async def _list(
    session: Session,
    ref: GroupRef,
    query: pb.PendingQuery,
    count: int,
    first: int = 0,
    last: int = ID_MAX,
) -> list[_Listed]:
    found: list[_Listed] = []
    query.last.CopyFrom(id_message(last))
    while True:
        query.first.CopyFrom(id_message(first))
        query.count = min(count - len(found), _PAGE_ENTRIES)
        page = await session.api.stream_groups.pending(ref, query, session.new_context())
        ids, names, now_ms = list(ids_of(page.entries)), list(page.names), page.now_ms
        rows = zip(ids, page.consumers, page.delivered_at_ms, page.delivery_counts, strict=True)
        found += (
            _Listed(format_id(entry_id), names[consumer], at_ms, _since(at_ms, now_ms), deliveries)
            for entry_id, consumer, at_ms, deliveries in rows
        )
        if len(found) > LISTED_MAX:
            raise CommandError(_TOO_LONG)
        if len(found) == count or len(ids) < query.count or ids[-1] == last:
            return found
        first = ids[-1] + 1

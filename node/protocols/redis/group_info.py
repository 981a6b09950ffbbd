"""Implements XPENDING, XINFO GROUPS, XINFO CONSUMERS and the groups of XINFO STREAM FULL.

A pending entry is delivered but not yet acknowledged. Before a reply grows large,
`Session.await_room` reserves memory for it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from node.api.redis_streams.entries import UNRESERVED_BYTES_MAX
from node.api.redis_streams.groups import (
    ID_MAX,
    READ_ENTRIES_MAX,
    GroupRef,
    id_message,
    id_of,
    ids_of,
)
from node.base.work.pace import pause_if_due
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
    encoded_array,
    parse_integer,
)
from node.v1 import pending_pb2 as pb

LISTED_MAX = 100_000  # pending entries in one reply

_PAGE_ENTRIES = 2_000
_TOO_LONG = f"ERR the reply would list more than {LISTED_MAX} pending entries; ask for fewer"
# Rows are encoded at once, because the garbage collector would visit every list.
_ROW = b"*4\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n:%d\r\n:%d\r\n"  # id, consumer, time, deliveries
_CONSUMER_ROW = b"*3\r\n$%d\r\n%b\r\n:%d\r\n:%d\r\n"  # id, time, deliveries
_UNRESERVED_ROWS_MAX = UNRESERVED_BYTES_MAX // CONSUMER_NAME_BYTES_MAX


class _Listed(NamedTuple):
    """A pending entry. `delivered_at_ms` and `idle_ms` are -1 if it has no consumer."""

    id: bytes
    consumer: bytes
    delivered_at_ms: int
    idle_ms: int
    deliveries: int

    def row(self, time_ms: int) -> bytes:
        name = self.consumer
        return _ROW % (len(self.id), self.id, len(name), name, time_ms, self.deliveries)

    def consumer_row(self) -> bytes:
        return _CONSUMER_ROW % (len(self.id), self.id, self.delivered_at_ms, self.deliveries)


async def xpending(session: Session, args: Sequence[bytes]) -> Reply:
    """Implements `XPENDING key group [[IDLE ms] start end count [consumer]]`."""
    if len(args) == 2:
        return await _summary(session, args[0], args[1])
    query = pb.PendingQuery()
    rest = args[2:]
    if not 3 <= len(rest) <= 6:
        raise CommandError(SYNTAX)
    if rest[0].lower() == b"idle":
        query.min_idle_ms = max(0, parse_integer(rest[1]))
        rest = rest[2:]
        if len(rest) < 3:
            raise CommandError(SYNTAX)
    start, end, count_text = rest[:3]
    count = max(0, parse_integer(count_text))
    first, last = parse_range(start, end)
    if len(rest) > 3:  # One byte above the limit keeps a longer name from matching any consumer.
        query.consumer = rest[3][: CONSUMER_NAME_BYTES_MAX + 1]
    with requiring_group(args[0], args[1]):
        pending = _list(session, group_ref(session, args[0], args[1]), query, count, first, last)
        return encoded_array([entry.row(entry.idle_ms) async for entry in pending])


async def _summary(session: Session, key: bytes, group: bytes) -> Reply:
    with requiring_group(key, group):
        info, _ = await _one_group(session, group_ref(session, key, group))
    if not info.pending:
        return [0, None, None, NULL_ARRAY]
    return [
        info.pending,
        format_id(id_of(info.first_pending)),
        format_id(id_of(info.last_pending)),
        [
            [consumer.name, b"%d" % consumer.pending]
            for consumer in info.consumers
            if consumer.pending
        ],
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
        for name, _, info in await _all_groups(session, args[1])
    ]


async def xinfo_consumers(session: Session, args: Sequence[bytes]) -> Reply:
    """`args` begins with the subcommand."""
    with requiring_group(args[1], args[2], NO_SUCH_KEY):
        info, now_ms = await _one_group(session, group_ref(session, args[1], args[2]))
    return [
        {
            b"name": consumer.name,
            b"pending": consumer.pending,
            b"idle": max(0, now_ms - consumer.seen_at_ms),
            b"inactive": _since(consumer.active_at_ms, now_ms),
        }
        for consumer in info.consumers
    ]


async def full_groups(session: Session, key: bytes, count: int) -> Reply:
    """Lists at most `count` pending entries of each group and consumer, or all if it is 0."""
    replies = []
    count = count or INTEGER_MAX
    entries = consumers = 0  # in the reply so far
    for name, ref, _ in await _all_groups(session, key):
        with requiring_group(key, name):
            info, _ = await _one_group(session, ref)
            entries += sum(min(count, consumer.pending) for consumer in info.consumers)
            entries += min(count, info.pending)
            consumers += info.consumer_count
            if entries > 2 * LISTED_MAX:  # Each is listed under its group and under its consumer.
                raise CommandError(_TOO_LONG)
            if consumers > LISTED_MAX:
                raise CommandError(f"ERR the reply would list more than {LISTED_MAX} consumers")
            if entries + consumers > _UNRESERVED_ROWS_MAX:
                await session.await_room()
            replies.append({b"name": name, **await _full_group(session, ref, info, count)})
    return replies


async def _full_group(
    session: Session, ref: GroupRef, info: pb.GroupInfo, count: int
) -> dict[bytes, Reply]:
    # Reading a short list whole saves a query for each consumer.
    wanted = max(count, READ_ENTRIES_MAX) if info.pending <= READ_ENTRIES_MAX else count
    rows = list[bytes]()
    by_consumer = dict[bytes, list[bytes]]()
    async for entry in _list(session, ref, pb.PendingQuery(), wanted):
        rows.append(entry.row(max(0, entry.delivered_at_ms)))
        has_consumer = entry.delivered_at_ms >= 0
        if has_consumer:
            by_consumer.setdefault(entry.consumer, []).append(entry.consumer_row())
    consumers = list[Reply]()
    for consumer in info.consumers:
        await pause_if_due()
        own_rows = by_consumer.get(consumer.name, [])[:count]
        if len(own_rows) < min(count, consumer.pending):
            pending = _list(session, ref, pb.PendingQuery(consumer=consumer.name), count)
            own_rows = [entry.consumer_row() async for entry in pending]
        consumers.append(
            {
                b"name": consumer.name,
                b"seen-time": consumer.seen_at_ms,
                b"active-time": consumer.active_at_ms,
                b"pel-count": consumer.pending,
                b"pending": encoded_array(own_rows),
            }
        )
    return {
        **_position(info),
        b"pel-count": info.pending,
        b"nacked-count": info.unowned,
        b"pending": encoded_array(rows[:count]),
        b"consumers": consumers,
    }


def _position(info: pb.GroupInfo) -> dict[bytes, Reply]:
    entries_read = min(info.entries_read, INTEGER_MAX) if info.HasField("entries_read") else None
    return {
        b"last-delivered-id": format_id(id_of(info.last_id)),
        b"entries-read": entries_read,
        b"lag": info.lag if info.HasField("lag") else None,
    }


def _since(at_ms: int, now_ms: int) -> int:
    return -1 if at_ms < 0 else max(0, now_ms - at_ms)


async def _one_group(session: Session, ref: GroupRef) -> tuple[pb.GroupInfo, int]:
    """Returns the group with its consumers, and the time of that description in milliseconds."""
    api = session.api.stream_groups
    groups, now_ms = await api.info(ref, session.new_context(), with_consumers=True)
    if session.has_room or groups[ref.name].ByteSize() <= UNRESERVED_BYTES_MAX:
        return groups[ref.name], now_ms
    del groups  # Waiting commands must not hold large results, so it is read again afterwards.
    await session.await_room()
    return await _one_group(session, ref)


async def _all_groups(session: Session, key: bytes) -> list[tuple[bytes, GroupRef, pb.GroupInfo]]:
    """Returns the groups sorted by name."""
    api = session.api.stream_groups
    ref = GroupRef(*session.stream(key), "")
    with requiring_group(key, b"", NO_SUCH_KEY):
        groups, _ = await api.info(ref, session.new_context(), with_consumers=False)
    found = [(group_name(name), ref._replace(name=name), info) for name, info in groups.items()]
    return sorted(found, key=lambda one: one[:2])


async def _list(
    session: Session,
    ref: GroupRef,
    query: pb.PendingQuery,
    count: int,
    first: int = 0,
    last: int = ID_MAX,
) -> AsyncIterator[_Listed]:
    """Yields up to `count` pending entries, which it reads page by page."""
    listed = 0
    query.last.CopyFrom(id_message(last))
    while True:
        query.first.CopyFrom(id_message(first))
        query.count = min(count - listed, _PAGE_ENTRIES)
        page = await session.api.stream_groups.pending(ref, query, session.new_context())
        ids = list(ids_of(page.entries))
        names = list(page.names)
        now_ms = page.now_ms
        rows = zip(ids, page.consumers, page.delivered_at_ms, page.delivery_counts, strict=True)
        listed += len(ids)
        if listed > LISTED_MAX:
            raise CommandError(_TOO_LONG)
        if listed > _UNRESERVED_ROWS_MAX:
            await session.await_room()
        for entry_id, owner, at_ms, deliveries in rows:
            idle_ms = _since(at_ms, now_ms)
            yield _Listed(format_id(entry_id), names[owner], at_ms, idle_ms, deliveries)
        if listed == count or len(ids) < query.count or ids[-1] == last:
            return
        first = ids[-1] + 1

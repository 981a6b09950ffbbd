"""Lists what a mirror of Redis would copy, and what it cannot."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import suppress

from node.api.redis_streams.entries import ID_MAX
from node.base.rpc.call import Deadline
from node.protocols.redis.entry_ids import format_id
from node.protocols.redis.names import name_of
from node.protocols.sources.redis import replies
from node.protocols.sources.redis.replies import Moved, Obstacle, StreamView
from node.protocols.sources.redis.stream import (
    FIRST_PAGE_ENTRIES,
    Parts,
    next_page_entries,
    stream_obstacle,
    too_large,
)
from node.protocols.sources.redis.watch import scanned
from quorumq.v1.mirrors_pb2 import MirrorPlanItem

_LISTING_S, _VIEWING_S, _READING_S = 2.0, 4.0, 2.0  # The call has a deadline.
_OTHER_KEYS_MAX = 20
_NO_STREAM = "only streams can be copied"


async def plan_items(parts: Parts) -> AsyncGenerator[MirrorPlanItem, None]:
    """Yields the keys of other types first, because the list may be cut."""
    link, selection = parts.link, parts.run.selection
    streams, others, listing = dict[bytes, None](), Counter[str](), Deadline(_LISTING_S)
    async for page in scanned(link):
        keys = [key for key in page if selection.has_name(key.decode(errors="replace"))]
        kinds = await link.ask(*(("TYPE", key) for key in keys)) if keys else []
        for key, kind in zip(keys, kinds, strict=True):
            if kind == b"stream" or not isinstance(kind, bytes):
                streams[key] = None
            elif kind != b"none":
                others[text := replies.shown(kind)] += 1
                if others[text] <= _OTHER_KEYS_MAX:
                    yield MirrorPlanItem(kind=text, name=replies.shown(key), obstacle=_NO_STREAM)
        if not listing.left_s():
            yield MirrorPlanItem(kind="keys", detail="there are too many to list them all")
            break
    for text, count in sorted(others.items()):
        if count > _OTHER_KEYS_MAX:
            detail = f"{count - _OTHER_KEYS_MAX} more keys"
            yield MirrorPlanItem(kind=text, detail=detail, obstacle=_NO_STREAM)
    viewing, reading = Deadline(_VIEWING_S), Deadline(_READING_S)
    for key in sorted(streams):
        if not viewing.left_s():
            yield MirrorPlanItem(kind="stream", name=replies.shown(key), detail="not examined")
            continue
        with suppress(Moved):
            for item in await _stream_items(parts, key, reading):
                yield item


async def _stream_items(parts: Parts, key: bytes, reading: Deadline) -> list[MirrorPlanItem]:
    name = replies.shown(key)
    items = [stream := MirrorPlanItem(kind="stream", name=name)]
    try:
        if (view := replies.view_of(0, await parts.link.ask(*replies.view_commands(key)))) is None:
            return []
        stream.detail, stream.obstacle = f"{view.length} entries", stream_obstacle(key, view)
        for group in view.groups:
            detail = f"{group.consumers} consumers, {group.pending} pending entries"
            label = f"{name} {replies.shown(group.name)}"
            items.append(MirrorPlanItem(kind="group", name=label, detail=detail))
        if view.idempotent_ids:
            detail, why = f"{view.idempotent_ids} ids", "Redis does not reveal the ids of XADD IDMP"
            items.append(MirrorPlanItem(kind="idempotence", name=name, detail=detail, obstacle=why))
        if stream.obstacle:
            return items
        if parts.sink.is_taken(name_of(key)):
            stream.obstacle = "this cluster has another topic of that name"
        elif not await _check_sizes(parts, key, view, reading):
            stream.detail += ", of which not all sizes were checked"
    except Obstacle as obstacle:
        stream.obstacle = str(obstacle)
    return items


async def _check_sizes(parts: Parts, key: bytes, view: StreamView, reading: Deadline) -> bool:
    """Returns False if the time is up. Raises Obstacle."""
    first, count, bytes_max = 0, FIRST_PAGE_ENTRIES, parts.sink.limits.record_bytes_max
    while view.length and first <= min(view.last_id, ID_MAX):
        if not reading.left_s():
            return False
        (reply,) = await parts.link.ask(("XRANGE", key, format_id(first), "+", "COUNT", count))
        page = replies.entries_of(reply)
        for entry in page:
            # No form of a record needs as much around a field.
            if sum(map(len, entry.fields)) + 32 * len(entry.fields) > bytes_max:
                record = await parts.work.run(replies.stored_record(entry.fields, bytes_max))
                if len(record) > bytes_max:
                    raise Obstacle(too_large(entry.id, len(record), bytes_max))
        if len(page) < count:
            break
        first, (count, _) = page[-1].id + 1, next_page_entries(page, count, parts.run)
    return True

"""Drives the mirrors whose source is `redis://`, without ever writing to that server.

This module checks the settings and answers dry runs. `SourceWatch` does the copying. A dry run
returns a plan with an item for each key and group, whose `obstacle` says why it cannot be copied.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress

from node.api.broker import BrokerApi
from node.api.mirrors.sources import MirrorRun
from node.api.mirrors.stream_sink import StreamSink
from node.api.redis_streams.entries import ID_MAX
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import Deadline
from node.base.rpc.errors import bad_request
from node.protocols.redis.entry_ids import format_id
from node.protocols.redis.entry_options import stored_record
from node.protocols.redis.names import name_of, namespace_of_database
from node.protocols.sources.redis import replies
from node.protocols.sources.redis.link import Link, address_of
from node.protocols.sources.redis.replies import StaleView, StreamBlocked, StreamView
from node.protocols.sources.redis.stream import (
    FIRST_PAGE_ENTRIES,
    RedisMirror,
    next_page_entries,
    stream_blocker,
    too_large,
)
from node.protocols.sources.redis.watch import SourceWatch, scanned
from quorumq.v1 import mirrors_pb2 as pb
from quorumq.v1.mirrors_pb2 import MirrorPlanItem

_SIZE_OPTION = "record_bytes_max"
_RECORD_BYTES_MIN = 1 << 20
# A dry run must answer within the deadline of its call, so each of its phases is limited.
_LISTING_TIMEOUT_S = 2.0  # for scanning the keys
_VIEWING_TIMEOUT_S = 4.0  # for describing the streams
_READING_TIMEOUT_S = 2.0  # for checking the sizes of entries
_FIELD_OVERHEAD_BYTES_MAX = 32  # what a record needs around a name or a value
_OTHER_KEYS_MAX = 20  # the keys that a plan names for each type other than stream
_NO_STREAM = "only streams can be copied"


class RedisSource:
    """The SourceDriver for the streams in one database of a Redis server."""

    def __init__(self, api: BrokerApi, redis_databases: Sequence[str]) -> None:
        self._api = api
        self._redis_databases = redis_databases

    def namespace_of(self, source: str) -> str:
        _, _, database = address_of(source)
        return namespace_of_database(database, self._redis_databases)

    async def check(self, run: MirrorRun) -> str:
        run.refuse_settings("a Redis source", "drain")
        async with self._connected(run) as mirror:
            # These fail if the user lacks the right to a command that copying needs.
            await mirror.link.change_mark()
            await mirror.link.call("TIME")
            await mirror.link.call("SCAN", 0, "COUNT", 1, "TYPE", "stream")
        return ""

    async def plan(self, run: MirrorRun) -> AsyncGenerator[pb.MirrorPlanItem]:
        async with self._connected(run) as mirror, aclosing(plan_items(mirror)) as items:
            async for item in items:
                yield item

    async def copy(self, run: MirrorRun) -> None:
        async with self._connected(run) as mirror:
            await SourceWatch(mirror).copy()

    async def forget(self, run: MirrorRun) -> None:
        """Does nothing, because the mirror leaves nothing at the source."""

    @asynccontextmanager
    async def _connected(self, run: MirrorRun) -> AsyncIterator[RedisMirror]:
        sink = StreamSink(self._api.mirrors, run, _record_bytes_max(run.config))
        async with aclosing(Link(run)) as link:
            yield RedisMirror(run, link, sink, self._api.work)


def _record_bytes_max(config: pb.MirrorConfig) -> int:
    if unknown := sorted(set(config.options) - {_SIZE_OPTION}):
        text = f"a Redis source has no option {unknown[0][:100]!r}, only {_SIZE_OPTION}"
        raise bad_request("config.options", text)
    if (value := config.options.get(_SIZE_OPTION)) is None:
        return BYTES_LIMIT
    is_number = value.isdecimal() and len(value) < 10
    if not (is_number and _RECORD_BYTES_MIN <= int(value) <= BYTES_LIMIT):
        text = f"{_SIZE_OPTION} must be a number from {_RECORD_BYTES_MIN} to {BYTES_LIMIT}"
        raise bad_request("config.options", text)
    return int(value)


async def plan_items(mirror: RedisMirror) -> AsyncGenerator[MirrorPlanItem]:
    """Yields the items of a dry run. A long plan is cut off, so keys that cannot be copied because
    of their type come first."""
    link = mirror.link
    selection = mirror.run.selection
    stream_keys = dict[bytes, None]()  # an ordered set, as SCAN may repeat keys
    skipped_by_type = Counter[str]()
    listing_deadline = Deadline(_LISTING_TIMEOUT_S)
    async for page in scanned(link):
        keys = [key for key in page if selection.has_name(key.decode(errors="replace"))]
        kinds = await link.ask(*(("TYPE", key) for key in keys)) if keys else []
        for key, kind in zip(keys, kinds, strict=True):
            is_refused = not isinstance(kind, bytes)  # The key may still be a stream.
            if kind == b"stream" or is_refused:
                stream_keys[key] = None
            elif kind != b"none":  # `none` is a key that has been deleted since the scan.
                type_name = replies.shown(kind)
                skipped_by_type[type_name] += 1
                if skipped_by_type[type_name] <= _OTHER_KEYS_MAX:
                    yield MirrorPlanItem(
                        kind=type_name, name=replies.shown(key), obstacle=_NO_STREAM
                    )
        if not listing_deadline.left_s():
            yield MirrorPlanItem(kind="keys", detail="there are too many to list them all")
            break
    for type_name, count in sorted(skipped_by_type.items()):
        if count > _OTHER_KEYS_MAX:
            detail = f"{count - _OTHER_KEYS_MAX} more keys"
            yield MirrorPlanItem(kind=type_name, detail=detail, obstacle=_NO_STREAM)
    viewing = Deadline(_VIEWING_TIMEOUT_S)
    reading = Deadline(_READING_TIMEOUT_S)
    for key in sorted(stream_keys):
        if not viewing.left_s():
            yield MirrorPlanItem(kind="stream", name=replies.shown(key), detail="not examined")
            continue
        with suppress(StaleView):  # The key was deleted or replaced meanwhile.
            for item in await _stream_items(mirror, key, reading):
                yield item


async def _stream_items(mirror: RedisMirror, key: bytes, reading: Deadline) -> list[MirrorPlanItem]:
    """Describes a stream and its groups. The sizes of entries are checked until `reading`."""
    name = replies.shown(key)
    stream = MirrorPlanItem(kind="stream", name=name)
    items = [stream]
    try:
        described = await mirror.link.ask(*replies.view_commands(key))
        view = replies.view_of(0, described)
        if view is None:
            return []
        stream.detail = f"{view.length} entries"
        stream.obstacle = stream_blocker(key, view)
        for group in view.groups:
            detail = f"{group.consumers} consumers, {group.pending} pending entries"
            label = f"{name} {replies.shown(group.name)}"
            items.append(MirrorPlanItem(kind="group", name=label, detail=detail))
        if view.idempotent_ids:
            detail = f"{view.idempotent_ids} ids"
            why = "Redis does not reveal the ids of XADD IDMP"
            items.append(MirrorPlanItem(kind="idempotence", name=name, detail=detail, obstacle=why))
        if stream.obstacle:
            return items
        if mirror.run.is_name_taken(f"{mirror.sink.namespace}/{name_of(key)}"):
            stream.obstacle = "this cluster has another topic of that name"
        elif not await _check_sizes(mirror, key, view, reading):
            stream.detail += ", of which not all sizes were checked"
    except StreamBlocked as blocker:
        stream.obstacle = str(blocker)
    return items


async def _check_sizes(
    mirror: RedisMirror, key: bytes, view: StreamView, reading: Deadline
) -> bool:
    """Raises StreamBlocked if an entry is too large. Returns False if the time ran out first."""
    next_id = 0
    page_size = FIRST_PAGE_ENTRIES
    bytes_max = mirror.sink.record_bytes_max()
    while view.length and next_id <= min(view.last_id, ID_MAX):
        if not reading.left_s():
            return False
        (reply,) = await mirror.link.ask(
            ("XRANGE", key, format_id(next_id), "+", "COUNT", page_size)
        )
        page = replies.entries_of(reply)
        for entry in page:
            overhead = _FIELD_OVERHEAD_BYTES_MAX * len(entry.fields)
            may_be_too_large = sum(map(len, entry.fields)) + overhead > bytes_max
            if may_be_too_large:
                record = await mirror.work.run(stored_record(entry.fields, bytes_max))
                if len(record) > bytes_max:
                    raise StreamBlocked(too_large(entry.id, len(record), bytes_max))
        if len(page) < page_size:
            break
        next_id = page[-1].id + 1
        page_size, _ = next_page_entries(page, page_size, mirror.run)
    return True

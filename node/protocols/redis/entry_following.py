"""Implements XREAD. A blocked one waits at the leader of each of its streams."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.api.redis_streams.entries import ID_MAX, unpack_id
from node.base.rpc.errors import RequestRefused
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.entry_reading import (
    REPLY_BYTES_MAX,
    EntryList,
    between,
    describe,
    read_page,
)
from node.protocols.redis.handlers import (
    INTEGER_MAX,
    NULL_ARRAY,
    SYNTAX,
    CommandError,
    Pairs,
    Reply,
    Session,
    parse_integer,
)
from node.v1 import entries_pb2 as pb

STREAMS_MAX = 1_000
_WAIT_MS = 1_500  # One request to a leader waits this long, well within the time of an attempt.
_RETRY_S = 0.1
_PARALLEL_READS = 8
_GROUP_OPTIONS = {b"group": 2, b"noack": 0, b"claim": 1}  # with the number of their values
_TIMEOUT_MS_MAX = INTEGER_MAX - (1 << 41)  # Redis adds the present time.


@dataclass(slots=True)
class _Followed:
    """`position` is `$` or `+` until that has been resolved to the id `after`."""

    key: bytes
    position: bytes
    after: int = 0
    page: pb.EntryPage | None = None

    def request(self, count: int) -> pb.ReadEntriesRequest:
        if self.after == ID_MAX:
            return between(1, 0, count)
        return between(self.after + 1, ID_MAX, count)


async def xread(session: Session, args: Sequence[bytes]) -> Reply:
    count, block_ms, streams = _parse(args)
    pairs: list[tuple[bytes, object]] = []
    room = REPLY_BYTES_MAX
    for at in range(0, len(streams), _PARALLEL_READS):
        some = streams[at : at + _PARALLEL_READS]
        if len(some) == 1:
            await _begin(session, some[0], count)
        else:
            await _begin_all(session, some, count)
        if (room := await _collect(session, some, count, room, pairs)) <= 0:
            break
    if not pairs and block_ms is not None and session.may_block:
        with suppress(TimeoutError):
            async with asyncio.timeout(block_ms / 1000 if block_ms else None):
                await _await_any(session, streams, count)
        await _collect(session, streams, count, room, pairs)
    return Pairs(pairs) if pairs else NULL_ARRAY


def parse_timeout_ms(text: bytes) -> int:
    timeout_ms = parse_integer(text, "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    if timeout_ms > _TIMEOUT_MS_MAX:
        raise CommandError("ERR timeout is out of range")
    return timeout_ms


def _parse(args: Sequence[bytes]) -> tuple[int, int | None, list[_Followed]]:
    count, block_ms = 0, None
    for at in range(0, len(args), 2):
        word, left = args[at].lower(), len(args) - at - 1
        if word == b"streams" and left:
            return count, block_ms, _parse_streams(args[at + 1 :])
        if word == b"count" and left:
            count = max(0, parse_integer(args[at + 1]))
        elif word == b"block" and left:
            block_ms = parse_timeout_ms(args[at + 1])
        elif word in _GROUP_OPTIONS and left >= _GROUP_OPTIONS[word]:
            raise CommandError(
                f"ERR The {word.decode().upper()} option is only supported by XREADGROUP."
                " You called XREAD instead."
            )
        else:
            break
    raise CommandError(SYNTAX)


def _parse_streams(args: Sequence[bytes]) -> list[_Followed]:
    count, odd = divmod(len(args), 2)
    if odd:
        raise CommandError(
            "ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' must be"
            " specified."
        )
    if count > STREAMS_MAX:
        raise CommandError(f"ERR XREAD can read at most {STREAMS_MAX} streams")
    streams = []
    for key, text in zip(args[:count], args[count:], strict=True):
        if text == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP"
                " <group> <consumer> option."
            )
        is_relative = text in (b"$", b"+")
        streams.append(_Followed(key, text) if is_relative else _Followed(key, b"", parse_id(text)))
    return streams


async def _begin(session: Session, stream: _Followed, count: int) -> None:
    """Reads the first page. A later read continues after `after` instead of resolving it again."""
    if stream.position == b"$":
        described = await describe(session, stream.key)
        stream.after = 0 if described is None else unpack_id(described.last_id)
    elif stream.position == b"+":
        stream.page = await read_page(session, stream.key, between(0, ID_MAX, 1, is_reverse=True))
        if stream.page is not None:
            stream.page.is_full = False
    else:
        stream.page = await read_page(session, stream.key, stream.request(count))


async def _begin_all(session: Session, streams: Sequence[_Followed], count: int) -> None:
    errors: list[Exception] = []

    async def begin(stream: _Followed) -> None:
        try:
            await _begin(session, stream, count)
        except (CommandError, RequestRefused) as error:
            errors.append(error)

    async with TaskGroup("xread") as tasks:
        for stream in streams:
            tasks.start(begin(stream), name="stream")
    if errors:
        raise errors[0]


async def _collect(
    session: Session,
    streams: Sequence[_Followed],
    count: int,
    room: int,
    pairs: list[tuple[bytes, object]],
) -> int:
    """Adds the streams that have a page to `pairs`, and returns the bytes that are left."""
    for stream in streams:
        page, stream.page = stream.page, None
        if page is not None and page.records and room > 0:
            entries = await EntryList(room).read(session, stream.key, stream.request(count), page)
            pairs.append((stream.key, entries.reply()))
            room -= entries.size
    return room


async def _await_any(session: Session, streams: Sequence[_Followed], count: int) -> None:
    """Returns when one of the streams has a page."""
    if len(streams) == 1:
        await _await_page(session, streams[0], count)
        return
    ended: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

    async def follow(stream: _Followed) -> None:
        failure = None
        try:
            await _await_page(session, stream, count)
        except (CommandError, RequestRefused) as error:
            failure = error
        if not ended.done():
            ended.set_result(failure)

    async with TaskGroup("blocked xread") as tasks:
        followers = [tasks.start(follow(stream), name="stream") for stream in streams]
        failure = await ended
        for follower in followers:
            follower.cancel()
    if failure is not None:
        raise failure


async def _await_page(session: Session, stream: _Followed, count: int) -> None:
    """Outlasts elections, and the deletion and the creation of the stream."""
    request = stream.request(count)
    request.wait_ms = _WAIT_MS
    while not (stream.page and stream.page.records):
        changed = session.api.stream_entries.catalog_change()
        try:
            stream.page = await read_page(session, stream.key, request)
        except RequestRefused as refused:
            if refused.reason != "NO_LEADER":
                raise
            await asyncio.sleep(_RETRY_S)
            continue
        if stream.page is None:
            await changed.wait()

"""Implements XREAD. A blocked one waits at the leader of each of its streams."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.api.redis_streams.entries import ID_MAX, unpack_id
from node.api.redis_streams.groups import REPLY_BYTES_MAX
from node.base.background.timing import RETRY_S
from node.base.rpc.errors import RequestRefused
from node.protocols.redis.entry_ids import parse_id
from node.protocols.redis.entry_reading import EntryList, between, describe, read_page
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

    @property
    def has_entries(self) -> bool:
        return self.page is not None and bool(self.page.records or self.page.is_full)

    def request(self, count: int) -> pb.ReadEntriesRequest:
        if self.position == b"+":
            return between(0, ID_MAX, 1, is_reverse=True)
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
            async with TaskGroup("xread") as tasks:
                for stream in some:
                    tasks.start(_begin(session, stream, count), name="stream")
        if (room := await _collect(session, some, count, room, pairs)) <= 0:
            break
    until = asyncio.get_running_loop().time() + block_ms / 1000 if block_ms else None
    while not pairs and block_ms is not None and session.may_block:
        if session.has_room:  # The entries were deleted while this waited for the reservation.
            await session.release_room()
        try:
            async with asyncio.timeout_at(until):
                await _await_any(session, streams, count)
        except TimeoutError:
            block_ms = None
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
    count = 0
    block_ms = None
    for at in range(0, len(args), 2):
        word = args[at].lower()
        left = len(args) - at - 1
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
    else:
        stream.page = await read_page(session, stream.key, stream.request(count))


async def _collect(
    session: Session,
    streams: Sequence[_Followed],
    count: int,
    room: int,
    pairs: list[tuple[bytes, object]],
) -> int:
    """Adds the streams that have a page to `pairs`, and returns the bytes that are left."""
    for stream in streams:
        if stream.has_entries and room > 0:
            request = stream.request(count)
            entries = await EntryList(room).read(session, stream.key, request, stream.page)
            pairs += [(stream.key, entries.reply())] if entries.count else []
            room -= entries.size
        stream.page = None
        stream.position = b""
    return room


async def _await_any(session: Session, streams: Sequence[_Followed], count: int) -> None:
    """Returns when one of the streams has a page."""
    if len(streams) == 1:
        await _await_page(session, streams[0], count)
        return

    async def follow(stream: _Followed) -> None:
        await _await_page(session, stream, count)
        tasks.cancel()

    async with TaskGroup("blocked xread") as tasks:
        for stream in streams:
            tasks.start(follow(stream), name="stream")


async def _await_page(session: Session, stream: _Followed, count: int) -> None:
    """Outlasts elections, and the deletion, the renaming and the creation of the stream."""
    request = stream.request(count)
    request.wait_ms, names = _WAIT_MS, session.possible_topics(stream.key)
    while not stream.has_entries:
        with session.api.stream_entries.watching(names) as changed:
            try:
                stream.page = await read_page(session, stream.key, request)
            except RequestRefused as refused:
                if refused.reason != "NO_LEADER":
                    raise
                await asyncio.sleep(RETRY_S)
                continue
            if stream.page is None:
                await changed.wait()
            elif changed.is_set():  # The entries may have been added under a new name.
                stream.page = None

"""Implements XREAD.

It first reads a page of entries from each stream. If all are empty and the command has BLOCK, it
long-polls the leaders of all streams until one of them has entries.
"""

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
    """The progress of an XREAD in one of its streams."""

    key: bytes
    position: bytes  # `$` (new entries) or `+` (the last entry) for the first read, or empty
    after: int = 0  # Only entries with a higher id are read.
    page: pb.EntryPage | None = None  # read, but not yet added to the reply

    @property
    def has_entries(self) -> bool:
        """A full page without records was too large to keep; `EntryList` reads it again."""
        return self.page is not None and bool(self.page.records or self.page.is_full)

    def request(self, count: int) -> pb.ReadEntriesRequest:
        if self.position == b"+":
            return between(0, ID_MAX, 1, is_reverse=True)
        if self.after == ID_MAX:
            return between(1, 0, count)  # an empty range
        return between(self.after + 1, ID_MAX, count)


async def xread(session: Session, args: Sequence[bytes]) -> Reply:
    count, block_ms, streams = _parse(args)
    pairs: list[tuple[bytes, object]] = []  # the reply: each key with its entries
    bytes_left = REPLY_BYTES_MAX
    for at in range(0, len(streams), _PARALLEL_READS):
        batch = streams[at : at + _PARALLEL_READS]
        if len(batch) == 1:
            await _begin(session, batch[0], count)
        else:
            async with TaskGroup("xread") as tasks:
                for stream in batch:
                    tasks.start(_begin(session, stream, count), name="stream")
        bytes_left = await _collect(session, batch, count, bytes_left, pairs)
        if bytes_left <= 0:
            break
    # BLOCK 0 waits without a deadline.
    deadline = asyncio.get_running_loop().time() + block_ms / 1000 if block_ms else None
    may_wait = block_ms is not None
    while not pairs and may_wait and session.may_block:
        if session.has_room:  # Memory was reserved for entries that have since been deleted.
            await session.release_room()
        try:
            async with asyncio.timeout_at(deadline):
                with session.waiting():
                    await _await_any(session, streams, count)
        except TimeoutError:
            may_wait = False  # A page that has arrived at the last moment is still collected.
        await _collect(session, streams, count, bytes_left, pairs)
    return Pairs(pairs) if pairs else NULL_ARRAY


def parse_timeout_ms(text: bytes) -> int:
    timeout_ms = parse_integer(text, "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    if timeout_ms > _TIMEOUT_MS_MAX:
        raise CommandError("ERR timeout is out of range")
    return timeout_ms


def _parse(args: Sequence[bytes]) -> tuple[int, int | None, list[_Followed]]:
    """Returns COUNT (0 for no limit), BLOCK (None if absent, 0 for ever) and the streams."""
    count = 0
    block_ms = None
    for at in range(0, len(args), 2):
        word = args[at].lower()
        args_left = len(args) - at - 1
        if word == b"streams" and args_left:
            return count, block_ms, _parse_streams(args[at + 1 :])
        if word == b"count" and args_left:
            count = max(0, parse_integer(args[at + 1]))
        elif word == b"block" and args_left:
            block_ms = parse_timeout_ms(args[at + 1])
        elif word in _GROUP_OPTIONS and args_left >= _GROUP_OPTIONS[word]:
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
    """Resolves `$` to the stream's last id, or else reads the first page."""
    if stream.position == b"$":
        described = await describe(session, stream.key)
        stream.after = 0 if described is None else unpack_id(described.last_id)
    else:
        stream.page = await read_page(session, stream.key, stream.request(count))


async def _collect(
    session: Session,
    streams: Sequence[_Followed],
    count: int,
    bytes_left: int,
    pairs: list[tuple[bytes, object]],
) -> int:
    """Adds the streams that have a page to `pairs`, and returns the bytes that are left."""
    for stream in streams:
        if stream.has_entries and bytes_left > 0:
            request = stream.request(count)
            entries = await EntryList(bytes_left).read(session, stream.key, request, stream.page)
            if entries.count:
                pairs.append((stream.key, entries.reply()))
            bytes_left -= entries.size
        stream.page = None
        stream.position = b""
    return bytes_left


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
    """Waits for entries, also across elections and while the stream is missing or renamed."""
    request = stream.request(count)
    request.wait_ms = _WAIT_MS
    names = session.possible_topics(stream.key)
    while not stream.has_entries:
        with session.api.stream_entries.watching(names) as changed:
            try:
                stream.page = await read_page(session, stream.key, request)
            except RequestRefused as refused:
                if refused.reason != "NO_LEADER":
                    raise
                await asyncio.sleep(RETRY_S)
                continue
            if stream.page is None:  # The stream does not exist yet.
                await changed.wait()
            elif changed.is_set():  # The entries may have been added under a new name.
                stream.page = None

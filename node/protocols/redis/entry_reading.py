"""Implements XLEN, XRANGE, XREVRANGE and XINFO STREAM.

Entries are read in pages; a page with `is_full` may be followed by more. Before a reply grows
large, `Session.await_room` reserves memory for it, after which the session `has_room`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from node.api.redis_streams.entries import (
    UNRESERVED_BYTES_MAX,
    UNRESERVED_PAGE_BYTES_MAX,
    pack_id,
    page_ids,
    unpack_id,
)
from node.api.redis_streams.groups import REPLY_BYTES_MAX
from node.protocols.redis.entry_ids import format_id, parse_range
from node.protocols.redis.entry_replies import entry_replies
from node.protocols.redis.group_info import full_groups
from node.protocols.redis.handlers import (
    INTEGER_MAX,
    NO_SUCH_KEY,
    NULL_ARRAY,
    SYNTAX,
    CommandError,
    EncodedParts,
    Reply,
    Session,
    bad_subcommand,
    parse_integer,
    unless_missing,
)
from node.v1 import entries_pb2 as pb

_FULL_COUNT = 10  # the default COUNT of XINFO STREAM FULL
_UNLIMITED = 1 << 63


class EntryList:
    """Collects the pages of one stream for a reply. It `is_cut` if they exceed `bytes_max`."""

    def __init__(self, bytes_max: int = REPLY_BYTES_MAX) -> None:
        self.count = 0
        self.size = 0
        self.is_cut = False
        self._bytes_max = bytes_max
        self._pages: list[bytes] = []

    async def read(
        self,
        session: Session,
        key: bytes,
        request: pb.ReadEntriesRequest,
        page: pb.EntryPage | None = None,
    ) -> EntryList:
        """Reads all pages, and advances `request` meanwhile. `page` is the first, if known."""
        count_max = request.count_max  # 0 for no limit
        page = page or await read_page(session, key, request)
        if page is not None and page.is_full and not page.records:
            # `read_page` has dropped the page, which was too large without a reservation.
            await session.await_room()
            page = await read_page(session, key, request)
        if page is not None and not session.has_room and page.ByteSize() > UNRESERVED_BYTES_MAX:
            await session.await_room()
        while page is not None and page.records:
            self._pages.append(b"".join(await session.api.work.run(entry_replies(page))))
            self.count += len(page.records)
            self.size += len(self._pages[-1])
            last_id = page_ids(page)[-1]
            bound = request.first_id if request.is_reverse else request.last_id
            if not page.is_full or self.count == count_max or last_id == unpack_id(bound):
                break
            if self.size >= self._bytes_max:
                self.is_cut = True
                break
            if request.is_reverse:
                request.last_id = pack_id(last_id - 1)
            else:
                request.first_id = pack_id(last_id + 1)
            await session.await_room()
            request.count_max = count_max - self.count if count_max else 0
            request.wait_ms = 0
            page = await read_page(session, key, request)
        return self

    def reply(self) -> EncodedParts:
        return EncodedParts((b"*%d\r\n" % self.count, *self._pages))

    def whole_reply(self) -> EncodedParts:
        if self.is_cut:
            raise CommandError(
                f"ERR the reply would exceed {self._bytes_max} bytes; use a lower COUNT"
            )
        return self.reply()


def between(
    first_id: int, last_id: int, count_max: int, *, is_reverse: bool = False
) -> pb.ReadEntriesRequest:
    return pb.ReadEntriesRequest(
        first_id=pack_id(first_id),
        last_id=pack_id(last_id),
        count_max=count_max,
        is_reverse=is_reverse,
    )


async def read_page(
    session: Session, key: bytes, request: pb.ReadEntriesRequest
) -> pb.EntryPage | None:
    """Returns None if the key does not exist. A page that is too large to keep without a
    reservation is returned full but empty, and EntryList reads it again."""
    api = session.api.stream_entries
    context = session.new_context()
    page = await unless_missing(api.read(*session.stream(key), request, context))
    if page is None or session.has_room or page.ByteSize() <= UNRESERVED_PAGE_BYTES_MAX:
        return page
    return pb.EntryPage(is_full=True)


async def describe(
    session: Session, key: bytes, entries_max: int = 0, *, with_length: bool = False
) -> pb.EntriesDescription | None:
    """Returns None if the key does not exist."""
    api = session.api.stream_entries
    context = session.new_context()
    return await unless_missing(
        api.describe(
            *session.stream(key), context, entries_max=entries_max, with_length=with_length
        )
    )


@asynccontextmanager
async def key_checked_first(
    session: Session, key: bytes, no_key: str = NO_SUCH_KEY
) -> AsyncIterator[None]:
    """Redis checks the key before it parses some arguments, so their errors come second."""
    try:
        yield
    except CommandError:
        if await describe(session, key) is None:
            raise CommandError(no_key) from None
        raise


async def xlen(session: Session, args: Sequence[bytes]) -> Reply:
    described = await describe(session, args[0], with_length=True)
    return 0 if described is None else described.length


async def xrange(session: Session, args: Sequence[bytes]) -> Reply:
    return await _range(session, args, parse_range(args[1], args[2]), is_reverse=False)


async def xrevrange(session: Session, args: Sequence[bytes]) -> Reply:
    return await _range(session, args, parse_range(args[2], args[1]), is_reverse=True)


async def xinfo_stream(session: Session, args: Sequence[bytes]) -> Reply:
    """`args` begins with the subcommand, as the client has spelled it."""
    key = args[1]
    async with key_checked_first(session, key):
        count = _full_count(args)
    # Without FULL, the reply shows only the first and the last entry.
    entries_max = 1 if count is None else (count or _UNLIMITED)
    described = await describe(session, key, entries_max, with_length=True)
    if described is None:
        raise CommandError(NO_SUCH_KEY)
    reply = _summary(described)
    if count is None:
        reply[b"groups"] = described.groups
        reply[b"first-entry"] = await _end_entry(session, key, described, is_last=False)
        reply[b"last-entry"] = await _end_entry(session, key, described, is_last=True)
    else:
        request = between(0, unpack_id(described.last_id), count)
        entries = await EntryList().read(session, key, request, described.first_entries)
        reply[b"entries"] = entries.whole_reply()
        reply[b"groups"] = await full_groups(session, key, count)
    return reply


async def _end_entry(
    session: Session, key: bytes, described: pb.EntriesDescription, *, is_last: bool
) -> Reply:
    """Returns the first or the last entry of a stream, or None if it is empty."""
    page = described.last_entry if is_last else described.first_entries
    request = between(0, unpack_id(described.last_id), count_max=1, is_reverse=is_last)
    entries = await EntryList().read(session, key, request, page)
    _array_head, *entry = entries.reply()
    return EncodedParts(entry) if entry else None


async def _range(
    session: Session, args: Sequence[bytes], bounds: tuple[int, int], *, is_reverse: bool
) -> Reply:
    count = None
    for at in range(3, len(args), 2):
        if args[at].lower() != b"count" or at + 1 == len(args):
            raise CommandError(SYNTAX)
        count = max(0, parse_integer(args[at + 1]))
    if count == 0:
        return [] if await describe(session, args[0]) is None else NULL_ARRAY
    request = between(*bounds, count or 0, is_reverse=is_reverse)
    return (await EntryList().read(session, args[0], request)).whole_reply()


def _full_count(args: Sequence[bytes]) -> int | None:
    """Returns None without FULL, and 0 for no limit."""
    words = [word.lower() for word in args[2:]]
    if not words:
        return None
    if words == [b"full"]:
        return _FULL_COUNT
    if len(words) != 3 or words[:2] != [b"full", b"count"]:
        raise bad_subcommand("XINFO", args[0])
    count = parse_integer(words[2])
    return _FULL_COUNT if count < 0 else count


def _summary(described: pb.EntriesDescription) -> dict[bytes, Reply]:
    return {
        b"length": described.length,
        b"radix-tree-keys": described.blocks,
        b"radix-tree-nodes": described.blocks + 1,
        b"last-generated-id": format_id(unpack_id(described.last_id)),
        b"max-deleted-entry-id": format_id(unpack_id(described.max_deleted_id)),
        b"entries-added": min(described.entries_added, INTEGER_MAX),
        b"recorded-first-entry-id": format_id(unpack_id(described.first_id)),
        b"idmp-duration": described.idempotence.duration_s,
        b"idmp-maxsize": described.idempotence.size_max,
        b"pids-tracked": described.tracked_producers,
        b"iids-tracked": described.tracked_messages,
        b"iids-added": described.added_messages,
        b"iids-duplicates": described.repeated_messages,
    }

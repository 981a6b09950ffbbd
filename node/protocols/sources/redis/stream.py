"""Brings the copy of one stream up to its source.

Redis has no log of changes, so each sync compares the two. The copy is the only position: a new
driver continues from its last id, and verifies the rest.

A sync reads a *view*, which is Redis's summary of the stream and its groups, and then copies new
entries, deletions and groups, in that order. A *mark* is a hash by which an unchanged part is
skipped. Each request names the `step` that the copy has reached, which is 0 for a new one, so the
partition refuses the requests of a driver whose knowledge is stale.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from zlib import crc32

from node.api.mirrors.sources import MirrorRun
from node.api.mirrors.stream_sink import (
    PENDING_MAX,
    QUEUES_MAX,
    SESSIONS_MAX,
    StreamSink,
    Topic,
    subscription_id,
)
from node.api.redis_streams.entries import ID_MAX, pack_id, unpack_id
from node.base.records.batches import batch_of
from node.base.records.ingest import BYTES_LIMIT
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.protocols.redis.entry_ids import format_id, parse_id
from node.protocols.redis.entry_options import stored_record
from node.protocols.redis.group_names import CONSUMER_NAME_BYTES_MAX
from node.protocols.redis.names import KEY_BYTES_MAX, name_of
from node.protocols.sources.redis import replies
from node.protocols.sources.redis.link import Link
from node.protocols.sources.redis.replies import (
    TIME,
    Entry,
    Group,
    StaleView,
    StreamBlocked,
    StreamView,
)
from node.v1 import stream_copy_pb2 as pb

logger = logging.getLogger(__name__)

PAGE_ENTRIES = 1_000
FIRST_PAGE_ENTRIES = 16
_PAGE_BYTES = 512 << 10
_PAGE_PENDING = 250  # The machine adds them one by one, on every replica.
_PENDING_BYTES = 50  # of a pending entry, for the rate limit
_TOLERANCE_MS = 50  # Redis reports idle times, which are converted with a clock read just before.
_SEEN_TOLERANCE_MS = 10_000  # A consumer that only waits should not cause a stream of commands.
_REST_FACTOR = 3  # Long pending lists are compared for at most a quarter of the time.
_UNCOUNTED = "its count of added entries has gone back"
_Outcome = pb.CopiedStream


class RedisMirror(NamedTuple):
    """Holds what the streams of a mirror share."""

    run: MirrorRun
    link: Link
    sink: StreamSink
    work: WorkBudget


class _Diverged(Exception):
    """The key was recreated, or the source has lost entries."""


@dataclass(slots=True)
class _CopiedGroup:
    """A group as it was last copied. `at_ms` is by the source's clock."""

    group: Group
    consumers_mark: int
    at_ms: int


@dataclass(slots=True, eq=False)
class StreamCopier:
    """Copies the stream of one key. `SourceWatch` decides when to call `sync`."""

    mirror: RedisMirror
    key: bytes
    is_late: bool  # The stream is younger than the mirror, so any entry not copied is a loss.
    is_gone: bool = False  # The source no longer has the stream.
    changes: int = 0  # counts the changes made to the copy
    lag_entries: int = 0
    replacement: str = ""  # what the source has done, if an earlier copy was set aside
    state: pb.CopiedStream | None = None
    _topic: Topic | None = None
    _entries_mark: int | None = None
    _groups: dict[bytes, _CopiedGroup] = field(default_factory=dict)
    _groups_due_at: float = 0.0
    _page_entries: int = FIRST_PAGE_ENTRIES

    @property
    def last_id(self) -> int:
        return 0 if self.state is None else unpack_id(self.state.head.last_id)

    def is_equal(self, view: StreamView, consumers: Sequence[object]) -> bool:
        """Returns whether a sync is needless. It takes XINFO CONSUMERS of each group."""
        return (
            view.entries_mark == self._entries_mark
            and len(view.groups) == len(self._groups)
            and all(
                self._is_group_equal(group, *replies.consumers_of(reply, view.at_ms))
                for group, reply in zip(view.groups, consumers, strict=True)
            )
        )

    def recheck_pending(self) -> None:
        """Makes the next sync read the pending lists, whose summaries miss a repeated XNACK."""
        self._groups = {name: one for name, one in self._groups.items() if not one.group.pending}

    def note_lag(self, view: StreamView) -> None:
        if self.state is not None and self.state.step:
            self.lag_entries = max(0, view.head.entries_added - self.state.head.entries_added)
        elif len(self.key) > KEY_BYTES_MAX or not self.mirror.run.copy_of(name_of(self.key)):
            self.lag_entries = view.length

    async def sync(self) -> float | None:
        """Copies a page of entries and, after the last, all else. Returns None if the copy has all
        that the source had before the call, and otherwise the seconds until the next sync.

        Raises StreamBlocked, RequestRefused and SourceError.
        """
        try:
            return await self._sync()
        except StaleView:
            self._drop_cached_state()
        except _Diverged as sign:
            self.replacement = f"has replaced the stream, or lost a part of it ({sign})"
            self._log(self.replacement)
            replaced = self._topic
            self.changes += 1
            self.is_late = False
            self._drop_cached_state()
            await self.mirror.sink.create(name_of(self.key), self.key, replaced)
        except BaseException:
            self._drop_cached_state()
            raise
        return 0.0

    def _drop_cached_state(self) -> None:
        self.state = None
        self._topic = None
        self._entries_mark = None
        self._groups = {}

    def _log(self, what: str) -> None:
        name = self.mirror.run.row.name
        key = replies.shown(self.key)
        logger.warning("mirror %s: key %r: the source %s", name, key, what)

    async def _sync(self) -> float | None:
        sink = self.mirror.sink
        key = self.key
        name = name_of(key) if len(key) <= KEY_BYTES_MAX else ""
        if self.state is None and (topic := self.mirror.run.copy_of(name)) is not None:
            self.state = await sink.copy(topic, pb.CopyStreamRequest())  # only reads the state
            self._topic = topic
        count = self._page_entries + 1  # The page begins with the last entry of the copy.
        read = ("XRANGE", key, format_id(self.last_id), "+", "COUNT", count)
        now, *described, page = await self.mirror.link.ask(TIME, *replies.view_commands(key), read)
        view = replies.view_of(replies.time_of(now), described)
        self.is_gone = view is None
        if view is None:
            if self._topic is not None:
                self._log("has deleted the stream")
                self.changes += 1
            await sink.set_aside(name)
            self._drop_cached_state()
            return None
        self.note_lag(view)
        if blocker := stream_blocker(key, view):
            raise StreamBlocked(blocker)
        if self._topic is None:
            self._topic = await sink.create(name, key)
            self.state = await sink.copy(self._topic, pb.CopyStreamRequest())
            if self.state.step:  # A deposed driver has been faster, and may have a later view.
                raise StaleView
        if view.entries_mark != self._entries_mark:
            self._entries_mark = None
            entries = replies.entries_of(page)
            if not await self._copy_entries(view, entries, is_all=len(entries) < count):
                return 0.0
            await self._copy_deletions(view)
            self._entries_mark = view.entries_mark
        return await self._copy_groups(view)

    @property
    def _copy(self) -> pb.CopiedStream:
        assert self.state is not None, "a stream without a copy"
        return self.state

    async def _send(self, request: pb.CopyStreamRequest) -> None:
        """Repeats a request until the copy has applied all of it. Raises StaleView, _Diverged."""
        assert self._topic is not None, "a stream without a copy"
        while True:
            request.step = self._copy.step
            self.state = await self.mirror.sink.copy(self._topic, request)
            outcome = self._copy.outcome
            if outcome == _Outcome.OUTCOME_STALE:
                raise StaleView
            if outcome == _Outcome.OUTCOME_DIVERGED:
                raise _Diverged(self._copy.divergence)
            if outcome:
                self.changes += 1
            if outcome != _Outcome.OUTCOME_PARTIAL:
                return

    # --- entries ---------------------------------------------------------------------------------

    async def _copy_entries(self, view: StreamView, page: list[Entry], *, is_all: bool) -> bool:
        """Appends the new entries of a page, which `is_all` if the source had no further ones.
        Returns whether the copy has reached the last id of the view."""
        after = self.last_id
        added = self._added_before(view)
        new = [entry for entry in page if after < entry.id <= view.last_id]
        await self._throttle(page)
        records = await self.mirror.work.run(self._records(new))
        is_all = len(records) == len(new) and (is_all or page[-1].id >= view.last_id)
        end = view.last_id if is_all else max(records, default=after)
        # The unseen entries are on later pages, or were removed before they could be read.
        unseen = view.head.entries_added - added - len(records)
        if unseen < 0:
            raise _Diverged(_UNCOUNTED)
        vacant: list[int] = []  # These ids get an offset, but no record.
        # What was removed before the first page is in `added`, wherever in the stream it was.
        has_removals = view.max_deleted_id > after or not view.ends or view.ends[0].id > after
        if end > after and (unseen or has_removals or not is_all):
            vacant, end = await self._deleted_but_pending(after, end, records)
        ids = sorted([*vacant, *(entry_id for entry_id in records if entry_id <= end)])
        part = pb.SourceEntries(
            batch=batch_of([records.get(entry_id, b"") for entry_id in ids]) if ids else b"",
            ids=b"".join(map(pack_id, ids)),
            vacant_places=[at for at, entry_id in enumerate(ids) if entry_id not in records],
            head=view.head,
            first_id=pack_id(view.ends[0].id) if view.ends else b"",
            missed_entries=added if self.is_late and not self._copy.step else 0,
        )
        await self._add_checksums(part, [*view.ends, *page[:1]])
        is_all = is_all and end == view.last_id
        if is_all:
            part.missed_entries += unseen
        else:  # The head must describe only what has been copied so far.
            part.head.last_id = pack_id(end)
            part.head.max_deleted_id = self._copy.head.max_deleted_id
            part.head.entries_added = added + len(ids) - len(vacant)
        is_first_miss = part.missed_entries and not self._copy.missed_entries
        await self._send(pb.CopyStreamRequest(entries=part))
        if is_first_miss:
            self._log("removes entries before they are copied")
        self.note_lag(view)
        return is_all

    async def _add_checksums(self, part: pb.SourceEntries, entries: Sequence[Entry]) -> None:
        """Lets the copy detect a replaced stream, by comparing the entries that it has already."""
        copied = {entry.id: entry.fields for entry in entries if entry.id <= self.last_id}
        for entry_id, fields in copied.items():
            record = await self.mirror.work.run(stored_record(fields, self._bytes_max))
            part.known_ids += pack_id(entry_id)
            part.known_checksums.append(crc32(record))

    def _added_before(self, view: StreamView) -> int:
        """Returns how many of the entries that were ever added need no copying any more."""
        head = self._copy.head
        if not self._copy.step:
            return max(0, view.head.entries_added - view.length)
        kept = self._copy.length if view.ends and view.ends[0].id <= self.last_id else 0
        if view.last_id < self.last_id or view.max_deleted_id < unpack_id(head.max_deleted_id):
            raise _Diverged("its ids have gone back")
        if view.head.entries_added - head.entries_added < max(0, view.length - kept):
            raise _Diverged(_UNCOUNTED)
        return head.entries_added

    @property
    def _bytes_max(self) -> int:
        return self.mirror.sink.record_bytes_max(self._topic)

    def _records(self, entries: list[Entry]) -> Steps[dict[int, bytes]]:
        """Returns the records of the first entries that fit into a batch, by id."""
        records = dict[int, bytes]()
        room = _PAGE_BYTES
        for entry in entries:
            record = yield from stored_record(entry.fields, self._bytes_max)
            yield
            if records and len(record) > min(room, self._bytes_max):
                break
            if len(record) > self._bytes_max:
                raise StreamBlocked(too_large(entry.id, len(record), self._bytes_max))
            records[entry.id] = record
            room -= len(record)
        return records

    async def _throttle(self, page: list[Entry]) -> None:
        """Keeps to the rate limit, and adapts the pages to the size of the entries."""
        run = self.mirror.run
        self._page_entries, size = next_page_entries(page, self._page_entries, run)
        await run.spend(size)

    async def _deleted_but_pending(
        self, after: int, end: int, records: dict[int, bytes]
    ) -> tuple[list[int], int]:
        """Returns the ids in (after, end] that are deleted but still pending in a group, and the id
        up to which that list is complete. Such ids need offsets between those of their neighbours.
        Other deleted entries need none, as they can never become pending."""
        limit = PAGE_ENTRIES + 2
        vacant = set[int]()
        (listed,) = await self.mirror.link.ask(("XINFO", "GROUPS", self.key))
        for group in replies.groups_of(listed):
            if group.pending:
                bounds = format_id(after + 1), format_id(end), limit
                (rows,) = await self.mirror.link.ask(("XPENDING", self.key, group.name, *bounds))
                ids = [parse_id(row[0]) for row in replies.checked(rows)]
                vacant.update(entry_id for entry_id in ids if entry_id not in records)
                if len(ids) == limit:
                    end = ids[-1]
        ids = sorted(entry_id for entry_id in vacant if entry_id <= end)
        if len(ids) > PAGE_ENTRIES:
            return ids[:PAGE_ENTRIES], ids[PAGE_ENTRIES - 1]
        return ids, end

    async def _copy_deletions(self, view: StreamView) -> None:
        """Redis does not list deleted entries, so the others are read again until the lengths
        agree. The search goes back from the highest deleted id, near which most of them are."""
        for first, last in (1, view.max_deleted_id), (view.max_deleted_id + 1, view.last_id):
            while first <= last and self._copy.length > view.length:
                count = self._page_entries
                read = ("XREVRANGE", self.key, format_id(last), format_id(first), "COUNT", count)
                page = replies.entries_of((await self.mirror.link.ask(read))[0])
                await self._throttle(page)
                lowest = page[-1].id if len(page) == count else first
                ids = b"".join(pack_id(one.id) for one in page)
                part = pb.SourceIds(first_id=pack_id(lowest), last_id=pack_id(last), ids=ids)
                await self._send(pb.CopyStreamRequest(ids=part))
                last = lowest - 1

    # --- groups ----------------------------------------------------------------------------------

    async def _copy_groups(self, view: StreamView) -> float | None:
        """Returns None when the groups are copied, or the seconds for which that must wait."""
        assert self._topic is not None, "a stream without a copy"
        now = asyncio.get_running_loop().time
        topic = self._topic
        rest_s = self._groups_due_at - now()
        if rest_s > 0 and not self.mirror.run.is_draining:
            return rest_s
        began = now()
        names = [name_of(group.name) for group in view.groups]
        self.changes += await self.mirror.sink.put_groups(topic, names)
        ids = [subscription_id(topic, name) for name in names]
        known = self._groups
        pages = 0
        self._groups = {one.name: known[one.name] for one in view.groups if one.name in known}
        if self._copy.groups > len(self._groups):
            kept = pb.SourceGroupIds(subscription_ids=ids)
            await self._send(pb.CopyStreamRequest(group_ids=kept))
        for group, group_id in zip(view.groups, ids, strict=True):
            pages += await self._copy_group(group, group_id)
        if pages > len(ids):
            self._groups_due_at = now() + _REST_FACTOR * (now() - began)
        return None

    async def _ask_with_time(self, *command: str | bytes | int) -> tuple[object, int, int]:
        """Returns a reply, the source's time before it, and by how much that time may be early."""
        before, reply, after = await self.mirror.link.ask(TIME, command, TIME)
        return reply, replies.time_of(before), replies.time_of(after) - replies.time_of(before)

    def _is_group_equal(self, group: Group, consumers: list[pb.ConsumerCopy], mark: int) -> bool:
        """Returns whether the group is unchanged since it was copied. A claim or a repeated
        delivery may show only in the time at which its consumer was last seen."""
        known = self._groups.get(group.name)
        if known is None or (known.group, known.consumers_mark) != (group, mark):
            return False
        is_waiting = not (group.pending or self.mirror.run.is_draining)
        since_ms = known.at_ms + (_SEEN_TOLERANCE_MS if is_waiting else -_TOLERANCE_MS)
        return all(one.seen_at_ms < since_ms for one in consumers)

    async def _copy_group(self, group: Group, group_id: str) -> int:
        """Copies a changed group, and returns the number of pages. Its position is copied last, so
        that after a forced promotion no pending entry appears acknowledged."""
        run = self.mirror.run
        listed, at_ms, spread_ms = await self._ask_with_time(
            "XINFO", "CONSUMERS", self.key, group.name
        )
        consumers, mark = replies.consumers_of(listed, at_ms)
        if self._is_group_equal(group, consumers, mark):
            return 0
        if any(len(one.name) > CONSUMER_NAME_BYTES_MAX for one in consumers):
            raise StreamBlocked(f"a consumer's name has more than {CONSUMER_NAME_BYTES_MAX} bytes")
        first = 0
        pages = 0
        while True:
            pages += 1
            part = pb.SourceGroup(first_id=pack_id(first), group={"subscription_id": group_id})
            rows = part.group.pending
            if group.pending and first <= self.last_id:
                bounds = format_id(first), format_id(self.last_id), _PAGE_PENDING
                listed, now_ms, took_ms = await self._ask_with_time(
                    "XPENDING", self.key, group.name, *bounds
                )
                rows.extend(replies.pending_of(listed, now_ms))
                spread_ms = max(spread_ms, took_ms)
                await run.spend(_PENDING_BYTES * len(rows))
            part.tolerance_ms = part.seen_tolerance_ms = _TOLERANCE_MS + max(0, spread_ms)
            if len(rows) < _PAGE_PENDING or rows[-1].id == pack_id(ID_MAX):
                break
            part.last_id = rows[-1].id
            first = unpack_id(part.last_id) + 1
            await self._send(pb.CopyStreamRequest(group=part))
        part.last_id = pack_id(ID_MAX)
        part.is_last_page = True
        part.group.last_id = pack_id(group.last_id)
        if group.entries_read is not None and group.entries_read >= 0:
            part.group.entries_read = group.entries_read
        part.group.consumers.extend(consumers)
        if not run.is_draining:
            part.seen_tolerance_ms += _SEEN_TOLERANCE_MS
        await self._send(pb.CopyStreamRequest(group=part))
        self._groups[group.name] = _CopiedGroup(group, mark, at_ms)
        return pages


def next_page_entries(page: list[Entry], count: int, run: MirrorRun) -> tuple[int, int]:
    """Returns how many entries to request next, and the bytes of `page`, for which `count` were
    requested."""
    size = sum(sum(map(len, entry.fields)) + 16 for entry in page)
    if not size:
        return count, 0
    bytes_max = min(_PAGE_BYTES, run.config.bytes_per_s or _PAGE_BYTES)
    return max(1, min(PAGE_ENTRIES, 8 * count, bytes_max * len(page) // size)), size


def stream_blocker(key: bytes, view: StreamView) -> str:
    """Returns the limit that a stream exceeds, if any."""
    if max(map(len, (key, *(group.name for group in view.groups)))) > KEY_BYTES_MAX:
        return f"its key or the name of a group has more than {KEY_BYTES_MAX} bytes"
    if len(view.groups) > QUEUES_MAX:
        return f"it has more than {QUEUES_MAX} groups"
    for group in view.groups:
        if group.consumers > SESSIONS_MAX or group.pending > PENDING_MAX:
            limits = f"{SESSIONS_MAX} consumers or {PENDING_MAX} pending entries"
            return f"its group {replies.shown(group.name)} has more than {limits}"
    return ""


def too_large(entry_id: int, size: int, bytes_max: int) -> str:
    remedy = "delete it"
    if size <= BYTES_LIMIT:
        remedy += ", or create the mirror with a higher option record_bytes_max"
    entry = format_id(entry_id).decode()
    return f"entry {entry} needs {size} bytes, and the limit is {bytes_max}; {remedy}"

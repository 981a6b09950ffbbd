"""Finds the streams that differ from their copies, and synchronizes them.

One call of `StreamCopier.sync` copies at most a page of entries.

A *sweep* lists the keys and checks every stream. None is needed while the server's counters show no
write. Sweeps of many streams are slowed down, and XREAD finds new entries meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice

from cluster.tasks import TaskGroup
from node.api.mirrors.sources import Progress
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.base.work.steps import slices
from node.protocols.redis.entry_ids import format_id
from node.protocols.sources.redis import replies
from node.protocols.sources.redis.link import Link
from node.protocols.sources.redis.replies import TIME, StaleView, StreamBlocked, StreamView
from node.protocols.sources.redis.stream import RedisMirror, StreamCopier

QUIET_S = 3.0  # A promotion ends when the source has not changed for so long.
_POLL_S = 0.25
_RETRY_S = 0.5
_BLOCKED_RETRY_S = 5.0
_SYNCS_AT_ONCE = 32
_SYNC_S = 0.05
_SCANNED_AT_ONCE = 1_000
_VIEWS_AT_ONCE = 50
_READS_AT_ONCE = 500
# The search for changes rests this many times as long as it works, once a sweep is no longer short.
_SWEEP_REST = 3
_READ_REST = 10
_IDLE_REST = 100
_SHORT_SWEEP_S = 0.05
_READ_EVERY_S = 0.5
_IDLE_SWEEP_S = 30.0  # The counters miss a few changes, such as a consumer's last attempt.
_SKEW_MS_MAX = 2_000


class _Phase(Enum):
    QUEUED = auto()
    RUNNING = auto()
    OVERTAKEN = auto()  # It is running, but a sweep that began later relies on it.
    RESTING = auto()  # It waits for `due_at`.


@dataclass(slots=True)
class _Behind:
    """Schedules a stream whose copy may differ."""

    phase: _Phase = _Phase.QUEUED
    due_at: float = 0.0
    was_synced: bool = False


@dataclass(slots=True)
class _Shown:
    """A stream's line in the mirror's status. Closing `showing` removes it."""

    part: Progress
    showing: ExitStack = field(default_factory=ExitStack)


async def scanned(link: Link, *options: str) -> AsyncIterator[list[bytes]]:
    """Yields the keys in pages, which may be empty or repeat a key."""
    cursor = b"0"
    while True:
        cursor, keys = await link.call("SCAN", cursor, "COUNT", _SCANNED_AT_ONCE, *options)
        yield keys
        if cursor == b"0":
            return


class SourceWatch:
    """Keeps all streams of a mirror up to date until the link fails. The mirror's status lists only
    the streams that are behind or have a notice."""

    def __init__(self, mirror: RedisMirror) -> None:
        self._mirror = mirror
        self._run = mirror.run
        self._link = mirror.link
        self._whole = mirror.run.whole  # the status of the mirror as a whole
        self._now = asyncio.get_running_loop().time
        self._now_ms = mirror.run.context.now_ms
        self._streams: dict[bytes, StreamCopier] = {}
        self._behind: dict[bytes, _Behind] = {}
        self._shown: dict[bytes, _Shown] = {}
        self._queue = asyncio.Queue[StreamCopier]()
        self._sweeps = 0
        self._swept_ms = 0  # The streams that are not behind have all that the source had then.
        self._worked_s = 0.0  # the duration of the latest sweep, without its pauses
        self._read_at = 0.0  # when a long sweep next looks for new entries
        # The latest change to a copy, which a promotion waits on.
        self._changed_key = b""
        self._changed_at = self._now()

    async def copy(self) -> None:
        """Returns only in a planned promotion. Raises SourceError and RequestRefused."""
        whole = self._whole
        sink = self._mirror.sink
        if whole.behind_since_ms is None:  # Nothing is known about an earlier driver.
            whole.behind_since_ms = self._now_ms()
            whole.is_copying = True
        self._swept_ms = whole.behind_since_ms
        await self._link.change_mark()
        whole.problem = ""
        await sink.forget_problems()
        async for key in paced(sink.copied_keys()):
            self._streams[key] = StreamCopier(self._mirror, key, sink.is_listed)
        try:
            async with TaskGroup("redis") as tasks:
                workers = [
                    tasks.start(self._run_syncs(), name=str(n)) for n in range(_SYNCS_AT_ONCE)
                ]
                await (self._finish_promotion() if self._run.is_draining else self._follow())
                for worker in workers:
                    worker.cancel()
        finally:
            self._hand_over_lag()

    def _hand_over_lag(self) -> None:
        """Leaves the lag of the streams with the mirror, which shows it until the next attempt."""
        parts = [one.part for one in self._shown.values()]
        times = (part.behind_since_ms for part in parts if part.behind_since_ms is not None)
        self._whole.behind_since_ms = min((self._swept_ms, *times))
        self._whole.lag_records = max(self._whole.lag_records, sum(p.lag_records for p in parts))
        for shown in self._shown.values():
            shown.showing.close()

    async def _follow(self) -> None:
        swept_mark = None
        due_at = 0.0
        while True:
            began_ms = self._now_ms()
            mark = await self._link.change_mark()
            if mark is None or mark != swept_mark or self._now() >= due_at:
                await self._sweep()
                swept_mark = mark
                due_at = self._now() + max(_IDLE_SWEEP_S, _IDLE_REST * self._worked_s)
            await self._note_swept(began_ms)
            await asyncio.sleep(_POLL_S)

    async def _finish_promotion(self) -> None:
        """Returns after a sweep without a difference that began QUIET_S after the last change."""
        while True:
            began = self._now()
            began_ms = self._now_ms()
            await self._link.change_mark()
            if began >= self._changed_at + QUIET_S:
                async for stream in paced(list(self._streams.values())):
                    stream.recheck_pending()
            await self._sweep()
            await self._note_swept(began_ms)
            # A stream whose producers outrun the mirror would never end its syncs.
            await wait_at_most(QUIET_S + len(self._behind) * _SYNC_S, self._queue.join())
            if not self._behind and began >= self._changed_at + QUIET_S:
                self._sum_up_losses()
                return
            self._whole.problem = ""
            if self._sweeps > 1 and self._changed_key and began < self._changed_at + QUIET_S:
                self._whole.problem = (
                    f"the source still changes, last in the key {replies.shown(self._changed_key)};"
                    " a mirror cannot stop Redis, so stop its producers and consumers"
                )
            elif self._sweeps == 1:
                self._changed_key = b""  # That was only the lag.
            await asyncio.sleep(_POLL_S)

    def _sum_up_losses(self) -> None:
        """Reports missed entries in the mirror's notice, which outlasts those of the streams."""
        states = (one.state for one in self._streams.values())
        if missed := [state.missed_entries for state in states if state and state.missed_entries]:
            self._whole.notice = (
                f"{sum(missed)} entries of {len(missed)} streams were trimmed or deleted before"
                " they were copied"
            )

    async def _note_swept(self, began_ms: int) -> None:
        """Records that all streams were checked, and queues those whose rest is over."""
        whole = self._whole
        sink = self._mirror.sink
        self._swept_ms = began_ms
        whole.behind_since_ms = None
        whole.lag_records = 0
        whole.silence_ms = lambda: self._now_ms() - self._swept_ms
        whole.is_copying = whole.is_copying and self._has_unverified()
        for key, behind in self._behind.items():
            if behind.phase is _Phase.RESTING and behind.due_at <= self._now():
                behind.phase = _Phase.QUEUED
                self._queue.put_nowait(self._streams[key])
        if not sink.is_listed and all(one.was_synced for one in self._behind.values()):
            await sink.note_listed()

    def _has_unverified(self) -> bool:
        return any(self._shown[key].part.is_copying for key in self._behind)

    # --- finding changes -------------------------------------------------------------------------

    async def _sweep(self) -> None:
        selection = self._run.selection
        streams = self._streams
        is_late = self._sweeps > 0 or self._mirror.sink.is_listed
        self._worked_s = 0.0
        began = self._now()
        self._read_at = max(self._read_at, began + _READ_EVERY_S)
        async for keys in scanned(self._link, "TYPE", "stream"):
            for key in keys:
                if key not in streams and selection.has_name(key.decode(errors="replace")):
                    streams[key] = StreamCopier(self._mirror, key, is_late)
            began = await self._rest(began)
        for batch in slices(list(streams.values()), _VIEWS_AT_ONCE):
            await self._compare(batch)
            began = await self._rest(began)
        self._sweeps += 1

    async def _rest(self, began: float) -> float:
        """Pauses after a step of a long sweep. Returns the time at which the next step begins."""
        worked_s = self._now() - began
        self._worked_s += worked_s
        if self._sweeps and self._worked_s > _SHORT_SWEEP_S and not self._run.is_draining:
            await asyncio.sleep(_SWEEP_REST * worked_s)
            began = self._now()
            if began >= self._read_at:
                await self._find_new_entries()
                self._read_at = self._now() + max(_READ_EVERY_S, _READ_REST * (self._now() - began))
        return self._now()

    async def _compare(self, streams: Sequence[StreamCopier]) -> None:
        """Schedules a sync for each of the streams that is not certainly equal to its copy."""
        commands = [command for stream in streams for command in replies.view_commands(stream.key)]
        asked_ms = self._now_ms()
        now, *described = await self._link.ask(TIME, *commands)
        views: dict[StreamCopier, StreamView] = {}
        for stream, stream_replies in zip(streams, slices(described, 3), strict=True):
            with suppress(StaleView, StreamBlocked):
                if (view := replies.view_of(0, stream_replies)) is not None:
                    stream.note_lag(view)
                    views[stream] = view
        candidates = {
            stream: view
            for stream, view in views.items()
            if stream.state and stream.key not in self._behind
        }
        commands = [
            ("XINFO", "CONSUMERS", stream.key, group.name)
            for stream, view in candidates.items()
            for group in view.groups
        ]
        consumers: list[object] = []
        if commands:
            now, *consumers = await self._link.ask(TIME, *commands)
        equal = set[StreamCopier]()
        consumer_replies = iter(consumers)
        with suppress(StreamBlocked):  # Each stream will report that.
            at_ms = replies.time_of(now)
            self._note_clock(asked_ms, at_ms)
            for stream, view in candidates.items():
                stream_replies = list(islice(consumer_replies, len(view.groups)))
                view.at_ms = at_ms
                with suppress(StaleView, StreamBlocked):
                    if stream.is_equal(view, stream_replies):
                        equal.add(stream)
        for stream in streams:
            if stream not in equal or stream.key in self._behind:
                self._schedule_sync(stream)

    def _note_clock(self, asked_ms: int, source_ms: int) -> None:
        skew_ms = max(asked_ms - source_ms, source_ms - self._now_ms())
        self._whole.notice = ""
        if skew_ms > _SKEW_MS_MAX:
            self._whole.notice = (
                f"the clock of the source is off by {skew_ms // 1000} s, which shifts the idle"
                " times and the expiry of keys"
            )

    async def _find_new_entries(self) -> None:
        quiet = [
            copier
            for key, copier in self._streams.items()
            if key not in self._behind and copier.state
        ]
        for batch in slices(quiet, _READS_AT_ONCE):
            keys = [copier.key for copier in batch]
            ids = [format_id(copier.last_id) for copier in batch]
            (reply,) = await self._link.ask(("XREAD", "COUNT", 1, "STREAMS", *keys, *ids))
            if not isinstance(reply, list):  # No new entries, or an error that the sweep will see.
                continue
            for key, _ in reply:
                if (stream := self._streams.get(key)) is not None:
                    self._schedule_sync(stream)

    # --- syncs -----------------------------------------------------------------------------------

    def _schedule_sync(self, stream: StreamCopier) -> None:
        """Makes sure that the stream gets a sync that begins after this call."""
        key = stream.key
        if self._streams.get(key) is not stream:
            return
        if (shown := self._shown.get(key)) is None:
            shown = self._shown[key] = _Shown(Progress(replies.shown(key) or '""'))
            shown.showing.enter_context(self._run.showing(shown.part))
        shown.part.lag_records = stream.lag_entries
        if (behind := self._behind.get(key)) is None:
            self._behind[key] = _Behind()
            shown.part.behind_since_ms = self._swept_ms
            shown.part.is_copying = self._whole.is_copying and not self._sweeps
            self._queue.put_nowait(stream)
        elif behind.phase is _Phase.RUNNING:
            behind.phase = _Phase.OVERTAKEN
        elif behind.phase is _Phase.RESTING and not shown.part.problem:
            behind.phase = _Phase.QUEUED
            self._queue.put_nowait(stream)

    async def _run_syncs(self) -> None:
        """Runs the syncs of queued streams, and queues each again until it is equal."""
        while True:
            stream = await self._queue.get()
            behind = self._behind[stream.key]
            part = self._shown[stream.key].part
            behind.phase = _Phase.RUNNING
            began_ms = self._now_ms()
            changes = stream.changes
            try:
                wait_s = await stream.sync()
                part.problem = ""
            except StreamBlocked as blocker:
                wait_s = _BLOCKED_RETRY_S
                part.problem = str(blocker)
            except RequestRefused as refused:
                wait_s = _BLOCKED_RETRY_S if refused.reason == "BAD_CONFIG" else _RETRY_S
                part.problem = refused.error.message
            behind.was_synced = True
            if stream.changes != changes:
                self._changed_key = stream.key
                self._changed_at = self._now()
            _update_progress(stream, part)
            if wait_s is None:  # The copy has all that the source had when the sync began.
                part.behind_since_ms = began_ms
                part.is_copying = False
            if wait_s:
                behind.phase = _Phase.RESTING
                behind.due_at = self._now() + wait_s
            elif wait_s is not None or behind.phase is _Phase.OVERTAKEN:
                behind.phase = _Phase.QUEUED
                self._queue.put_nowait(stream)
            else:
                self._note_equal(stream, part)
            self._queue.task_done()

    def _note_equal(self, stream: StreamCopier, part: Progress) -> None:
        del self._behind[stream.key]
        part.behind_since_ms = None
        part.lag_records = 0
        if stream.is_gone:
            del self._streams[stream.key]
        if stream.is_gone or not part.notice:
            self._shown.pop(stream.key).showing.close()


def _update_progress(stream: StreamCopier, part: Progress) -> None:
    part.lag_records = stream.lag_entries
    if (state := stream.state) is not None:
        notices = []
        if missed := state.missed_entries:
            notices.append(f"{missed} entries were trimmed or deleted before they were copied")
        if stream.replacement:
            notices.append(f"the source {stream.replacement}, so it was copied anew")
        part.next_offset = state.next_offset
        part.notice = "; ".join(notices)

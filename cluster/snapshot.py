"""Catch-up: fetches a checkpoint and the missing live entries from another replica.

The leader only requests it with InstallSnapshot; the lagging replica pulls the data. Entries are
staged as they arrive. Committed entries are identical everywhere, so an interrupted fetch resumes
where it stopped, from any replica. The checkpoint's segments are staged too, but each attempt
fetches them again. A machine that keeps records in its pages fetches only the difference to its own
checkpoint (`Differences` in interfaces.py), and starts that afresh in each attempt.

When everything has arrived, one batch switches the log, the checkpoint and the machine, so a crash
leaves either the old replica or the new one. A failed fetch is retried.

The receiver keeps to its rate limit by reading slowly (catch_ups.py). A limited catch-up may thus
hold its slot for hours, so urgent ones have slots of their own on both sides.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, aclosing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice, takewhile

from cluster.catch_ups import CatchUp, CatchUps
from cluster.checkpointer import yield_until_writable
from cluster.group import OF_ONE_GROUP, Group
from cluster.interfaces import (
    CatchUpChunk,
    CatchUpRequest,
    CheckpointMeta,
    CorruptEntry,
    CorruptPage,
    CorruptRow,
    Engine,
    EngineSnapshot,
    IncomingDifference,
    OutgoingDifference,
    PeerError,
    Transport,
    UnusableDifference,
    WriteBatch,
)
from cluster.pages import PAGE
from cluster.peer_server import closing
from cluster.raft.messages import Entry, InstallSnapshot, data_bytes
from cluster.space import Claim, NotEnoughSpace
from cluster.tasks import TaskGroup

logger = logging.getLogger(__name__)

_SLICE_S = 0.005  # time spent reading entries before yielding to the event loop
_FULL_PAUSE_S = 1.0  # between checks whether a full disk has space again
_LACKING_PAUSE_S = 5.0  # between requests for a catch-up that does not fit
# Rows are read ahead, because an entry read between two rows forces a new seek.
_ROWS_PER_READ = 256
_SEGMENT_BYTES = 256  # the fixed cost of a segment in a chunk, since pages are many and small
_STEPS_PER_SLICE = 16  # of comparing or preparing a difference
_APPLY_PAUSE_S = 0.02


async def _run_steps(steps: Iterator[None], check: Callable[[], None] = lambda: None) -> None:
    """Runs short steps in slices. `check` raises if they must not continue after a pause."""
    for count, _ in enumerate(steps, 1):
        if count % _STEPS_PER_SLICE == 0:
            await asyncio.sleep(0)
            check()


class CatchUpServer:
    """Serves up to `served_max` catch-ups at a time and as many urgent ones, and rejects further
    ones with BUSY.

    `repair` fixes a corrupt entry or rows, and `repair_pages` pages (cluster/entry_repair.py).
    `renew` rewrites a corrupt checkpoint.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        served_max: int,
        chunk_bytes: int,
        repair: Callable[[Group, int], Awaitable[bool]],
        repair_pages: Callable[[Group, bytes, bytes], Awaitable[bool]],
        renew: Callable[[Group], None],
    ) -> None:
        self._engine = engine
        self._repair = repair
        self._repair_pages = repair_pages
        self._renew = renew
        self._served_max = served_max
        self._chunk_bytes = chunk_bytes
        self._serving = {False: 0, True: 0}  # by urgency

    async def serve(
        self, group: Group, request: CatchUpRequest, *, is_urgent: bool = False
    ) -> AsyncIterator[CatchUpChunk]:
        """Streams a catch-up from one snapshot of the engine. The log is pinned meanwhile, so that
        the receiver can continue from the checkpoint with ordinary appends."""
        if self._serving[is_urgent] >= self._served_max:
            raise PeerError("BUSY", f"{self._served_max} catch-ups are being served")
        meta = group.snapshots.meta()
        if meta is None:
            raise PeerError("NOT_FOUND", f"group {group.group_id} has no checkpoint here")
        snapshot = self._engine.snapshot()
        self._serving[is_urgent] += 1
        group.pinned.append(meta.index)
        try:
            above = max(request.applied_index, request.staged_index)
            difference: OutgoingDifference | None = None
            if request.holdings and (differences := group.machine.differences):
                difference = differences.outgoing(snapshot, request.holdings, meta.index)
                above = difference.base_index
                await _run_steps(difference.compare())
            size = difference.page_bytes if difference else group.snapshots.usage.live_bytes()
            size += max(0, group.log.bytes_between(max(above + 1, meta.live_index), meta.index))
            yield CatchUpChunk(meta=meta, is_difference=difference is not None, size_bytes=size)
            entries = self._entry_chunks(group, snapshot, above, meta.index)
            async with aclosing(entries) as chunks:
                async for chunk in chunks:
                    yield chunk
                    await asyncio.sleep(0)
            pages = difference.pages() if difference else group.snapshots.pages(snapshot)
            for chunk in self._segment_chunks(chain(self._segments(group, snapshot), pages)):
                yield chunk
                await asyncio.sleep(0)
            yield CatchUpChunk(done=True)
        except CorruptRow as error:
            # The repair is for the next attempt; this snapshot does not change.
            if isinstance(error, CorruptPage):
                await self._repair_pages(group, error.name, b"")
            else:
                await self._repair(group, 0)
            raise PeerError("CORRUPT", f"group {group.group_id}: {error}") from error
        finally:
            self._serving[is_urgent] -= 1
            group.pinned.remove(meta.index)
            snapshot.close()

    async def _entry_chunks(
        self, group: Group, snapshot: EngineSnapshot, above: int, last: int
    ) -> AsyncGenerator[CatchUpChunk]:
        """Yields the entries with live records, each with its derived row, up to the checkpoint
        index `last`. Later entries arrive as ordinary appends. Raises CorruptRow."""
        loop = asyncio.get_running_loop()
        slice_ends = loop.time() + _SLICE_S
        entries: list[Entry] = []
        rows: list[tuple[bytes, bytes]] = []
        size = 0
        history = takewhile(lambda row: row[0] <= last, group.machine.history(snapshot, above))
        while found := list(islice(history, _ROWS_PER_READ)):
            for index, key, value in found:
                entry = await self._entry(group, snapshot, index)
                entries.append(entry)
                if key:
                    rows.append((key, value))
                size += entry.size
                if size >= self._chunk_bytes:
                    yield CatchUpChunk(entries=entries, rows=rows)
                    entries, rows, size = [], [], 0
                if loop.time() >= slice_ends:
                    await asyncio.sleep(0)
                    slice_ends = loop.time() + _SLICE_S
        if entries:
            yield CatchUpChunk(entries=entries, rows=rows)

    async def _entry(self, group: Group, snapshot: EngineSnapshot, index: int) -> Entry:
        """Reads an entry. Raises PeerError if it is corrupt and no replica can supply it."""
        try:
            entry = group.log.entry(index, snapshot)
        except CorruptEntry:
            entry = None
        if entry is None and await self._repair(group, index):
            entry = group.log.entry(index)  # the repaired entry is not in the snapshot
        if entry is None:
            raise PeerError("CORRUPT", f"group {group.group_id}: live entry {index} is damaged")
        return entry

    def _segment_chunks(self, segments: Iterator[tuple[bytes, bytes]]) -> Iterator[CatchUpChunk]:
        """Yields the checkpoint's segments and pages. Raises CorruptRow for a page."""
        part: list[tuple[bytes, bytes]] = []
        size = 0
        for name, data in segments:
            part.append((name, data))
            size += len(data) + _SEGMENT_BYTES
            if size >= self._chunk_bytes:
                yield CatchUpChunk(segments=part)
                part, size = [], 0
        if part:
            yield CatchUpChunk(segments=part)

    def _segments(self, group: Group, snapshot: EngineSnapshot) -> Iterator[tuple[bytes, bytes]]:
        """A corrupt segment starts a rewrite for the next attempt, and raises PeerError."""
        try:
            yield from group.snapshots.segments(snapshot)
        except CorruptRow as error:
            self._renew(group)
            raise PeerError("CORRUPT", str(error)) from error


@dataclass(slots=True)
class _Attempts:
    """Holds what one attempt of a catch-up leaves for the next."""

    surveyed: IncomingDifference | None = None  # It has received nothing yet.
    needs_complete_copy: bool = False


class CatchUpFetcher:
    """Fetches the checkpoints that leaders request for this node's replicas.

    At most `fetched_max` fetches run at a time, and as many urgent ones. Each is retried with
    backoff while its replica still needs it. `has_room` reports whether a group may write bulk
    data, and `claim` holds its space. `verify` compares a replica's log with that of the sender,
    and may end the request. `failed` stops a replica that cannot continue.
    """

    def __init__(
        self,
        engine: Engine,
        transport: Transport,
        tasks: TaskGroup,
        catch_ups: CatchUps,
        *,
        fetched_max: int,
        has_room: Callable[[int], bool],
        claim: Callable[[int, int], AbstractContextManager[Claim]],
        checkpoint: Callable[[Group, Callable[[], None]], Awaitable[None]],
        node_of: Callable[[int], int],
        verify: Callable[[Group, int], Awaitable[None]],
        installed: Callable[[Group], None],
        failed: Callable[[Group, BaseException], None],
    ) -> None:
        self._engine = engine
        self._transport = transport
        self._tasks = tasks
        self._catch_ups = catch_ups
        self._slots = {is_urgent: asyncio.Semaphore(fetched_max) for is_urgent in (False, True)}
        self._waiting: dict[Group, asyncio.Timeout] = {}  # for a slot
        self._has_room = has_room
        self._claim = claim
        self._checkpoint = checkpoint
        self._node_of = node_of
        self._verify = verify
        self._installed = installed
        self._failed = failed
        self._running: dict[Group, asyncio.Task[None]] = {}

    def fetch(self, group: Group) -> None:
        """Starts fetching for the core's `install` request, unless this replica is already
        fetching. A replica does not wait for the fetch of the local replica that it replaces."""
        running = self._running.get(group)
        if running is None or running.done():
            task = self._tasks.start(self._fetch(group), name=f"catch-up-{group.group_id}")
            self._running[group] = task
            task.add_done_callback(lambda task: self._fetch_ended(group, task))

    def _fetch_ended(self, group: Group, task: asyncio.Task[None]) -> None:
        if self._running.get(group) is task:  # otherwise the next fetch has already started
            del self._running[group]

    async def _fetch(self, group: Group) -> None:
        """Releases its slot between attempts, so that a dead sender blocks no other replica."""
        pause_s, logged = 0.1, ""
        attempts = _Attempts()
        with self._catch_ups.fetching(group, partial(self._hurry, group)) as catch_up:
            while self._install_request(group) is not None:
                try:
                    await self._survey(group, attempts)
                    if not self._has_room(group.group_id):
                        catch_up.transfer.awaits_space = True
                        self._discard_staged(group)
                        await asyncio.sleep(_FULL_PAUSE_S)
                        continue
                    await self._fetch_once(group, catch_up, attempts)
                except PeerError as error:
                    catch_up.transfer.awaits_space = False
                    if logged != (logged := str(error)):  # A sender may be busy for hours.
                        logger.warning("group %d: catch-up: %s", group.group_id, error)
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, 2.0)
                except NotEnoughSpace as error:
                    catch_up.transfer.awaits_space = True
                    if logged != (logged := "space"):  # The amounts keep changing.
                        logger.warning("group %d: catch-up waits: %s", group.group_id, error)
                    await asyncio.sleep(_LACKING_PAUSE_S)
                except OF_ONE_GROUP as error:
                    self._failed(group, error)
                self._discard_staged(group)

    async def _survey(self, group: Group, attempts: _Attempts) -> None:
        """Prepares the request for a difference, if the machine can use one. Raises PeerError."""
        if (differences := group.machine.differences) is None:
            return
        if attempts.surveyed and attempts.surveyed.base_index == group.applied_index:
            return
        while group.core.has_committed and group.failure is None:  # noqa: ASYNC110
            await asyncio.sleep(_APPLY_PAUSE_S)  # A restarted replica is replaying its log.
        await self._checkpoint(group, lambda: None)
        difference = differences.incoming(group.checkpoint_index)
        check = partial(self._check_base, group, difference)
        check()
        with suppress(CorruptRow):  # Without holdings, a complete copy replaces the damaged pages.
            await _run_steps(difference.survey(), check)
        attempts.surveyed = difference

    def _check_base(self, group: Group, difference: IncomingDifference | None) -> None:
        if difference and (group.failure or group.applied_index != difference.base_index):
            raise PeerError("STALE", "the replica here has changed")

    async def _take_slot(self, group: Group, catch_up: CatchUp) -> asyncio.Semaphore:
        while True:
            slots = self._slots[catch_up.transfer.is_urgent]
            try:
                async with asyncio.timeout(None) as self._waiting[group]:
                    await slots.acquire()
                return slots
            except TimeoutError:
                continue
            finally:
                self._waiting.pop(group, None)

    def _hurry(self, group: Group) -> None:
        """Interrupts the wait for an ordinary slot."""
        if (waiting := self._waiting.pop(group, None)) is not None:
            waiting.reschedule(0)

    def _discard_staged(self, group: Group) -> None:
        """Deletes what no attempt reuses, which may be all records of the group."""
        if group.failure is None and not group.checkpointing:
            batch = self._engine.new_batch()
            group.snapshots.abandon(batch)
            if group.log.staged_index and group.machine.differences:
                group.log.unstage(batch)
            self._engine.write(batch)

    def _install_request(self, group: Group) -> InstallSnapshot | None:
        return group.core.install if group.failure is None else None

    async def _fetch_once(self, group: Group, catch_up: CatchUp, attempts: _Attempts) -> None:
        slots = await self._take_slot(group, catch_up)
        try:
            if (install_request := self._install_request(group)) is None:
                return
            if group.checkpointing:
                raise PeerError("BUSY", "a checkpoint is being written here")
            self._discard_staged(group)
            group.checkpointing = True
            try:
                await self._receive(group, install_request, catch_up, attempts)
            except (CorruptRow, UnusableDifference) as error:
                # Staged data was never acknowledged, so the next attempt can start again.
                attempts.needs_complete_copy = True
                code = "CORRUPT" if isinstance(error, CorruptRow) else "UNUSABLE"
                raise PeerError(code, f"what was fetched cannot be installed: {error}") from error
            finally:
                group.fetches_difference = False
                group.checkpointing = False
                catch_up.fetch_ended(group.checkpoint_index)
        finally:
            slots.release()

    async def _receive(
        self, group: Group, install_request: InstallSnapshot, catch_up: CatchUp, attempts: _Attempts
    ) -> None:
        node_id = self._node_of(install_request.sender)
        if not node_id:
            raise PeerError(
                "UNREACHABLE", f"nobody knows where replica {install_request.sender} is"
            )
        await self._verify(group, install_request.sender)
        if self._install_request(group) is None:
            return
        difference = None if attempts.needs_complete_copy else attempts.surveyed
        request = CatchUpRequest(
            group_id=group.group_id,
            from_replica=install_request.sender,
            to_replica=group.replica_id,
            applied_index=group.reusable_index,
            staged_index=group.log.staged_index,
            holdings=difference.holdings if difference else b"",
        )
        meta: CheckpointMeta | None = None
        staged_index = request.staged_index
        async with AsyncExitStack() as stack:
            chunks = closing(self._transport.fetch_catch_up(node_id, request))
            async for chunk in await stack.enter_async_context(chunks):
                if not self._is_wanted(group, staged_index):
                    return
                self._check_base(group, difference)
                if meta is None:
                    meta = chunk.meta
                    if meta is None or meta.index < install_request.snapshot_index:
                        raise PeerError("STALE", f"checkpoint {meta} for {install_request}")
                    space = stack.enter_context(self._claim(group.group_id, chunk.size_bytes))
                    catch_up.transfer.awaits_space = False
                    difference = difference if chunk.is_difference else None
                    group.fetches_difference = chunk.is_difference
                    if difference:
                        attempts.surveyed = None
                if chunk.done:
                    await self._switch(group, meta, difference)
                    return
                self._stage(group, chunk, difference)
                space.wrote(data_bytes(chunk.entries) + chunk.page_bytes)
                staged_index = group.log.staged_index
                await catch_up.receive(chunk, unless=lambda: self._install_request(group) is None)
                if chunk.segments or group.machine.differences:
                    # These cannot resume, so wait rather than fail.
                    await yield_until_writable(self._engine)
                else:
                    await asyncio.sleep(0)  # yield, because the next chunk may already be queued
        raise PeerError("BROKEN", "the catch-up ended before it was done")

    def _is_wanted(self, group: Group, staged_index: int) -> bool:
        """Checks a catch-up after a pause. Raises PeerError if it must start again."""
        if self._install_request(group) is None:
            return False  # the replica stopped, or another leader supplied the entries
        if group.log.staged_index != staged_index:  # see recovery.py
            raise PeerError("STALE", "what was fetched before was given up")
        return True

    def _stage(
        self, group: Group, chunk: CatchUpChunk, difference: IncomingDifference | None
    ) -> None:
        """Writes a chunk to the staging area. Raises PeerError if the disk cannot take it."""
        if chunk.entries and self._engine.pressure >= 1.0 and not group.machine.differences:
            raise PeerError("BUSY", "the disk here is behind")
        has_pages = chunk.segments and chunk.segments[-1][0].startswith(PAGE)
        if (chunk.entries or has_pages) and not self._has_room(group.group_id):
            raise PeerError("BUSY", "the disk here is nearly full; it goes on when there is room")
        batch = self._engine.new_batch()
        if chunk.entries:
            # Before `stage`, whose in-memory state a failure here would not undo.
            self._put_rows(group, batch, chunk.rows)
            group.log.stage(batch, chunk.entries)
        if difference:
            difference.stage(batch, chunk.segments)
        else:
            group.snapshots.stage_fetched(batch, chunk.segments)
        self._engine.write(batch)

    def _put_rows(
        self, group: Group, batch: WriteBatch, rows: Sequence[tuple[bytes, bytes]]
    ) -> None:
        """Writes derived rows directly to their final keys.

        This is safe because rows of committed entries are identical everywhere, and these lie
        beyond the applied index, so nothing reads them before the switch. Raises PeerError if the
        sender supplies a key outside the machine's row range.
        """
        begin, end = group.machine.row_range()
        for key, value in rows:
            if not begin <= key < end:
                raise PeerError("CORRUPT", f"a row came under {key.hex()}, where none lies")
            batch.put(key, value)

    async def _switch(
        self, group: Group, meta: CheckpointMeta, difference: IncomingDifference | None
    ) -> None:
        """Installs the staged checkpoint. If it raises, the replica is unchanged."""
        staged_index = group.log.staged_index
        batch = self._engine.new_batch()
        if difference:
            await _run_steps(
                difference.prepare(batch), partial(self._check_base, group, difference)
            )
        for restore in group.machine.load(meta, group.snapshots.staged()):
            if restore is None:
                await asyncio.sleep(0)
            if not self._is_wanted(group, staged_index):
                return
        assert restore is not None
        self._check_base(group, difference)
        if difference:
            restore = partial(difference.install, batch, restore)
        if group.install(batch, meta, restore):
            self._engine.write(batch)
            logger.info("group %d: caught up to %d by a checkpoint", group.group_id, meta.index)
        self._installed(group)

"""Repeats the log of a source's partition in the partition that this node leads.

A follower *pulls* the entries after the last one that is applied here, and proposes them again. If
the source no longer has them, it copies a capture instead. The *lineage* of a log changes when a
forced recovery may have rewritten it. A follower that sees another lineage stops.

In a planned promotion the source *hands over*: its topics become read-only, and it marks the result
with their last data as *final*.

The methods named `_show_*` and `_note_*` keep the `Progress` up to date, from which the mirror's
status and its promotion learn how far this log is. A *result* is the answer to a pull. Its
`changes` counts the changes of the source's catalog, which the driver copies separately.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptRow
from cluster.tasks import TaskGroupClosing
from node.base.background.timing import RETRY_S, backoff_s
from node.base.rpc.errors import RequestRefused
from node.log.copying.capture_reader import CaptureOutdated
from node.messaging.mirrors.context import MirrorWriter
from node.messaging.mirrors.coordinator import RETRY_S_MAX
from node.messaging.mirrors.places import CopiedPlaces
from node.messaging.mirrors.progress import Progress
from node.messaging.mirrors.run import MirrorRun, SourceError, problem_of
from node.messaging.mirrors.standby.copier import Diverged, PartitionCopier, located
from node.messaging.mirrors.standby.driver import is_listed
from node.messaging.mirrors.standby.link import SourceLink
from node.messaging.mirrors.standby.undo_logs import due_start
from node.partition.commands import Trim
from node.store.metadata.mirrors.model import MirrorPhase
from node.store.metadata.topics.model import Topic
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.v1 import command_pb2
from node.v1 import mirror_feed_pb2 as pb

logger = logging.getLogger(__name__)

_PULLED_BYTES = 32 << 20  # for all logs of a mirror on one node
_PULL_BYTES_MIN = 16 << 10
_PULL_BYTES_MAX = 2 << 20
_COPIES_AT_ONCE = 8
_CATALOG_WAIT_S = 2.0
_PAUSED_INTERVAL_S = 10.0
_PAUSED_PULLS_PER_S = 20  # for all logs of a mirror on one node
_QUIET_FAILURES = 3  # An election at either end causes a few, and is no problem.
_ENDING_TIMEOUT_MS = 10_000  # for the transactions of a source that has handed over
_DIVERGED = (
    "a forced recovery at the source may have lost or replaced data that this copy has, or this"
    " copy was salvaged; save it if you need it, and resume the mirror with --replace"
)


class NotYet(Exception):
    """An entry depends on something that the standby does not have yet."""


@dataclass(eq=False)
class Following:
    """Holds what the followers of one mirror share on a node."""

    run: MirrorRun
    link: SourceLink
    places: CopiedPlaces
    final_version: int  # of the source's catalog once it has handed over, otherwise 0
    latest: dict[int, Progress]  # by Raft group, also from earlier revisions
    count: int = 0  # of running followers
    behind: set[object] = field(default_factory=set)  # the followers with more to pull
    copies: asyncio.Semaphore = field(default_factory=partial(asyncio.Semaphore, _COPIES_AT_ONCE))


class Follower:
    """Serves one Raft group for one term. A subclass knows its position and applies results."""

    def __init__(
        self, following: Following, host: LocalReplica, subject: str, complete_until_ms: int
    ) -> None:
        """`complete_until_ms` is the time up to which the stored state is complete, or 0."""
        self._following = following
        self._run = following.run
        self._link = following.link
        self._context = following.run.context
        self._host = host
        self._failures = 0
        self._began_at_ms = self._context.now_ms()
        self._first_end_index = 0  # the end of the source's log in the first applied result
        if (earlier := following.latest.get(host.group_id)) is not None:
            known_ms = earlier.complete_until_ms(self._context.now_ms())
            complete_until_ms = max(complete_until_ms, known_ms)
        self._progress = following.latest[host.group_id] = Progress(
            subject,
            complete_until_ms or self._run.row.created_at_ms,
            group_id=host.group_id,
            silence_ms=self._link.silence_ms,
        )

    async def run(self) -> None:
        with self._run.showing(self._progress):
            self._following.count += 1
            try:
                while True:
                    await self._attempt()
            except Diverged:
                self._progress.fail(_DIVERGED, self._context.now_ms())
                await asyncio.Future[None]()  # The problem is shown until this task is cancelled.
            finally:
                self._following.count -= 1
                self._following.behind.discard(self)

    async def _attempt(self) -> None:
        try:
            self._show_stored()
            if self._run.row.phase is MirrorPhase.PAUSED:
                self._note_pulled(await self._first_missing())
                await asyncio.sleep(
                    max(_PAUSED_INTERVAL_S, self._following.count / _PAUSED_PULLS_PER_S)
                )
            else:
                writer = MirrorWriter(self._context, self._run.row, self._host)
                if self._run.is_draining:  # A hand-over adds entries even to an idle log.
                    writer.check_room(self._host)
                await self._follow(writer)
        except (SourceError, RequestRefused, RaftRefused, CorruptRow, NotYet) as error:
            await self._back_off(error)
        except (ProposalLost, ProposalOutcomeUnknown, TaskGroupClosing, CaptureOutdated) as error:
            await self._back_off(error)
        except Diverged:
            raise
        except Exception as error:  # What a source sends must not stop the node.
            if self._failures <= _QUIET_FAILURES:
                logger.exception("mirror %s: %s", self._run.row.name, self._progress.subject)
            await self._back_off(SourceError(f"unexpected {type(error).__name__}; see the log"))

    async def _back_off(self, error: Exception) -> None:
        self._failures += 1
        problem = problem_of(error) if self._failures > _QUIET_FAILURES else ""
        self._progress.fail(problem, self._context.now_ms())
        if isinstance(error, CorruptRow):
            await self._context.router.repair(self._host, error)
        longest_s = RETRY_S if isinstance(error, NotYet) else RETRY_S_MAX
        await asyncio.sleep(backoff_s(self._failures, RETRY_S / 2, longest_s))

    async def _first_missing(self) -> pb.Pulled:
        """Pulls the oldest entry that is not applied here, whose age is a paused mirror's lag."""
        return await self._ask(self._request(at_once=True, bytes_max=1))

    async def _follow(self, writer: MirrorWriter) -> None:
        """Pulls and applies entries. It is called again after it has returned or failed."""
        raise NotImplementedError

    def _position(self) -> pb.Pull:
        """Returns a pull with the log's name, its lineage and the index that is applied here."""
        raise NotImplementedError

    def _show_stored(self) -> None:
        """Puts what the replicated state says into the progress."""
        raise NotImplementedError

    def _lag_records(self, result: pb.Pulled) -> int:
        raise NotImplementedError

    def _unchecked_since_ms(self) -> int | None:
        """Returns the time from which data may be missing that the log will not bring, if any."""
        return None

    def _show_complete(self, until_ms: int | None) -> None:
        """Reports the time up to which the log is applied. None means that all of it is."""
        if (limit_ms := self._unchecked_since_ms()) is not None:
            until_ms = min(limit_ms, until_ms or limit_ms)
        self._progress.behind_since_ms = until_ms

    def _request(self, *, at_once: bool, bytes_max: int = 0) -> pb.Pull:
        """Returns the next pull, with this follower's share of the memory. Unless it is `at_once`,
        the source answers only when it has a new entry."""
        following = self._following
        request = self._position()
        sharing = len(following.behind) if self in following.behind else following.count
        share = min(_PULLED_BYTES // sharing, self._run.config.bytes_per_s or _PULL_BYTES_MAX)
        request.bytes_max = bytes_max or min(max(share, _PULL_BYTES_MIN), _PULL_BYTES_MAX)
        # After its last data, a log may still get entries that others depend on.
        request.final_version = 0 if self._progress.is_final else following.final_version
        request.at_once = at_once or request.final_version > 0 or not request.HasField("after")
        return request

    async def _ask(self, request: pb.Pull) -> pb.Pulled:
        return self._checked(await self._link.pull(request), request.lineage)

    def _checked(self, result: pb.Pulled, lineage: str) -> pb.Pulled:
        """Raises Diverged unless the source's log has this lineage. The source appends a hyphen to
        its lineage if its log is shorter than the copy."""
        self._link.checked(result)
        expected = lineage or result.lineage.rstrip("-")
        if result.lineage != expected:
            raise Diverged
        return result

    async def _confirm(self, lineage: str) -> None:
        """Raises Diverged if the source's lineage has changed meanwhile."""
        request = self._request(at_once=True)
        request.ClearField("after")
        request.lineage = lineage
        request.final_version = 0
        await self._ask(request)

    def _note_pulled(self, result: pb.Pulled) -> None:
        """Shows the lag before the result is applied."""
        progress = self._progress
        now_ms = self._context.now_ms()
        progress.lag_records = self._lag_records(result)
        is_paused = self._run.row.phase is MirrorPhase.PAUSED
        is_behind = result.entries or result.lacks_entries or result.index < result.end_index
        if progress.is_copying or (is_paused and not self._has_changes(result.changes)):
            self._show_complete(progress.complete_until_ms(now_ms))
        elif result.age_ms:
            self._show_complete(now_ms - result.age_ms)
        elif is_behind:
            self._show_complete(progress.complete_until_ms(now_ms))
        elif is_paused:
            self._show_complete(now_ms)
        if result.index < result.end_index:
            self._following.behind.add(self)
        else:
            self._following.behind.discard(self)

    async def _note_applied(self, result: pb.Pulled, outdated_since_ms: int | None = None) -> None:
        """Shows the progress after a result is applied. `outdated_since_ms` is the time of the
        result, if the source may have got far ahead since."""
        progress = self._progress
        self._failures = 0
        self._show_stored()
        progress.lag_records = self._lag_records(result)
        progress.problem = ""
        self._first_end_index = self._first_end_index or result.end_index
        if result.index >= self._first_end_index and not progress.is_copying:
            unchecked_ms = self._unchecked_since_ms()
            progress.is_current |= unchecked_ms is None or unchecked_ms > self._began_at_ms
        if result.index == result.end_index and not progress.is_copying:
            self._show_complete(outdated_since_ms)
            progress.is_final |= result.is_final and self._unchecked_since_ms() is None
            if self._following.final_version and not (progress.is_final or result.entries):
                await self._wait_for_final_result(result)

    async def _wait_for_final_result(self, result: pb.Pulled) -> None:
        """Pauses between the pulls of a hand-over, which the source answers at once."""
        is_late = self._context.now_ms() - self._began_at_ms > _ENDING_TIMEOUT_MS
        if is_late and not result.is_final:
            self._progress.problem = "the source cannot end one of its open transactions"
        await asyncio.sleep(RETRY_S)

    async def _repeat(
        self,
        writer: MirrorWriter,
        local_of: Callable[[], LocalReplica],
        entry: pb.PulledEntry,
        changes: int,
        shared_batch: bytes = b"",
    ) -> None:
        """Proposes an entry of the source, once the entries that it depends on have arrived. An
        instance may be unloaded during that wait, so `local_of` is called afterwards."""
        for place in entry.awaited:
            await self._await_dependency(writer, place, changes)
        data = entry.data + shared_batch
        if entry.has_holes:  # A hole names log entries, whose indexes differ here.
            trim = codec.decode(data)
            assert isinstance(trim, Trim), f"{trim} has no holes"
            await writer.flush()
            found = await located(writer, local_of(), [hole[:2] for hole in trim.holes])
            pairs = zip(found, trim.holes, strict=True)
            holes = tuple(own._replace(stored_bytes=theirs.stored_bytes) for own, theirs in pairs)
            data = codec.encode(replace(trim, holes=holes))
        if (start := due_start(self._context, local_of())) is not None:
            await writer.command(local_of(), start)
        await writer.send(local_of(), codec.mirrored(data, entry.index))

    async def _await_dependency(
        self, writer: MirrorWriter, place: command_pb2.LogPlace, changes: int
    ) -> None:
        """Raises NotYet unless the copy of another partition has reached an entry."""
        topic = await self._copy_of(place.topic_id, changes, place.partition)
        if topic is None:
            if is_listed(pb.StandbyPosition.FromString(self._run.current.position)):
                return  # It is deleted, or the mirror has a problem with it.
        elif await self._following.places.has_entry(topic.group_ids[place.partition], place.index):
            return
        await writer.flush()
        raise NotYet(f"it waits for {topic.name if topic else 'the listing of the source'}")

    def _has_changes(self, changes: int) -> bool:
        """Returns whether the first `changes` changes of the source's catalog are copied."""
        return pb.StandbyPosition.FromString(self._run.current.position).changes >= changes

    async def _copy_of(self, source_id: str, changes: int, partition: int = 0) -> Topic | None:
        """Returns the local copy of a topic, or None if the source's first `changes` catalog
        changes have not created one. Raises NotYet if those do not arrive in time."""
        catalog = self._context.catalog
        run = self._run

        def find() -> Topic | None:
            topic = catalog.copied_topic(run.row.number, source_id)
            return topic if topic is not None and partition < topic.partitions else None

        def is_known() -> object:
            return find() or self._has_changes(changes)

        topic = find()
        if topic is None and not await self._context.until(is_known, _CATALOG_WAIT_S):
            raise NotYet("it waits for the catalog of the source")
        return topic or find()


class PartitionFollower(Follower):
    """Follows a partition that has a Raft group of its own."""

    def __init__(self, following: Following, local: LocalReplica, topic: Topic) -> None:
        subject = f"{topic.name} partition {local.partition}"
        machine = local.store.machine
        complete_until_ms = max(machine.wall_time_ms, machine.mirror.copied_at_ms)
        super().__init__(following, local, subject, complete_until_ms)
        self._source_id = topic.source_id

    def _position(self) -> pb.Pull:
        table = self._host.store.machine.mirror
        request = pb.Pull(
            topic_id=self._source_id, partition=self._host.partition, lineage=table.lineage
        )
        if table.lineage and not table.copy_index:
            request.after = table.source_index
        return request

    def _show_stored(self) -> None:
        machine = self._host.store.machine
        progress = self._progress
        table = machine.mirror
        progress.next_offset = machine.next_offset
        progress.copied_at_ms = table.copied_at_ms
        progress.is_copying = table.copy_index > 0 or not table.lineage
        progress.notice = missed_notice(table.missed_records)

    def _lag_records(self, result: pb.Pulled) -> int:
        return max(0, result.next_offset - self._host.store.machine.next_offset)

    async def _follow(self, writer: MirrorWriter) -> None:
        request = self._request(at_once=True)
        pulled = self._link.pull(request)
        try:
            while True:
                result = self._checked(await pulled, request.lineage)
                self._note_pulled(result)
                is_repeatable = all(entry.data for entry in result.entries)
                if result.lacks_entries or not (is_repeatable and request.HasField("after")):
                    return await self._copy(writer, result)
                if result.entries:
                    writer.check_room(self._host)
                    await self._run.spend(result.ByteSize())
                request = self._request(at_once=False)
                request.after = result.index
                if not request.final_version:  # The next pull overlaps with applying this result.
                    pulled = self._link.pull(request)
                for entry in result.entries:
                    await self._repeat(writer, lambda: self._host, entry, result.changes)
                await writer.flush()
                await self._note_applied(result)
                if request.final_version:
                    pulled = self._link.pull(request)
        finally:
            pulled.cancel()

    async def _copy(self, writer: MirrorWriter, result: pb.Pulled) -> None:
        """Copies a capture of the source's partition, and shows the shrinking lag meanwhile."""
        confirm = partial(self._confirm, result.lineage)
        copier = PartitionCopier(self._run, self._link, writer, self._host, result.lineage, confirm)
        progress = self._progress
        listeners = self._host.store.apply_listeners

        def show() -> None:
            progress.lag_records = self._lag_records(result)
            progress.next_offset = self._host.store.machine.next_offset

        progress.is_copying = True
        progress.problem = ""
        listeners.append(show)
        try:
            async with self._following.copies:
                await copier.copy_capture(self._source_id)
            progress.is_current = True
        finally:
            listeners.remove(show)


def missed_notice(records: int) -> str:
    if not records:
        return ""
    return f"the source had deleted {records} records before they could be copied"

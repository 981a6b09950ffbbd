"""Brings a partition up to a capture of its source, with the calls that backups use.

A *capture* is a snapshot of the source's partition. A follower needs one when it cannot repeat the
source's log. The copy appends the missing records and then installs the captured state, so an
interrupted copy loses no work.

Its commands are BeginCopy, the records, the parts of the state, and FinishCopy. A *hole* is a range
of deleted offsets after the first record.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

from node.base.background.timing import wait_at_most
from node.base.work.pace import paced
from node.log.copying.capture_reader import CaptureReader
from node.log.copying.importer import PartitionImporter, filling_commands, kept_loaded
from node.messaging.mirrors.context import OWN_STAMP, MirrorWriter
from node.messaging.mirrors.run import MirrorRun, SourceError
from node.messaging.mirrors.standby.link import SourceLink
from node.partition import commands as c
from node.partition.cleanup.holes import Hole
from node.partition.imports import unpack_segments
from node.partition.machine import PartitionMachine
from node.partition.partial import PartialMachine
from node.store.metadata.topics.model import Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.v1 import backup_pb2 as pb

_RELEASE_TIMEOUT_S = 1.0
_Ranges = Sequence[tuple[int, int]]  # the first offset and the end of each


class Diverged(Exception):
    """The copy has records or states that are no longer the source's."""


@dataclass(eq=False)
class PartitionCopier:
    """Performs one copy into the partition `local`.

    `lineage` identifies the history of the source's log, and `confirm` raises if that has changed.
    `note_gap` is awaited with the number of records that the source deleted before they were
    copied. The methods raise Diverged, SourceError, CaptureOutdated, and the errors of the writer.
    """

    run: MirrorRun
    link: SourceLink
    writer: MirrorWriter
    local: LocalReplica
    lineage: str
    confirm: Callable[[], Awaitable[object]]
    note_gap: Callable[[int], Awaitable[None]] | None = None

    async def copy_capture(self, source_id: str) -> None:
        """Captures the partition of the source's topic with this id, and copies it."""
        with kept_loaded(self.local):
            capture = await self.run.capture(self.link, source_id, self.local.partition)
            captured_at_ms = self.run.context.now_ms()
            importer = await self._begin(capture.summary.next_offset)
            for first, end in capture.ranges:
                await self._copy_range(capture, importer, first, end)
            state = await capture.state()
            await self.confirm()
            await importer.skip_to(capture.summary.next_offset)
            index = capture.summary.index
            await self._finish(importer, state, index, captured_at_ms, capture.ranges)
        with suppress(SourceError):
            await wait_at_most(_RELEASE_TIMEOUT_S, capture.release())

    async def copy_instance(self, instance: pb.BackupInstance, index: int) -> None:
        """Copies a small instance that was exported whole, after `index` of its commands. The
        caller has confirmed the lineage."""
        source = PartitionMachine.restored(0, unpack_segments(instance.state))
        with kept_loaded(self.local):
            importer = await self._begin(source.next_offset)
            self.writer.check_room(self.local)
            await importer.append(instance.batches)
            await importer.skip_to(source.next_offset)
            now_ms = self.run.context.now_ms()
            await self._finish(importer, instance.state, index, now_ms, source.live_ranges())

    async def _begin(self, end: int) -> PartitionImporter:
        """Begins or resumes a copy of a source whose records end at `end`."""
        topic = self.run.context.catalog.topic(self.local.topic)
        store = self.local.store
        await self.writer.command(self.local, _begin_command(self.run, topic, self.lineage))
        await self.writer.flush()
        note_gap = self.note_gap if store.machine.mirror.is_continued else None
        importer = PartitionImporter(self.writer, self.local, c.MirroredStamp, note_gap)
        if importer.next_offset > end:
            raise Diverged
        last_batch = None
        if importer.next_offset:
            last_batch = await Fetcher().read(store.index.find, importer.next_offset - 1)
        importer.append_time_ms = (
            last_batch.append_time_ms if last_batch else store.machine.wall_time_ms
        )
        return importer

    async def _copy_range(
        self, capture: CaptureReader, importer: PartitionImporter, first: int, end: int
    ) -> None:
        while (offset := max(first, importer.next_offset)) < end:
            data = await capture.records(offset, end)
            await self.run.spend(len(data))
            self.writer.check_room(self.local)
            await importer.append(pb.BackupBatches.FromString(data))
            if importer.next_offset <= offset:
                raise SourceError(f"the source's capture lacks the record at offset {offset}")

    async def _finish(
        self, importer: PartitionImporter, state: bytes, index: int, at_ms: int, ranges: _Ranges
    ) -> None:
        """Installs the state that the source had at its entry `index` and the time `at_ms`."""
        digest = await importer.stage(state)
        gaps = _gaps_after(ranges, importer.next_offset)
        holes = await located(self.writer, self.local, gaps)
        flattened_holes = tuple(number for hole in holes for number in hole)
        finish = c.FinishCopy(OWN_STAMP, digest, index, flattened_holes, at_ms)
        await self.writer.command(self.local, finish)
        await self.writer.flush()


def first_copy(
    run: MirrorRun, topic: Topic, instance: pb.BackupInstance, index: int
) -> list[c.Command]:
    """Returns the commands of `copy_instance` for an empty instance. They name no holes, so the
    last one is refused if the source has any."""
    segments = dict(unpack_segments(instance.state))
    end = PartialMachine(0, segments, segments.__getitem__).next_offset
    filling, digest = filling_commands(instance, c.MirroredStamp, end)
    finish = c.FinishCopy(OWN_STAMP, digest, index, (), run.context.now_ms())
    return [_begin_command(run, topic, ""), *filling, finish]


def _begin_command(run: MirrorRun, topic: Topic | None, lineage: str) -> c.BeginCopy:
    """Returns the command that begins a copy. It carries the creation time of a topic that is
    younger than the mirror, because such a topic should arrive from its first record on."""
    created_at_ms = 0
    if topic is not None and topic.created_at_ms > run.row.created_at_ms:
        created_at_ms = topic.created_at_ms
    return c.BeginCopy(c.MirroredStamp(0, created_at_ms), lineage)


def _gaps_after(ranges: _Ranges, end: int) -> _Ranges:
    """Returns the offsets between the ranges, and between the last range and `end`."""
    neighbours = pairwise([*ranges, (end, end)])
    return [(first, stop) for (_, first), (stop, _) in neighbours if first < stop]


async def located(writer: MirrorWriter, local: LocalReplica, gaps: _Ranges) -> list[Hole]:
    """Returns ranges of deleted offsets as holes, which also name their entries in this log."""
    if gaps:
        await writer.flush()
    fetcher = Fetcher()
    return [await fetcher.read(local.store.located, first, end) async for first, end in paced(gaps)]

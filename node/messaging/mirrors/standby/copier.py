"""Brings a partition up to a capture of its source, with the calls that backups use.

Only the records that it lacks are transferred, so an interrupted copy loses no work.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from itertools import pairwise

from node.base.rpc import backup_methods as methods
from node.base.work.steps import slices
from node.messaging.mirrors.run import MirrorRun, SourceError
from node.messaging.mirrors.standby.link import SourceLink
from node.messaging.mirrors.writer import OWN_STAMP, MirrorWriter
from node.partition import commands as c
from node.partition.cleanup.holes import Hole
from node.partition.imports import unpack_segments
from node.partition.machine import PartitionMachine
from node.store.replica.fetching import Fetcher
from node.store.replica.instance_group import InstanceGroup
from node.store.replica.local import LocalReplica
from node.v1 import backup_pb2 as pb

_PART_BYTES = 1 << 20
_HOLES_PER_STEP = 100
_RELEASE_S = 1.0


class Diverged(Exception):
    """The copy has records or states that are no longer the source's."""


@dataclass(eq=False)
class PartitionCopier:
    """Serves one copy. `confirm` raises unless the source's log still has this `lineage`.
    `note_gap` is awaited before so many records are skipped that the source had deleted.

    The methods raise Diverged, SourceError, and the errors of MirrorWriter.
    """

    run: MirrorRun
    link: SourceLink
    writer: MirrorWriter
    local: LocalReplica
    lineage: str
    confirm: Callable[[], Awaitable[object]]
    note_gap: Callable[[int], Awaitable[None]] | None = None
    _next_offset: int = 0
    _time_ms: int = 0  # of the last batch

    async def copy_capture(self, source_id: str) -> None:
        place = pb.BackupPlace(topic_id=source_id, partition=self.local.partition)
        capture_id = f"mirror {self.run.context.cluster.platform.random.randrange(1, 1 << 62)}"
        request = pb.CapturePartitionRequest(place=place, capture_id=capture_id)
        with self._kept_loaded():
            summary = await self.link.call(methods.CAPTURE_PARTITION, request)
            captured_at_ms = self.run.context.now_ms()
            ranges = list(zip(summary.ranges[::2], summary.ranges[1::2], strict=True))
            await self._begin(summary.next_offset)
            for first, end in ranges:
                await self._copy_range(request, first, end)
            state = b"".join(
                [await self._piece(request, *one) for one in enumerate(summary.pieces)]
            )
            await self.confirm()
            await self._finish(state, summary.index, captured_at_ms, ranges, summary.next_offset)
        with suppress(SourceError):  # It expires otherwise.
            release = pb.InspectPartitionRequest(
                place=place, capture_id=capture_id, releases_capture=True
            )
            await self.link.call(methods.INSPECT_PARTITION, release, _RELEASE_S)

    async def copy_instance(self, instance: pb.BackupInstance, index: int) -> None:
        """Takes a small instance, whose lineage the caller has confirmed."""
        source = PartitionMachine.restored(0, unpack_segments(instance.state))
        with self._kept_loaded():
            await self._begin(source.next_offset)
            await self._append(instance.batches)
            ranges, now_ms = source.live_ranges(), self.run.context.now_ms()
            await self._finish(instance.state, index, now_ms, ranges, source.next_offset)

    def _kept_loaded(self) -> InstanceGroup | nullcontext[None]:
        return self.local.group if isinstance(self.local.group, InstanceGroup) else nullcontext()

    async def _begin(self, end: int) -> None:
        topic, store = self.run.context.catalog.topic(self.local.topic), self.local.store
        # A topic that is younger than the mirror should arrive from its first record on.
        is_new = topic is not None and topic.created_at_ms > self.run.row.created_at_ms
        stamp = c.MirroredStamp(0, topic.created_at_ms if topic and is_new else 0)
        await self.writer.command(self.local, c.BeginCopy(stamp, self.lineage))
        await self.writer.flush()
        self._next_offset = store.machine.next_offset
        last = None
        if self._next_offset:
            last = await Fetcher().read(store.index.find, self._next_offset - 1)
        self._time_ms = last.append_time_ms if last else store.machine.wall_time_ms
        if self._next_offset > end:
            raise Diverged

    async def _copy_range(self, capture: pb.CapturePartitionRequest, first: int, end: int) -> None:
        while (offset := max(first, self._next_offset)) < end:
            request = pb.ExportRecordsRequest(
                place=capture.place,
                capture_id=capture.capture_id,
                first_offset=offset,
                end_offset=end,
            )
            data = (await self.link.call(methods.EXPORT_RECORDS, request)).batches
            await self.run.spend(len(data))
            await self._append(pb.BackupBatches.FromString(data))
            if self._next_offset <= offset:
                raise SourceError(f"the source's capture lacks the record at offset {offset}")

    async def _append(self, page: pb.BackupBatches) -> None:
        self.writer.check_room(self.local)
        for batch in page.batches:
            # Only a gap that stands for removed records can overlap what is stored.
            first, end = batch.base_offset, batch.base_offset + batch.record_count
            if end <= self._next_offset or (first < self._next_offset and batch.batch):
                continue
            await self._skip_to(first := max(first, self._next_offset))
            # A gap may be undated, but a search needs the times to rise with the offsets.
            self._time_ms = batch.append_time_ms or self._time_ms
            append = c.Append(
                c.MirroredStamp(0, self._time_ms),
                batch.batch,
                end - first,
                expected_next_offset=first,
                created_count=end - first,
                created_min_ms=batch.created_min_ms,
                created_max_ms=batch.created_max_ms,
                features=batch.features,
                columns=batch.columns,
            )
            await self.writer.command(self.local, append)
            self._next_offset = end

    async def _skip_to(self, offset: int) -> None:
        if offset > self._next_offset:
            if self.note_gap and self.local.store.machine.mirror.is_continued:
                await self.note_gap(offset - self._next_offset)
            await self.writer.command(
                self.local, c.SkipOffsets(OWN_STAMP, self._next_offset, offset)
            )
            self._next_offset = offset

    async def _piece(
        self, capture: pb.CapturePartitionRequest, number: int, piece: pb.StatePiece
    ) -> bytes:
        data = b""
        while len(data) < piece.size:
            request = pb.ExportStateRequest(
                place=capture.place, capture_id=capture.capture_id, piece=number, position=len(data)
            )
            if not (part := (await self.link.call(methods.EXPORT_STATE, request)).data):
                break
            await self.run.spend(len(part))
            data += part
        if hashlib.sha256(data).hexdigest() != piece.sha256:
            raise SourceError("the source's state has changed in transit")
        return data

    async def _finish(
        self, state: bytes, index: int, at_ms: int, ranges: Sequence[tuple[int, int]], end: int
    ) -> None:
        await self._skip_to(end)
        for number, part in enumerate(slices(state, _PART_BYTES)):
            await self.writer.command(self.local, c.StageState(OWN_STAMP, number, part))
        gaps = [(one[1], other[0]) for one, other in pairwise([*ranges, (end, end)])]
        holes = await located(self.writer, self.local, [gap for gap in gaps if gap[0] < gap[1]])
        numbers = tuple(number for hole in holes for number in hole)
        digest = hashlib.sha256(state).hexdigest()
        await self.writer.command(
            self.local, c.FinishCopy(OWN_STAMP, digest, index, numbers, at_ms)
        )
        await self.writer.flush()


async def located(
    writer: MirrorWriter, local: LocalReplica, gaps: Sequence[tuple[int, int]]
) -> list[Hole]:
    """Describes holes by the entries of this log, once the pending commands are applied."""
    holes, fetcher = [], Fetcher()
    if gaps:
        await writer.flush()
    for count, (first, end) in enumerate(gaps, 1):
        holes.append(await fetcher.read(local.store.located, first, end))
        if count % _HOLES_PER_STEP == 0:
            await asyncio.sleep(0)
    return holes

"""Copies one partition into a store, skipping what the store already has.

The source is a *capture*: a snapshot of the partition that its leader keeps until it is released.
Its state is stored in *blobs*, which are named by their checksums. Its records are stored in
*chunks*, whose names also state their offsets and append times (manifest.py). A list of the store's
files therefore tells what can be reused.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from operator import itemgetter

from node.base.work.steps import slices
from node.cli.backup import manifest, reader
from node.cli.backup.calls import BackupCalls
from node.cli.backup.errors import BackupFailed
from node.cli.backup.manifest import BackupStore, Chunk, PartitionFiles
from node.cli.backup.transfer import Pace, TransferProgress
from node.log.copying.capture_reader import CaptureOutdated, CaptureReader
from node.partition.machine import PartitionMachine
from node.v1 import backup_pb2 as pb
from quorumq.errors import QuorumqError

CHUNK_BYTES = 8 << 20
# A capture keeps its node from reclaiming disk space. Records never change, so after this long they
# are read from the live partition. If retention or compaction removes some meanwhile, the reader
# raises CaptureOutdated, and the next attempt keeps its capture until the copy is complete.
PINNED_S = 5.0
_UNTIL_COPIED = float("inf")
_ATTEMPTS_MAX = 10
_PROBES_MAX = 256  # Offsets whose append times one request asks for.


@dataclass(frozen=True, slots=True)
class CopiedPartition:
    files: PartitionFiles
    summary: pb.CapturePartitionResponse


@contextmanager
def _unless_lost() -> Iterator[None]:
    """Ends the block early if the capture has expired or another node has become the leader."""
    try:
        yield
    except QuorumqError as error:
        if error.reason != "SESSION_EXPIRED":
            raise


class Destination:
    """Writes to a store, and knows which chunks and blobs it holds."""

    def __init__(self, store: BackupStore, progress: TransferProgress) -> None:
        self.store = store
        self.written_bytes = 0
        self.names: set[str] = set()
        self.copied_names: set[str] = set()  # those that this backup has read from the cluster
        self.chunks: defaultdict[str, list[Chunk]] = defaultdict(list)  # by folder
        self._progress = progress

    async def load(self) -> None:
        for name in await asyncio.to_thread(self.intact_files):
            self._add(name)

    def intact_files(self) -> set[str]:
        """Lists the files that have the size that their names state."""
        sizes = manifest.data_sizes(self.store)
        return {name for name, size in sizes.items() if size == manifest.size_of(name)}

    async def put(self, name: str, data: bytes) -> None:
        self.copied_names.add(name)
        if name not in self.names:
            await asyncio.to_thread(self.store.put, name, data)
            self.written_bytes += len(data)
            self._progress.moved_bytes += len(data)
            self._add(name)

    async def put_blob(self, data: bytes) -> str:
        name = manifest.blob_of(data)
        await self.put(name, data)
        return name

    def _add(self, name: str) -> None:
        self.names.add(name)
        if (chunk := manifest.chunk_of(name)) is not None:
            self.chunks[chunk.folder].append(chunk)


class PartitionCopy:
    """Captures a partition and copies it.

    `run` does both. After a leader change it starts again with a new capture, which finds the
    chunks of the earlier attempts in the store. A caller that needs the partition as of a certain
    moment instead calls `capture`, then `keep_alive` while it waits, and `finish` or `release`.
    """

    def __init__(
        self, calls: BackupCalls, destination: Destination, pace: Pace, place: pb.BackupPlace
    ) -> None:
        self._reader = CaptureReader(calls, place, pace.spend)
        self._destination = destination
        self._pace = pace
        self._place = place
        self._folder = manifest.chunk_folder(place.topic_id, place.partition)
        self._pinned_s = PINNED_S  # How long the capture is kept while records are copied.
        self._release_at = 0.0  # The event loop's time at which that period ends.

    @property
    def summary(self) -> pb.CapturePartitionResponse:
        return self._reader.summary

    async def run(self) -> CopiedPartition:
        for _ in range(_ATTEMPTS_MAX):
            with _unless_lost():
                await self.capture(holds_letters=False)
                try:
                    return await self._copy()
                except CaptureOutdated:
                    self._pinned_s = _UNTIL_COPIED
                    await self.release()
        raise self._unavailable()

    async def capture(self, *, holds_letters: bool) -> None:
        """Opens a capture, until `finish` or `release`. `holds_letters` also makes the partition
        delay incoming dead letters."""
        for _ in range(_ATTEMPTS_MAX):
            with _unless_lost():
                await self._reader.open(secrets.token_hex(16), holds_letters=holds_letters)
                return
        raise self._unavailable()

    async def finish(self) -> CopiedPartition | None:
        """Copies exactly the open capture. Returns None if it was lost."""
        self._pinned_s = _UNTIL_COPIED
        with _unless_lost(), suppress(CaptureOutdated):
            return await self._copy()
        await self.release()
        return None

    async def read_state(self) -> PartitionMachine:
        """Returns the partition's present state, and stores nothing."""
        for _ in range(_ATTEMPTS_MAX):
            await self.capture(holds_letters=False)
            state = None
            with _unless_lost(), suppress(CaptureOutdated):
                state = await self._reader.state()
            await self.release()
            if state is not None:
                return await asyncio.to_thread(reader.parse_state, state)
        raise self._unavailable()

    async def keep_alive(self) -> None:
        """Uses the capture, so that it does not expire while it waits to be copied."""
        if self._reader.capture_id:
            with suppress(QuorumqError):  # `finish` notices a lost capture.
                await self._reader.append_times_ms([0])

    def _unavailable(self) -> BackupFailed:
        return BackupFailed(
            "UNAVAILABLE",
            f"partition {self._place.partition} of topic {self._place.topic_id} kept changing its"
            " leader; run the command again to continue",
        )

    async def _copy(self) -> CopiedPartition:
        """Stores the state, covers each range of live offsets with chunks, and ends the capture."""
        summary = self.summary
        state_blobs = [await self._copy_piece(number) for number in range(len(summary.pieces))]
        self._release_at = asyncio.get_running_loop().time() + self._pinned_s
        ranges = self._reader.ranges
        stored = _StoredChunks(await self._reusable_chunks(ranges))
        chunks: list[Chunk] = []
        offset = 0
        for start, end in ranges:
            offset = max(offset, start)  # The previous chunk may reach into this range.
            while offset < end:
                chunk = stored.containing(offset)
                if chunk is None:
                    chunk = await self._copy_chunk(offset, stored.gap_end(offset, end))
                chunks.append(chunk)
                offset = max(offset, chunk.end)
        await self.release()
        records = sum(end - first for first, end in ranges) - summary.compacted_records
        files = PartitionFiles(state_blobs, [chunk.name for chunk in chunks], records)
        return CopiedPartition(files, summary)

    async def _copy_piece(self, number: int) -> str:
        """Stores one piece of the state unless the store has it, and returns the blob's name."""
        piece = self.summary.pieces[number]
        name = manifest.blob_name(piece.size, piece.sha256)
        if name not in self._destination.names:
            await self._destination.put(name, await self._reader.piece(number))
        return name

    async def _reusable_chunks(self, ranges: list[tuple[int, int]]) -> list[Chunk]:
        """Returns the stored chunks that belong to the partition's present history.

        Forced recovery, or a return to a copy of the data directories, gives offsets to other
        records. Those were appended later, so this compares the append time of each chunk's last
        live offset with the times in the chunk's name.
        """
        stored = self._destination.chunks[self._folder]
        probes = _last_live_offsets([one for one in stored if self._is_clean(one, ranges)], ranges)
        reusable: list[Chunk] = []
        for part in slices(probes, _PROBES_MAX):
            chunks, offsets = zip(*part, strict=True)
            times = await self._reader.append_times_ms(offsets)
            pairs = zip(chunks, times, strict=True)
            reusable += (chunk for chunk, ms in pairs if chunk.first_ms <= ms <= chunk.last_ms)
        return reusable

    def _is_clean(self, chunk: Chunk, ranges: list[tuple[int, int]]) -> bool:
        """Returns whether a chunk is free of the records that were removed before this backup."""
        if chunk.name in self._destination.copied_names:
            return True
        summary = self.summary
        is_known = summary.HasField("compacted_end")
        if summary.compaction_serial and not (is_known and summary.compacted_end <= chunk.first):
            return False
        at = bisect_right(ranges, chunk.first, key=itemgetter(0)) - 1
        return at >= 0 and min(chunk.end, summary.next_offset) <= ranges[at][1]

    async def _copy_chunk(self, offset: int, end: int) -> Chunk:
        """Stores the batches from the one that contains `offset` on, up to CHUNK_BYTES."""
        data = bytearray()
        digest = hashlib.sha256()
        first_offset = offset  # The first batch lacks any records below it.
        first_ms = 0
        last_ms = 0
        while offset < end and len(data) < CHUNK_BYTES:
            if asyncio.get_running_loop().time() > self._release_at:
                await self.release()
            page = await self._reader.records(offset, end)
            batches = pb.BackupBatches.FromString(page).batches
            if not batches:
                raise CaptureOutdated
            if not data:
                first_ms = batches[0].append_time_ms
            for batch in batches:
                last_ms = batch.append_time_ms
                has_gap = batch.base_offset > offset
                is_newer_than_capture = last_ms > self.summary.wall_time_ms
                if has_gap or is_newer_than_capture:
                    raise CaptureOutdated
                offset = batch.base_offset + batch.record_count
            data += page
            digest.update(page)
            await self._pace.spend(len(page), batches=len(batches))
        numbers = "-".join(map(str, (first_offset, offset, first_ms, last_ms, len(data))))
        chunk = manifest.chunk_of(f"{self._folder}{numbers}-{digest.hexdigest()}")
        assert chunk is not None, f"{self._folder} is not the folder of a partition"
        await self._destination.put(chunk.name, bytes(data))
        return chunk

    async def release(self) -> None:
        with suppress(QuorumqError):
            await self._reader.release()


def _last_live_offsets(
    chunks: list[Chunk], ranges: list[tuple[int, int]]
) -> list[tuple[Chunk, int]]:
    """Pairs each chunk with its last offset within the ascending `ranges`, if it has any there."""
    pairs: list[tuple[Chunk, int]] = []
    starts = [start for start, _ in ranges]
    for chunk in chunks:
        index = bisect_left(starts, chunk.end) - 1  # The last range that starts before that end.
        if index < 0:
            continue
        _, range_end = ranges[index]
        if range_end > chunk.first:
            pairs.append((chunk, min(chunk.end, range_end) - 1))
    return pairs


class _StoredChunks:
    """Finds chunks by offset. Those of concurrent backups may overlap."""

    def __init__(self, chunks: list[Chunk]) -> None:
        # Chunks that lie within another are omitted, so that both `first` and `end` ascend.
        self._chunks: list[Chunk] = []
        for chunk in sorted(chunks, key=lambda chunk: (chunk.first, -chunk.end)):
            if not self._chunks or chunk.end > self._chunks[-1].end:
                self._chunks.append(chunk)
        self._firsts = [chunk.first for chunk in self._chunks]

    def containing(self, offset: int) -> Chunk | None:
        at = bisect_right(self._firsts, offset) - 1
        return self._chunks[at] if at >= 0 and offset < self._chunks[at].end else None

    def gap_end(self, offset: int, end: int) -> int:
        """Returns where the next chunk begins, or `end` if that is sooner."""
        at = bisect_right(self._firsts, offset)
        return min(end, self._firsts[at]) if at < len(self._firsts) else end

"""Keeps the state and the records of partitions fixed while a backup or a mirror copies them.

A *capture* consists of database snapshots on the partition's leader. Its state is read in *pieces*,
which are sequences of checkpoint segments, and its records as pages of batches.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from cluster.api import Cluster
from cluster.interfaces import CorruptRow, EngineSnapshot, Entry
from cluster.tasks import TaskGroup
from node.base.rpc.errors import RequestRefused, bad_request, refused_of
from node.partition.coordinator.rows import transaction_id
from node.partition.imports import pack_segments
from node.partition.machine import PartitionMachine
from node.store.metadata.settlement_holds import SettlementHolds
from node.store.replica.erasure import Erasure
from node.store.replica.instance import InstanceStore, head_name, segment_name
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_features
from node.store.replica.shared_store import SharedStore
from node.store.replica.transfers import copied_transactions
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.log_meta import unseal
from node.store.storage.record_index import RecordRow
from node.v1 import backup_pb2 as pb
from node.v1.shared_pb2 import InstanceHead

# A capture pins deleted data, so captures are short-lived. A backup needs many only at its end,
# when it takes them together and they pin the same data.
CAPTURES_MAX = 1_024
IDLE_S_MAX = 60.0
# A piece ends with the segment that takes it beyond this size. A larger segment is a piece of its
# own, so that the unchanged blocks of a large state are recognized by the next backup.
_PIECE_BYTES = 1 << 20
_LARGE_SEGMENT_BYTES = 8 << 10
# The limits of one request or response.
BATCHES_MAX = 1_000
PAGE_BYTES = 1 << 20
_GAP_OFFSETS_MAX = 1 << 31


@dataclass(slots=True)
class Capture:
    """Holds a partition as it was at one applied index.

    It can be read once `task` is None, unless it has a `failure`. Closing it also sets a failure.
    """

    used_at: float = 0.0  # in the loop's time
    prefix: bytes = b""  # of the record index in the snapshots
    task: asyncio.Task[None] | None = None  # while the capture is being taken
    failure: RequestRefused | None = None
    summary: pb.CapturePartitionResponse = field(default_factory=pb.CapturePartitionResponse)
    records: EngineSnapshot | None = None
    erasure: Erasure | None = None  # as of `records`
    checkpoint: EngineSnapshot | None = None
    pieces: list[list[bytes]] = field(default_factory=list)  # the segment names of each
    release_remote: Callable[[], object] | None = None  # ends the hold on offloaded records

    async def take_snapshots(
        self,
        cluster: Cluster,
        holds: SettlementHolds,
        local: LocalReplica,
        describe: Callable[[EngineSnapshot], None],
    ) -> bool:
        """Writes a checkpoint, and returns False if that was interrupted.

        `records` is taken, and passed to `describe`, at the moment whose state is written. It needs
        a snapshot of its own, because a trim may be applied before the checkpoint is complete.
        """
        group = local.raft
        frozen_index = -1

        def freeze() -> None:
            nonlocal frozen_index
            frozen_index = group.applied_index
            if group is not local.group or isinstance(local.store, SharedStore):
                # A backup needs many checkpoints of a shared group. Requested ones keep its log.
                group.snapshots.is_checkpoint_requested |= group.checkpoint_index != frozen_index
            if self.failure is None:  # The checkpoint outlives a capture that has been closed.
                self.records = cluster.platform.engine.snapshot()
                describe(self.records)

        # `read_index` also waits for the deferred acknowledgements, which a hold keeps back.
        await (group.confirm_read() if holds.is_active else local.group.read_index())
        await cluster.checkpoint(group, freeze)
        if local.group.failure is not None or group.checkpoint_index != frozen_index:
            return False
        self.checkpoint = cluster.platform.engine.snapshot()
        return True

    def close(self) -> None:
        if self.task is not None:
            self.task.cancel()
        if self.release_remote is not None:
            self.release_remote()
        for snapshot in (self.records, self.checkpoint):
            if snapshot is not None:
                snapshot.close()
        self.records = None
        self.checkpoint = None
        self.release_remote = None
        self.failure = self.failure or capture_lost()


class Captures:
    """Owns the captures on this node, and closes those that their backups have abandoned."""

    def __init__(self, cluster: Cluster, holds: SettlementHolds, tasks: TaskGroup) -> None:
        self._cluster = cluster
        self._holds = holds
        self._engine = cluster.platform.engine
        self._tasks = tasks
        self._captures: dict[tuple[int, str], Capture] = {}  # by group id and capture id

    async def open(self, local: LocalReplica, capture_id: str) -> Capture:
        """Returns the capture with this id, creating it if necessary.

        The work continues if the call times out, so that a repeated call finds it done.
        """
        key = local.group_id, capture_id
        capture = self._captures.get(key)
        if capture is None:
            if len(self._captures) >= CAPTURES_MAX:
                raise RequestRefused("THROTTLED", "too many partitions are being backed up")
            capture = Capture(asyncio.get_running_loop().time(), local.store.index.prefix)
            self._captures[key] = capture
            name = f"capture of group {local.group_id}"
            capture.task = self._tasks.start(self._take(local, capture), name=name)
            self._tasks.start(self._expire(key, capture), name=f"expiry of the {name}")
        capture.used_at = asyncio.get_running_loop().time()
        if capture.task is not None:
            await asyncio.wait([capture.task])
        if capture.task is not None:  # It was cancelled, so the summary is incomplete.
            capture.close()
        if capture.failure is not None:
            self.release(local, capture_id)
            raise capture.failure
        return capture

    def get(self, local: LocalReplica, capture_id: str) -> Capture:
        """Raises RequestRefused if the capture has expired or was taken by another leader, or if
        the partition is now stored under keys that its snapshots lack."""
        capture = self._captures.get((local.group_id, capture_id))
        if capture is None or capture.task is not None or capture.failure is not None:
            raise capture_lost()
        if capture.prefix != local.store.index.prefix:
            self.release(local, capture_id)
            raise capture_lost()
        capture.used_at = asyncio.get_running_loop().time()
        return capture

    def piece(self, local: LocalReplica, capture_id: str, number: int) -> bytes:
        capture = self.get(local, capture_id)
        if number >= len(capture.pieces):
            raise bad_request("piece", f"the state has {len(capture.pieces)} pieces")
        return pack_segments(self._segments(local, capture, capture.pieces[number]))

    def is_taking(self, local: LocalReplica) -> bool:
        return any(
            group_id == local.group_id and capture.task is not None
            for (group_id, _), capture in self._captures.items()
        )

    def _segments(
        self, local: LocalReplica, capture: Capture, names: list[bytes] | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the named segments of the captured state, by default all."""
        assert capture.checkpoint is not None
        store = CheckpointStore(self._engine, local.raft.group_id)
        snapshot = capture.checkpoint
        if isinstance(local.store, InstanceStore):
            stored = StoredInstances(local, store, snapshot)
            return stored.segments(local.topic, stored.head(local.topic), names)
        return store.segments(snapshot) if names is None else store.named_segments(snapshot, names)

    def release(self, local: LocalReplica, capture_id: str) -> None:
        if (capture := self._captures.pop((local.group_id, capture_id), None)) is not None:
            capture.close()

    async def _expire(self, key: tuple[int, str], capture: Capture) -> None:
        """Closes a capture when it is idle, or when the node stops, as the engine requires."""
        loop = asyncio.get_running_loop()
        try:
            while capture.failure is None:
                await asyncio.sleep(1.0)
                if loop.time() > capture.used_at + IDLE_S_MAX:
                    break
        finally:
            capture.close()
            if self._captures.get(key) is capture:
                del self._captures[key]

    async def _take(self, local: LocalReplica, capture: Capture) -> None:
        def describe(records: EngineSnapshot) -> None:
            capture.release_remote = local.store.hold_remote(records)
            capture.erasure = Erasure.of(local.store.machine).frozen()
            _summarize(local.store.machine, capture.summary)
            capture.summary.settlement_holds.extend(self._holds.tokens_covering(local))

        try:
            if not await capture.take_snapshots(self._cluster, self._holds, local, describe):
                raise capture_lost()
            await self._list_pieces(local, capture)
        except CorruptRow:
            self._cluster.renew_checkpoint(local.raft)
            capture.failure = capture_lost()
        except Exception as error:  # It becomes the answer, and refused_of logs a bug.
            capture.failure = refused_of(error)
        capture.task = None

    async def _list_pieces(self, local: LocalReplica, capture: Capture) -> None:
        for segments in _pieces(self._segments(local, capture)):
            packed = pack_segments(segments)
            capture.pieces.append([name for name, _ in segments])
            capture.summary.pieces.add(sha256=hashlib.sha256(packed).hexdigest(), size=len(packed))
            await asyncio.sleep(0)


def unrestored_records(machine: PartitionMachine) -> int:
    """Counts the live offsets that are compacted, aborted, or part of an open transaction."""
    compacted, _ = machine.compacted.above(machine.first_offset)
    return compacted + sum(one.records for one in machine.transactions.open.values())


def capture_lost() -> RequestRefused:
    return RequestRefused("SESSION_EXPIRED", "the partition has to be captured again")


def letters_digest(machine: PartitionMachine) -> bytes:
    """Returns a value that changes whenever a dead letter or a redriven record is stored."""
    origins: list[object] = [*sorted(machine.origins.items()), *copied_transactions(machine)]
    return hashlib.sha256(repr(origins).encode()).digest() if origins else b""


def last_transaction(machine: PartitionMachine) -> str:
    """Returns a value that changes whenever a transaction ends."""
    ended = machine.transactions.last_ended()
    return "" if ended is None else transaction_id(*ended)


def _summarize(machine: PartitionMachine, summary: pb.CapturePartitionResponse) -> None:
    summary.ranges.extend(
        offset for offset_range in machine.live_ranges() for offset in offset_range
    )
    summary.compacted_records = unrestored_records(machine)
    summary.compaction_serial = machine.compaction_serial
    summary.compacted_end = machine.compacted.end_offset
    summary.wall_time_ms = machine.append_time_ms
    summary.next_offset = machine.visible_end
    summary.index = machine.applied_index
    summary.letters_digest = letters_digest(machine)
    summary.last_transaction = last_transaction(machine)


def _pieces(segments: Iterator[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Groups (name, data) pairs into pieces, by the rules at `_PIECE_BYTES`."""
    piece: list[tuple[bytes, bytes]] = []
    size = 0
    for name, data in segments:
        is_large = len(data) >= _LARGE_SEGMENT_BYTES
        if piece and is_large:
            yield piece
            piece = []
            size = 0
        piece.append((name, data))
        size += len(data)
        if is_large or size >= _PIECE_BYTES:
            yield piece
            piece = []
            size = 0
    if piece:
        yield piece


class StoredInstances:
    """Reads the instances of a shared group from the snapshot of a checkpoint, without loading
    them. Its methods raise CorruptRow.

    An instance has its topic's number. Each segment of its state is either inline in its *head*, or
    in a separate page of the checkpoint.
    """

    def __init__(self, local: LocalReplica, checkpoints: CheckpointStore, snapshot: EngineSnapshot):
        self._log = local.log
        self._snapshot = snapshot
        self._prefix = checkpoints.page_key(b"", snapshot)
        # An instance that has had no command gets this version.
        self._machine_version = local.store.machine.machine_version

    def head(self, number: int) -> InstanceHead | None:
        data = self._page(head_name(number))
        return None if data is None else InstanceHead.FromString(data)

    def segments(
        self, number: int, head: InstanceHead | None, names: Iterable[bytes] | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the named segments of an instance's state, by default all in sorted order."""
        if head is None:
            inline = dict(PartitionMachine(self._machine_version).freeze().changed_segments())
        else:
            inline = dict(zip(head.names, head.segments, strict=True))
        if names is None:
            inline_names = [name for name, segment in inline.items() if segment]
            paged_names = list(head.paged_names if head else ())
            names = sorted(inline_names + paged_names)
        for name in names:
            if (data := inline.get(name) or self._page(segment_name(number, name))) is None:
                raise CorruptRow(f"instance {number} lacks its segment {name!r}")
            yield name, data

    def index(self, number: int, records: EngineSnapshot) -> InstanceIndex:
        def read_entry(index: int, _snapshot: object) -> Entry | None:
            return self._log.entry(index, records)

        return InstanceIndex(records, self._prefix + head_name(number), read_entry, is_new=True)

    def _page(self, name: bytes) -> bytes | None:
        try:
            row = self._snapshot.get(self._prefix + name)
            return None if row is None else unseal(row)
        except ValueError as error:
            raise CorruptRow(f"page {name!r}: {error}") from error


def add_batch(page: pb.BackupBatches, row: RecordRow, batch: bytes, columns: bytes) -> None:
    page.batches.add(
        base_offset=row.base_offset,
        record_count=row.record_count,
        append_time_ms=row.append_time_ms,
        created_min_ms=row.created_min_ms,
        created_max_ms=row.created_max_ms,
        features=row_features(row),
        batch=batch,
        columns=columns,
    )


def add_gap(page: pb.BackupBatches, first: int, end: int, append_time_ms: int) -> int:
    """Adds empty batches for offsets without records, and returns `end`."""
    for base_offset in range(first, end, _GAP_OFFSETS_MAX):
        page.batches.add(
            base_offset=base_offset,
            record_count=min(_GAP_OFFSETS_MAX, end - base_offset),
            append_time_ms=append_time_ms,
        )
    return end

"""Uploads the batches that exceed the local retention of a partition, and proposes their Offload.

A *segment* is a range of batches that becomes one object in the remote store. It is drafted, built
in memory, put, confirmed by the replicas' nodes, and proposed. Its Offload command then moves the
*boundary* below which the replicas keep no records.

A partition builds its next segment while earlier ones are on their way, and proposes them in order.
After any failure it begins again at the boundary. `led` is a partition in one term of this node's
leadership, and a `transfer` reports progress and limits the bandwidth.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from cluster.api import (
    Cluster,
    ControllerUnavailable,
    ProposalLost,
    ProposalOutcomeUnknown,
    RaftRefused,
    Throttled,
    Transfer,
    TransferKind,
)
from cluster.interfaces import CorruptEntry, CorruptRow, StorageError
from cluster.tasks import TaskGroup
from node.base.background.timing import RETRY_S, SLOW_RETRY_S, poll_until, retry
from node.base.records.ingest import BatchRefused
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.log.tiering.agreement import StoreAgreement
from node.log.tiering.collector import ObjectDeleter
from node.log.tiering.health import StoreProblems, retry_pause_s
from node.log.tiering.led import LedPartition
from node.log.tiering.names import Upload, group_folder, segment_name
from node.log.tiering.ownership import NotOwner, StoreOwnership
from node.partition.commands import UNSTAMPED, Offload, RemoteSegment
from node.store.metadata.partition_router import propose
from node.store.objects.store import WRITE_PAUSE_S, StoreFailed
from node.store.replica import offloads
from node.store.replica.local import LocalReplica
from node.store.replica.offloads import SegmentDraft, due_segment
from node.store.tiering.remote import RemoteStore

SEGMENTS_IN_MEMORY_MAX = 3  # per node
_UNCOMMITTED_SEGMENTS_MAX = 4  # per partition
_PUT_RETRY_S = 2.5  # For so long a put is repeated, which is cheaper than building it again.
_BULK_BYTES = 1 << 20  # A partition that uploads less at a time waits for the next interval.
_HARMLESS_FAILURES_MAX = 5  # Trims and elections also make attempts fail.
_NOT_PROPOSED = (RaftRefused, ProposalLost, ProposalOutcomeUnknown, RequestRefused)
_HARMLESS = ""  # the problem of a failed attempt that operators need not see


@dataclass(slots=True)
class _Outgoing:
    """Holds a built segment. `data` is dropped once it is in the store."""

    segment: RemoteSegment
    data: bytes | None


def _fills_segment(led: LedPartition) -> bool:
    """Returns whether a whole segment is due, or waiting for one is pointless."""
    try:
        return not led.is_current or led.excess_bytes() >= offloads.SEGMENT_BYTES
    except CorruptRow:
        return True


@dataclass(eq=False)
class Uploader:
    """Serves all partitions of a node. They take turns, segment by segment."""

    cluster: Cluster
    store: RemoteStore
    agreement: StoreAgreement
    ownership: StoreOwnership
    deleter: ObjectDeleter
    problems: StoreProblems
    is_tiered: Callable[[LocalReplica], bool]
    repair: Callable[[LocalReplica, StorageError], Awaitable[bool]]
    interval_s: float

    def __post_init__(self) -> None:
        self.offloaded_objects = 0
        self.offloaded_bytes = 0
        self.failures = 0
        # Each segment holds a permit from before it is built until `_release` drops its data.
        self._memory = asyncio.Semaphore(SEGMENTS_IN_MEMORY_MAX)

    def has_work(self, led: LedPartition) -> bool:
        try:
            return not self.ownership.refusal and self._draft(led) is not None
        except CorruptRow:
            return True  # `run` has it repaired.

    async def run(self, led: LedPartition) -> None:
        """Returns when nothing is due, or the term ends. A busy partition is followed closely, so
        that it exceeds its local retention by little more than a segment. It waits for that much,
        because each object costs five requests, however small it is."""
        while True:
            before = led.offloaded_bytes
            await self._upload_with_retries(led)
            if led.offloaded_bytes - before < _BULK_BYTES:
                return
            await poll_until(partial(_fills_segment, led), RETRY_S, Deadline(self.interval_s))

    async def _upload_with_retries(self, led: LedPartition) -> None:
        group_id = led.local.group_id
        failures = 0
        with self.cluster.host.transfers.track(TransferKind.UPLOAD, group_id) as transfer:
            try:
                while self.has_work(led):
                    offloaded_before = led.offloaded_bytes
                    done_before = transfer.done_bytes
                    problem = await self._attempt(led, transfer, failures > 0)
                    if problem is None:
                        break
                    # Of a failed attempt, only the committed segments count as progress.
                    committed_bytes = led.offloaded_bytes - offloaded_before
                    transfer.take_back(max(0, transfer.done_bytes - done_before - committed_bytes))
                    failures = 1 if committed_bytes > 0 else failures + 1
                    if problem == _HARMLESS and failures > _HARMLESS_FAILURES_MAX:
                        problem = f"group {group_id} does not commit its uploads"
                    if problem and led.is_current:
                        self.failures += 1
                        self.problems.report(led, f"records cannot be offloaded: {problem}")
                    await asyncio.sleep(retry_pause_s(failures))
            finally:
                self.problems.clear(led)

    async def _attempt(self, led: LedPartition, transfer: Transfer, has_failed: bool) -> str | None:
        """Returns None after a success, and otherwise a text for operators or _HARMLESS."""
        try:
            transfer.total_bytes = transfer.done_bytes + led.excess_bytes()
            if has_failed or not self.agreement.is_in_use:
                await self._prepare(led)
            await self.ownership.require_recent()
            await self._upload_backlog(led, transfer)
        except (StoreFailed, ControllerUnavailable, BatchRefused) as error:
            return str(error)
        except NotOwner:
            return _HARMLESS
        except (CorruptEntry, CorruptRow) as error:
            is_repaired = not led.is_current or await self.repair(led.local, error)
            return _HARMLESS if is_repaired else f"group {led.local.group_id}: {error}"
        except _NOT_PROPOSED:
            return _HARMLESS
        return None

    async def _prepare(self, led: LedPartition) -> None:
        """Checks that an upload can succeed. After a failure it holds the semaphore for a while,
        which bounds the requests of many partitions."""
        async with self._memory:
            led.require_current()
            try:
                await self.ownership.require_recent()
                await self.agreement.prepare(led.local.raft)
            except StoreFailed:
                await asyncio.sleep(SLOW_RETRY_S / 4)
                raise

    async def _upload_backlog(self, led: LedPartition, transfer: Transfer) -> None:
        """Uploads the due records. Later ones are included only while they fill large segments."""
        backlog_end = led.local.store.machine.next_offset
        built_end = 0
        is_bulk = False
        segment_tasks: list[asyncio.Task[None]] = []
        async with TaskGroup("upload") as tasks:
            while (built_end < backlog_end or is_bulk) and self._draft(led, built_end):
                if len(segment_tasks) == _UNCOMMITTED_SEGMENTS_MAX:
                    await asyncio.wait([segment_tasks.pop(0)])
                await self._memory.acquire()
                try:
                    if (outgoing := await self._build(led, built_end, transfer)) is None:
                        self._memory.release()
                        return
                    work = self._offload(led, outgoing, segment_tasks[-1:])
                    segment_tasks.append(tasks.start(work, name="segment"))
                except BaseException:
                    self._memory.release()
                    raise
                segment_tasks[-1].add_done_callback(partial(self._release, outgoing))
                built_end = outgoing.segment.next_offset
                is_bulk = outgoing.segment.object_bytes >= _BULK_BYTES

    def _release(self, outgoing: _Outgoing, _task: object = None) -> None:
        """Frees a segment's memory once: after its put, or else when its task ends."""
        if outgoing.data is not None:
            outgoing.data = None
            self._memory.release()

    def _draft(self, led: LedPartition, after: int = 0) -> SegmentDraft | None:
        """Returns the next segment to upload, if one is due. Raises CorruptRow."""
        store = led.local.store
        local_bytes, local_ms = led.limits
        if not led.is_current or not (local_bytes or local_ms):
            return None
        draft = due_segment(store, local_bytes=local_bytes, local_ms=local_ms, after=after)
        return None if draft is None or led.awaits_more(after) else draft

    async def _build(self, led: LedPartition, after: int, transfer: Transfer) -> _Outgoing | None:
        """Reads the next due segment from the offset `after` on, at the transfer's pace."""
        if (draft := self._draft(led, after)) is None:
            return None
        total = transfer.done_bytes + led.excess_bytes(after)
        is_complete = False
        transfer.advance(0, added_bytes=max(0, total - transfer.total_bytes))
        transfer.total_bytes = total
        while not is_complete:
            size_before = draft.size
            is_complete = draft.fill()
            await self._pace(led, transfer, draft.size - size_before)
            await asyncio.sleep(0)
            led.require_current()
        folder = group_folder(self.cluster.catalog.cluster_id, led.local.group_id)
        upload = Upload(draft.next_offset, led.term)
        random_suffix = self.cluster.platform.random.randrange(0, 1 << 64)
        built = draft.finish(segment_name(folder, draft.base_offset, upload, random_suffix))
        return None if built is None else _Outgoing(*built)

    async def _pace(self, led: LedPartition, transfer: Transfer, size: int) -> None:
        """Advances in slices, since a block can take many seconds under a low limit."""
        while size > 0 and led.is_current:
            part = min(size, self.cluster.host.transfers.slice_bytes or size)
            await transfer.pace(part, unless=lambda: not led.is_current)
            transfer.advance(part)
            size -= part

    async def _offload(
        self, led: LedPartition, outgoing: _Outgoing, earlier: list[asyncio.Task[None]]
    ) -> None:
        """Uploads a segment, and proposes it after the previous one, whose task is in `earlier`."""
        segment = outgoing.segment
        may_commit = False  # The object must stay if its Offload can still be committed.
        try:
            await self._put(outgoing)
            await self.agreement.confirm(led.local.raft, segment.name)
            await self.ownership.note_use()
            if earlier:
                await asyncio.wait(earlier)
                earlier.pop().result()  # This raises if the previous segment has failed.
            may_commit = True
            try:
                await retry(partial(self._propose, led, segment), Deadline(HOLD_S), on=Throttled)
            except RaftRefused, RequestRefused:
                may_commit = False
                raise
        finally:
            if not may_commit:
                self.deleter.abandon(segment.name)
        self.problems.clear(led)
        self.ownership.note_change()
        self.offloaded_objects += 1
        self.offloaded_bytes += segment.object_bytes
        led.note_offload(segment.object_bytes)

    async def _put(self, outgoing: _Outgoing) -> None:
        assert outgoing.data is not None
        put = partial(self.store.put, outgoing.segment.name, outgoing.data)
        await retry(put, Deadline(_PUT_RETRY_S), on=StoreFailed, pause_s=WRITE_PAUSE_S)
        self._release(outgoing)

    async def _propose(self, led: LedPartition, segment: RemoteSegment) -> None:
        """The collector relies on an object being proposed only in the term that it names."""
        led.require_current()
        if not self.is_tiered(led.local):  # Remote records would hold up a compaction.
            raise RequestRefused("OPERATION_CONFLICT", "the topic is no longer tiered")
        await propose(led.local, Offload(UNSTAMPED, segment))

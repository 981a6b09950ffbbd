"""Sends a stream consumer the records of the partitions that it owns, within its window.

One Read (node/log/read/) supplies them. It restarts from the offsets kept here whenever the
consumer gains, loses or pauses a partition.

The *window* limits the records and bytes that are sent and not committed. A sent record is *held*
until the consumer requests its commit, and then *unstored* until the partition has stored that.
A partition with a whole window of unstored records waits, and is *late* if that takes too long.

A record leaves the window when its commit is requested, not when that is stored. Otherwise a
partition without a leader would occupy the window that the others need. The same goes for a
partition whose position is *held up* by a failing record, which window.py explains.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NoReturn

from cluster.tasks import TaskGroup
from node.base.background.timing import Timer
from node.base.records.sparse import offsets_and_size
from node.base.rpc.errors import RequestRefused
from node.delivery.consumer_stream import WINDOW_BYTES, ConsumerStream, SessionRequest
from node.delivery.stream.cutting import DeliveryCutter
from node.delivery.stream.known_failures import KnownFailures
from node.delivery.stream.window import StreamWindow
from node.log.read.request import ReceiveLimits
from node.log.read.service import ReadService
from node.v1 import wire_pb2 as wire
from quorumq.v1 import errors_pb2
from quorumq.v1 import messaging_pb2 as pb

_HEARTBEAT_S = 3600.0  # The feed ignores its Read's heartbeats, which would only wake the node.
_RETRY_S = 0.5
# A record that is too large is tried again after this time, in case it has been removed.
_BLOCKED_S = 30.0
# A batch waits this long to fit, and is then cut, as a consumer may need more before it commits.
_FILL_S = 0.05
# A partition that stores no commit for this long stops delaying the others.
_STORE_S = 0.5
# A partition without a commit for this long counts as held up, although no failure was reported.
# Its handler may hang, or its library may be too old to report failures.
_STALL_S = 5.0
# A window below the libraries' default may be how a program limits its concurrency. It is exceeded
# only after a reported failure.
_STALL_WINDOW_MIN = 1_000

_Batches = deque[tuple[Sequence[int], int]]  # the offsets and the bytes of each batch


@dataclass(slots=True, eq=False)
class OwnedPartition:
    """Tracks what was sent and committed in one partition. owners.py explains the fences
    `generation` and `stream`."""

    partition: int
    group_id: int
    generation: int
    stream: int
    next_offset: int  # Everything below it has been sent.
    failures: KnownFailures
    position: int = 0  # Everything below it is committed.
    held_up_at: int | None = None  # It is held up until the consumer commits past this offset.
    arrived_offset: int = 0  # Everything below it arrived on an older stream of the consumer.
    is_ending: bool = False  # Nothing more will be sent.
    is_error_reported: bool = False
    is_late: bool = False  # It is not read until a commit is stored.
    is_blocked: bool = False  # Its next record is too large for the consumer.
    unstored: int = 0  # records whose commit is requested and not stored
    held: _Batches = field(default_factory=deque)  # offsets and sizes without a commit request
    sent: _Batches = field(default_factory=deque)  # those without a stored commit

    @property
    def may_send(self) -> bool:
        return not (self.is_ending or self.is_blocked)

    @property
    def is_held_up(self) -> bool:
        return self.held_up_at is not None

    @property
    def first_held(self) -> int | None:
        return self.held[0][0][0] if self.held else None

    def load(self) -> tuple[int, int]:
        """Returns the records and bytes that it has in the window."""
        records = sum(len(offsets) for offsets, _ in self.held)
        return records, sum(size for _, size in self.held)

    def request_commit(self, position: int) -> tuple[int, int]:
        """Notes a commit request. Returns the records and bytes that leave the window."""
        records, size = _take_below(position, self.held)
        self.unstored += records
        return records, size

    def commit(self, position: int) -> tuple[int, int]:
        """Notes a stored commit. Returns the records and bytes that leave the window."""
        freed = self.request_commit(position)
        self.position = max(self.position, position)
        stored_records, _ = _take_below(position, self.sent)
        self.unstored -= stored_records
        return freed


def _take_below(position: int, batches: _Batches) -> tuple[int, int]:
    """Removes the records below the position, and returns their count and size."""
    records = 0
    size = 0
    while batches:
        offsets, batch_bytes = batches[0]
        if position <= offsets[0]:
            break
        batches.popleft()
        below = len(offsets) if position > offsets[-1] else bisect_left(offsets, position)
        records += below
        if below < len(offsets):
            batches.appendleft((offsets[below:], batch_bytes))
        else:
            size += batch_bytes
    return records, size


@dataclass(eq=False)
class StreamFeed:
    """Delivers the records of the `owned` partitions."""

    request: SessionRequest
    stream: ConsumerStream
    reading: ReadService

    def __post_init__(self) -> None:
        opened = self.request.opened
        consumer = self.request.consumer
        self.limits = ReceiveLimits(consumer.message_bytes_max, consumer.accepts_zstd)
        self._window = StreamWindow(opened.window_records, opened.window_bytes or WINDOW_BYTES)
        self.is_suspended = False  # The subscription is paused.
        self.owned: dict[int, OwnedPartition] = {}  # by partition
        self._paused: set[int] = set()
        self._has_crowded_out = False  # The Read leaves out a partition that is held up.
        self._stall = Timer()
        self._changed = asyncio.Event()  # restarts the Read
        self._freed = asyncio.Event()  # pulsed when the window may have room

    # --- ownership and commits -------------------------------------------------------------------

    def add(self, owned: OwnedPartition) -> None:
        self.owned[owned.partition] = owned
        self._changed.set()

    def owns(self, owned: OwnedPartition) -> bool:
        """Returns False once the partition has been removed, even if it was added again."""
        return self.owned.get(owned.partition) is owned

    def end(self, owned: OwnedPartition) -> None:
        """Stops sending the partition's records."""
        owned.is_ending = True
        self._changed.set()

    def remove(self, owned: OwnedPartition) -> None:
        owned.is_ending = True
        owned.arrived_offset = 0
        if self.owns(owned):
            del self.owned[owned.partition]
            self._release(owned)
            self._free(owned, owned.next_offset, owned.commit(owned.next_offset))
            self._changed.set()

    def pause(self, partitions: Iterable[int], is_paused: bool) -> None:
        if is_paused:
            self._paused.update(partitions)
        else:
            self._paused.difference_update(partitions)
        self._changed.set()

    def suspend(self, is_suspended: bool) -> None:
        if is_suspended != self.is_suspended:
            self.is_suspended = is_suspended
            self._changed.set()

    def commit_requested(self, partition: int, generation: int | None, position: int) -> None:
        owned = self.owned.get(partition)
        if owned is not None and generation in (None, owned.generation):
            self._free(owned, position, owned.request_commit(position))

    def committed(self, partition: int, generation: int | None, position: int) -> None:
        owned = self.owned.get(partition)
        if owned is not None and generation in (None, owned.generation):
            self._free(owned, position, owned.commit(position))
            if owned.is_late:
                owned.is_late = False
                self._changed.set()

    async def all_committed(self, owned: OwnedPartition) -> None:
        """Returns when everything sent on this stream and on older ones is committed."""
        while owned.sent or owned.position < owned.arrived_offset:
            await self._freed.wait()

    def set_window(self, window_records: int, window_bytes: int) -> None:
        self._window.records = window_records
        self._window.size = window_bytes or self._window.size
        self._window_changed()

    def _free(self, owned: OwnedPartition, position: int, freed: tuple[int, int]) -> None:
        self._window.free(*freed, is_held_up=owned.is_held_up)
        if owned.held_up_at is not None and position > owned.held_up_at:
            self._release(owned)
        self._window_changed()

    def _window_changed(self) -> None:
        self._freed.set()
        self._freed.clear()
        if self._has_crowded_out and not self._window.is_held_up:
            self._changed.set()

    # --- failing records -------------------------------------------------------------------------

    def hold_up(self, owned: OwnedPartition, offset: int) -> None:
        """Notes that the partition's position cannot pass this offset for now."""
        if owned.held_up_at is None:
            self._window.hold_up(*owned.load())
        owned.held_up_at = max(offset, owned.held_up_at or 0)
        self._window_changed()

    def update_failures(self, owned: OwnedPartition, failures: KnownFailures) -> None:
        """Takes the leader's latest view, whose position may have passed skipped records."""
        has_waited = owned.next_offset in owned.failures.letters
        owned.failures = failures
        if not self.owns(owned):
            return
        if failures.position > owned.position:
            self.committed(owned.partition, owned.generation, failures.position)
        if owned.is_blocked and failures.is_done(owned.next_offset):
            self._unblock(owned)
        if has_waited and owned.next_offset not in failures.letters:
            self._changed.set()

    def _release(self, owned: OwnedPartition) -> None:
        if owned.is_held_up:
            owned.held_up_at = None
            self._window.release(*owned.load())
            if self._has_crowded_out:
                self._changed.set()

    def _is_crowded_out(self, owned: OwnedPartition) -> bool:
        """Returns whether a Read that waited for room for this partition would block the others."""
        return owned.is_held_up and self._window.is_held_up

    async def _until_freed(self) -> None:
        if self._stall.pending is None and self._window.records >= _STALL_WINDOW_MIN:
            firsts = {owned: owned.first_held for owned in self.owned.values()}
            self._stall.start(_STALL_S, partial(self._hold_up_stalled, firsts))
        await self._freed.wait()

    def _hold_up_stalled(self, former_firsts: dict[OwnedPartition, int | None]) -> None:
        for owned, first in former_firsts.items():
            if first is not None and first == owned.first_held:
                self.hold_up(owned, first)

    # --- sending ---------------------------------------------------------------------------------

    async def run(self, tasks: TaskGroup) -> None:
        """Runs a Read, and restarts it after every change."""
        while True:
            self._changed.clear()
            ready = list(filter(self._is_ready, self.owned.values()))
            partitions = {one.partition: one for one in ready if not self._is_crowded_out(one)}
            self._has_crowded_out = len(partitions) < len(ready)
            reading = tasks.start(self._read_all(partitions), name="read records")
            try:
                await self._changed.wait()
            finally:
                reading.cancel()
                await asyncio.wait([reading])

    def stop(self) -> None:
        self._stall.cancel()

    def _is_ready(self, owned: OwnedPartition) -> bool:
        is_paused = self.is_suspended or owned.partition in self._paused
        awaits_letter = owned.next_offset in owned.failures.letters
        return owned.may_send and not (is_paused or owned.is_late or awaits_letter)

    async def _restart(self) -> NoReturn:
        """Has `run` cancel the calling task, and begin another Read."""
        self._changed.set()
        await asyncio.Event().wait()
        raise AssertionError("nothing sets the event")

    def _read(self, owned: Iterable[OwnedPartition]) -> AsyncGenerator[wire.ReadResponse]:
        read = pb.ReadRequest(
            topic=self.request.topic.name,
            topic_id=self.request.topic.topic_id,
            max_message_bytes=self.limits.message_bytes_max,
            follow=True,
            accept_codecs=self.request.opened.accept_codecs,
        )
        for one in owned:
            read.partitions.add(partition=one.partition).start.offset = one.next_offset
        # A restart frees the memory of records that do not fit into the window yet.
        return self.reading.read(
            read, self.stream.call, drop=self._changed.set, heartbeat_s=_HEARTBEAT_S
        )

    async def _read_all(self, partitions: dict[int, OwnedPartition]) -> None:
        """Delivers the responses of one Read, and schedules a restart if a partition fails."""
        if not partitions:
            return
        await self.stream.until_deliveries_drain()
        # Records read now would only wait in memory.
        while not self._window.fitting(records=1, size=0, is_held_up=False):
            await self._until_freed()
        loop = asyncio.get_running_loop()
        try:
            async with aclosing(self._read(partitions.values())) as responses:
                async for response in responses:
                    event = response.WhichOneof("event")
                    if event == "delivery":
                        delivery = response.delivery
                        deliver = (
                            self._deliver_briefly if self.reading.is_contended else self._deliver
                        )
                        await deliver(partitions[delivery.partition], delivery)
                        del delivery, response  # An idle feed would keep the batch in memory.
                    elif event == "record_skipped":
                        skipped = response.record_skipped
                        self._block(partitions[skipped.partition], skipped)
                    elif event == "status":
                        status = response.status
                        error = status.error if status.HasField("error") else None
                        self._send_status(partitions[status.partition], error)
                    elif event == "end_of_partition":
                        end = response.end_of_partition
                        self._send_status(partitions[end.partition], end.error)
                        loop.call_later(_RETRY_S, self._changed.set)
        except RequestRefused as refused:
            for owned in partitions.values():
                self._send_status(owned, refused.error)
        loop.call_later(_RETRY_S, self._changed.set)

    def _send_status(self, owned: OwnedPartition, error: errors_pb2.Error | None) -> None:
        """Sends the status of a partition. None means that it has recovered."""
        if error is not None or owned.is_error_reported:
            owned.is_error_reported = error is not None
            self.stream.send_status(owned.partition, error)

    async def _deliver_briefly(self, owned: OwnedPartition, delivery: wire.Delivery) -> None:
        """Ends the Read unless the consumer takes the batch soon, as others need its memory."""

        def end_read() -> None:
            owned.is_late = self._awaits_storing(owned)
            self._changed.set()

        restart = asyncio.get_running_loop().call_later(2 * _FILL_S, end_read)
        try:
            await self._deliver(owned, delivery)
        finally:
            restart.cancel()

    async def _deliver(self, owned: OwnedPartition, delivery: wire.Delivery) -> None:
        """Sends the batch unchanged if it fits into the window, and otherwise in pieces."""
        self._send_status(owned, None)
        offsets, size = offsets_and_size(delivery)
        user = self.stream.call.restricted_user
        cutter = DeliveryCutter(delivery, self.reading, user=user, drop=self._changed.set)
        with closing(cutter):
            done = 0
            while done < len(offsets):
                await self.stream.until_deliveries_drain()
                if self._awaits_storing(owned):
                    await self._commits_stored(owned)
                if done:
                    await cutter.until_affordable()
                # This wait comes last, so that nothing is sent after the window has closed.
                count = await self._until_fitting(owned, len(offsets) - done, size)
                if not owned.may_send:
                    return
                first = offsets[done]
                if first < owned.position:  # It was skipped, or committed after an older stream.
                    owned.next_offset = min(owned.position, delivery.next_offset)
                    done = bisect_left(offsets, owned.position)
                    continue
                if self.is_suspended or first in owned.failures.letters:
                    owned.next_offset = first
                    await self._restart()
                count = owned.failures.count_alike(offsets, done, count)
                end = offsets[done + count - 1] + 1
                if first in owned.failures.skipped:
                    owned.next_offset = end
                elif count == len(offsets):
                    self._send(owned, delivery)
                else:
                    self._send_pieces(owned, cutter.cut(first, end, self.limits))
                done += count

    def _send_pieces(self, owned: OwnedPartition, pieces: list[wire.ReadResponse]) -> None:
        for piece in pieces:
            if piece.HasField("delivery"):
                self._send(owned, piece.delivery)
            else:
                self._block(owned, piece.record_skipped)
                return

    def _send(self, owned: OwnedPartition, delivery: wire.Delivery) -> None:
        offsets, size = offsets_and_size(delivery)
        delivery.generation = owned.generation
        owned.held.append((offsets, size))
        owned.sent.append((offsets, size))
        owned.next_offset = delivery.next_offset
        if (failing := owned.failures.failing.get(offsets[0])) is not None:
            counted = delivery.ranges.add(first=failing.offset, last=failing.offset)
            counted.failed_attempts = failing.failed_attempts
            counted.delivery_count = failing.failed_attempts + 1
        self._window.add(len(offsets), size, is_held_up=owned.is_held_up)
        self.reading.count_sent(len(offsets), size)
        self.stream.send(delivery=delivery)

    def _block(self, owned: OwnedPartition, skipped: wire.RecordSkipped) -> None:
        """Stops the partition in front of a record that is too large. The consumer would
        otherwise commit past it, together with the next record."""
        if not owned.may_send:
            return
        if owned.failures.is_done(skipped.offset):
            owned.next_offset = skipped.offset + 1
            return
        owned.next_offset = max(owned.next_offset, skipped.offset)
        owned.is_blocked = True
        self._changed.set()
        skipped.next_offset = skipped.offset
        skipped.error.message += "; the partition waits until that limit is raised"
        self.stream.send(record_skipped=skipped)
        asyncio.get_running_loop().call_later(_BLOCKED_S, self._unblock, owned)

    def _unblock(self, owned: OwnedPartition) -> None:
        # The consumer may have committed past the record on purpose.
        owned.next_offset = max(owned.next_offset, owned.position)
        owned.is_blocked = False
        self._changed.set()

    def _awaits_storing(self, owned: OwnedPartition) -> bool:
        return owned.unstored > 0 and owned.unstored >= self._window.records

    async def _commits_stored(self, owned: OwnedPartition) -> None:
        """Returns when less than a window of records awaits a stored commit. If that takes long,
        the Read restarts without this partition."""
        try:
            async with asyncio.timeout(_STORE_S):
                while self._awaits_storing(owned):
                    await self._freed.wait()
        except TimeoutError:
            owned.is_late = True
            await self._restart()

    async def _until_fitting(self, owned: OwnedPartition, records: int, size: int) -> int:
        """Waits until at least one of these records may be sent, and returns how many."""
        loop = asyncio.get_running_loop()
        cut_at: float | None = None
        window = self._window
        while (fitting := window.fitting(records, size, is_held_up=owned.is_held_up)) < records:
            if fitting > 0:
                cut_at = cut_at or loop.time() + _FILL_S
                if not window.awaits_commits or loop.time() >= cut_at:
                    return fitting
            elif self._is_crowded_out(owned):
                await self._restart()
            else:
                cut_at = None  # The consumer has reduced its window.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(cut_at):
                    await self._until_freed()
        return records

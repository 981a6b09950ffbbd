"""The records of the partitions that a consumer of a stream subscription has, within its window.

They come by one Read from this node's replicas (node/read/), which begins anew when the consumer
gets, loses or pauses a partition: where each goes on is known here.

A record takes room in the window until the consumer asks to commit it. While its partition has no
leader that can not be done, and the other partitions need the room.
"""

from __future__ import annotations

import asyncio
import contextlib
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field

from cluster.tasks import TaskGroup
from node.consume.consumer_stream import ConsumerStream
from node.read.local import cut_delivery
from node.read.request import Taken
from node.records.sparse import delivered_offsets
from node.rpc.errors import RequestRefused
from node.v1 import wire_pb2 as wire
from quorumq.v1 import errors_pb2

_RETRY_S = 0.5
# A consumer may commit only once it has more: so a batch that does not fit into what is left of the
# window waits no longer before it is cut.
_FILL_S = 0.05
# A partition that stores no commits for so long holds up the others no longer.
_STORE_S = 0.5


_Batches = deque[tuple[Sequence[int], int]]


@dataclass(slots=True, eq=False)
class OwnedPartition:
    """What the consumer has. All below `next_offset` was sent; `is_ending`: nothing more will be.
    `held`: the offsets and bytes of what it has not asked to commit; `sent`: of what is
    not committed. `unstored`: how many records it has asked to commit that are not. `is_late`: it
    is read no further until a commit is stored. `position`: all below it is committed.
    `arrived_offset`: all below it came on an older stream of the consumer."""

    partition: int
    group_id: int
    generation: int
    stream: int
    next_offset: int
    position: int = 0
    arrived_offset: int = 0
    is_ending: bool = False
    is_trouble_told: bool = False
    is_late: bool = False
    unstored: int = 0
    held: _Batches = field(default_factory=deque)
    sent: _Batches = field(default_factory=deque)

    def ask(self, position: int) -> tuple[int, int]:
        """Records and bytes that the consumer holds no more, since it asks to commit this."""
        records, size = _take_below(position, self.held)
        self.unstored += records
        return records, size

    def commit(self, position: int) -> tuple[int, int]:
        """The same once it is committed."""
        freed = self.ask(position)
        self.position = max(self.position, position)
        self.unstored -= _take_below(position, self.sent)[0]
        return freed


def _take_below(position: int, batches: _Batches) -> tuple[int, int]:
    """Records and bytes that are below it."""
    records = size = 0
    while batches and position > batches[0][0][0]:
        offsets, batch_bytes = batches.popleft()
        below = len(offsets) if position > offsets[-1] else bisect_left(offsets, position)
        records += below
        if below < len(offsets):
            batches.appendleft((offsets[below:], batch_bytes))
        else:
            size += batch_bytes
    return records, size


class StreamFeed:
    """`read(starts)`: a Read that follows, by partition the offset where it begins."""

    def __init__(
        self,
        stream: ConsumerStream,
        read: Callable[[dict[int, int]], AsyncGenerator[wire.ReadResponse, None]],
        *,
        count_sent: Callable[[wire.Delivery], None],
        taken: Taken,
        window_records: int,
        window_bytes: int,
    ) -> None:
        self.owned: dict[int, OwnedPartition] = {}  # by partition
        self.window_records = window_records
        self.window_bytes = window_bytes
        self._stream = stream
        self._read = read
        self._count_sent = count_sent
        self._taken = taken
        self._paused: dict[int, None] = {}
        self._held_records = self._held_bytes = 0
        self._changed = asyncio.Event()  # what is to be read
        self._freed = asyncio.Event()  # set for a moment: the consumer may be given more

    # --- what the consumer has -------------------------------------------------------------------

    def add(self, owned: OwnedPartition) -> None:
        self.owned[owned.partition] = owned
        self._changed.set()

    def end(self, owned: OwnedPartition) -> None:
        """Nothing more is sent of it."""
        owned.is_ending = True
        self._changed.set()

    def remove(self, owned: OwnedPartition) -> None:
        owned.is_ending, owned.arrived_offset = True, 0
        if self.owned.get(owned.partition) is owned:
            del self.owned[owned.partition]
            self._free(*owned.commit(owned.next_offset))
            self._changed.set()

    def pause(self, partitions: Iterable[int], *, is_paused: bool) -> None:
        for partition in partitions:
            if is_paused:
                self._paused[partition] = None
            else:
                self._paused.pop(partition, None)
        self._changed.set()

    def asked(self, partition: int, generation: int | None, position: int) -> None:
        """The consumer asks to commit it."""
        owned = self.owned.get(partition)
        if owned is not None and generation in (None, owned.generation):
            self._free(*owned.ask(position))

    def committed(self, partition: int, generation: int | None, position: int) -> None:
        owned = self.owned.get(partition)
        if owned is not None and generation in (None, owned.generation):
            self._free(*owned.commit(position))
            if owned.is_late:
                owned.is_late = False
                self._changed.set()

    async def all_committed(self, owned: OwnedPartition) -> None:
        """Of what was sent, on this stream and older ones."""
        while owned.sent or owned.position < owned.arrived_offset:
            await self._freed.wait()

    def widen(self, window_records: int, window_bytes: int) -> None:
        """Or make it smaller."""
        self.window_records, self.window_bytes = window_records, window_bytes
        self._free(0, 0)

    def read_again(self) -> None:
        """What was read and does not fit into the window yet has to make room for others."""
        self._changed.set()

    def _free(self, records: int, size: int) -> None:
        self._held_records -= records
        self._held_bytes -= size
        self._freed.set()
        self._freed.clear()

    # --- sending ---------------------------------------------------------------------------------

    async def run(self, tasks: TaskGroup) -> None:
        """Until cancelled."""
        while True:
            self._changed.clear()
            partitions = {
                owned.partition: owned
                for owned in self.owned.values()
                if not (owned.is_ending or owned.is_late or owned.partition in self._paused)
            }
            reading = tasks.start(self._read_all(partitions), name="read records")
            try:
                await self._changed.wait()
            finally:
                reading.cancel()
                await asyncio.wait([reading])

    async def _read_all(self, partitions: dict[int, OwnedPartition]) -> None:
        """What can not be read for now is tried again with the others, by another Read."""
        if not partitions:
            return
        while self._left(1, 0) <= 0:  # what is read would only wait here
            await self._freed.wait()
        starts = {partition: owned.next_offset for partition, owned in partitions.items()}
        loop = asyncio.get_running_loop()
        try:
            async with aclosing(self._read(starts)) as responses:
                async for response in responses:
                    event = response.WhichOneof("event")
                    if event == "delivery":
                        delivery = response.delivery
                        await self._deliver(partitions[delivery.partition], delivery)
                    elif event == "record_skipped":
                        skipped = response.record_skipped
                        self._skip(partitions[skipped.partition], skipped)
                    elif event == "status":
                        status = response.status
                        error = status.error if status.HasField("error") else None
                        self._tell(partitions[status.partition], error)
                    elif event == "end_of_partition":
                        end = response.end_of_partition
                        self._tell(partitions[end.partition], end.error)
                        loop.call_later(_RETRY_S, self._changed.set)
        except RequestRefused as refused:
            for owned in partitions.values():
                self._tell(owned, refused.error)
        loop.call_later(_RETRY_S, self._changed.set)

    def _tell(self, owned: OwnedPartition, trouble: errors_pb2.Error | None) -> None:
        """None: all is well again."""
        if trouble is not None or owned.is_trouble_told:
            owned.is_trouble_told = trouble is not None
            status = wire.PartitionStatus(partition=owned.partition, error=trouble)
            self._stream.say(status=status)

    async def _deliver(self, owned: OwnedPartition, delivery: wire.Delivery) -> None:
        """As it was stored, as long as the window takes all of it."""
        self._tell(owned, None)
        offsets, size, done = delivered_offsets(delivery), len(delivery.batch), 0
        while done < len(offsets):
            await self._stream.room()
            if 0 < owned.unstored >= self.window_records:
                await self._commits_stored(owned)
            # Last: a window that was closed stays empty.
            count = await self._room(len(offsets) - done, size)
            if owned.is_ending:
                return
            first, end = offsets[done], offsets[done + count - 1] + 1
            if first < owned.position:  # it had come on an older stream, and is committed by now
                owned.next_offset = min(owned.position, delivery.next_offset)
                done = bisect_left(offsets, owned.position)
                continue
            if count == len(offsets):
                self._send(owned, delivery)
            else:
                for piece in cut_delivery(delivery, first=first, end=end, taken=self._taken):
                    if piece.HasField("delivery"):
                        self._send(owned, piece.delivery)
                    else:
                        self._skip(owned, piece.record_skipped)
            done += count

    def _send(self, owned: OwnedPartition, delivery: wire.Delivery) -> None:
        offsets, size = delivered_offsets(delivery), len(delivery.batch)
        delivery.generation = owned.generation
        owned.held.append((offsets, size))
        owned.sent.append((offsets, size))
        owned.next_offset = delivery.next_offset
        self._held_records += len(offsets)
        self._held_bytes += size
        self._count_sent(delivery)
        self._stream.say(delivery=delivery)

    def _skip(self, owned: OwnedPartition, skipped: wire.RecordSkipped) -> None:
        if not owned.is_ending:
            owned.next_offset = skipped.next_offset
            self._stream.say(record_skipped=skipped)

    async def _commits_stored(self, owned: OwnedPartition) -> None:
        """Returns when less than a window of records waits for it. If that takes long, the others
        are read without this partition."""
        try:
            async with asyncio.timeout(_STORE_S):
                while 0 < owned.unstored >= self.window_records:
                    await self._freed.wait()
        except TimeoutError:
            owned.is_late = True
            self._changed.set()
            await asyncio.Event().wait()  # until the Read is cancelled, which begins anew

    async def _room(self, records: int, size: int) -> int:
        """How many of these records may be sent now, at least one."""
        loop = asyncio.get_running_loop()
        fill_at: float | None = None
        while (left := self._left(records, size)) < records:
            if left > 0:
                fill_at = fill_at or loop.time() + _FILL_S
                if not self._held_records or loop.time() >= fill_at:
                    return left
            else:
                fill_at = None  # the consumer made its window smaller
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(fill_at):
                    await self._freed.wait()
        return records

    def _left(self, records: int, size: int) -> int:
        """How many of these records fit. One always fits into what is left of the bytes."""
        left = min(records, self.window_records - self._held_records)
        bytes_left = self.window_bytes - self._held_bytes
        if left <= 0 or bytes_left <= 0:
            return 0
        return left if size <= bytes_left else max(1, min(left, records * bytes_left // size))

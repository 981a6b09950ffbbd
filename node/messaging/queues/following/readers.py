"""Shares one Read of a topic among the cursors of a node that are at the same place."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextlib import aclosing
from typing import NamedTuple, Protocol

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import RETRY_S, wait_at_most
from node.base.records.compression import decompressed
from node.base.rpc.errors import RequestRefused
from node.log.read.request import MESSAGE_BYTES_MAX
from node.log.read.service import ReadService
from node.messaging.queues.replicated.views import BrokerCall
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import CODEC_ZSTD, Record, RecordBatch

# The next offset of each partition. Partitions that are added later begin at 0.
Positions = tuple[int, ...]

# A reader whose cursors are all full waits this long for one of them, and then ends.
_FULL_S = 1.0
_THROTTLED_S_MAX = 10.0
_TURN_US = 10_000


class ReadBatch(NamedTuple):
    """Holds the records of one delivery with their offsets. All cursors of a reader share it."""

    partition: int
    append_time_ms: int
    size_bytes: int
    records: list[tuple[int, Record]]


class Follower(Protocol):
    """Describes a cursor to its reader. It has `reader` only while it is attached to one."""

    topic: Topic
    restricted_user: str
    reader: TopicReader | None

    @property
    def is_full(self) -> bool: ...

    def add(self, batch: ReadBatch) -> None: ...

    def left_behind(self, positions: Positions) -> None:
        """Learns that it has lost its reader, and must `join` again when it has room."""

    def fail(self, why: RequestRefused) -> None: ...

    def work(self) -> int:
        """Delivers a few records, and returns the estimated microseconds that this took."""


class TopicReader:
    """Is one Read. `positions` is where it continues."""

    def __init__(self, topic: Topic, positions: Positions) -> None:
        self.topic = topic
        self.positions = positions
        self.followers: dict[Follower, None] = {}
        self.has_room = asyncio.Event()
        self.task: asyncio.Task[None] | None = None

    def advance(self, partition: int, next_offset: int) -> None:
        positions = self.positions
        self.positions = (*positions[:partition], next_offset, *positions[partition + 1 :])


class TopicReaders:
    """Serves all cursors of a node, and checks no rights.

    A cursor that is full leaves its reader, so it delays no other and holds little memory. It gets
    a reader of its own later, which merges with the first as soon as both are at the same place.
    """

    def __init__(
        self,
        reading: ReadService,
        catalog: TopicTables,
        wall_ms: Callable[[], int],
        tasks: TaskGroup,
    ) -> None:
        self.wall_ms = wall_ms
        self._reading = reading
        self._catalog = catalog
        self._tasks = tasks
        self._readers: dict[str, dict[TopicReader, None]] = {}  # by topic id
        self._busy: OrderedDict[Follower, None] = OrderedDict()
        self._is_turn_due = False

    def join(self, follower: Follower, positions: Positions) -> None:
        topic = follower.topic
        if (reader := self._reader_at(topic, positions, besides=None)) is None:
            reader = TopicReader(topic, positions)
            try:
                reader.task = self._tasks.start(self._run(reader), name=f"reader of {topic.name}")
            except TaskGroupClosing:
                return
            self._readers.setdefault(topic.topic_id, {})[reader] = None
        reader.followers[follower], follower.reader = None, reader
        reader.has_room.set()

    def leave(self, follower: Follower) -> None:
        if (reader := follower.reader) is not None:
            follower.reader = None
            del reader.followers[follower]
            if not reader.followers:
                self._end(reader)

    def schedule(self, follower: Follower) -> None:
        """Has `work` called soon. Cursors take turns, so that a wide fan-out stalls nobody."""
        self._busy[follower] = None
        self._request_turn()

    def _request_turn(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self._is_turn_due, spent_us = False, 0
        while self._busy and spent_us < _TURN_US:
            spent_us += self._busy.popitem(last=False)[0].work()
        if self._busy:
            self._request_turn()

    def _reader_at(
        self, topic: Topic, positions: Positions, *, besides: TopicReader | None
    ) -> TopicReader | None:
        readers = self._readers.get(topic.topic_id, ())
        return next((r for r in readers if r.positions == positions and r is not besides), None)

    def _end(self, reader: TopicReader) -> None:
        readers = self._readers[reader.topic.topic_id]
        del readers[reader]
        if not readers:
            del self._readers[reader.topic.topic_id]
        if reader.task is not None and reader.task is not asyncio.current_task():
            reader.task.cancel()

    async def _run(self, reader: TopicReader) -> None:
        throttled_s = 0.0
        while reader.followers:
            try:
                # A Read that starts with followers of several users counts toward no share.
                users = {follower.restricted_user for follower in reader.followers}
                with self._reading.streams.taken(users.pop() if len(users) == 1 else ""):
                    await self._read(reader)
                throttled_s = 0.0
            except RequestRefused as refused:
                throttled_s += RETRY_S if refused.reason == "THROTTLED" else 0
                is_passing = refused.error.retriable or not refused.error.outcome_known
                if not is_passing or throttled_s > _THROTTLED_S_MAX:
                    for follower in list(reader.followers):
                        self.leave(follower)
                        follower.fail(refused)
            if reader.followers:
                await asyncio.sleep(RETRY_S)

    async def _read(self, reader: TopicReader) -> None:
        """Returns when the Read has to be opened again, or nobody follows it."""
        topic = self._catalog.topic_by_id(reader.topic.topic_id) or reader.topic
        reader.positions += (0,) * (topic.partitions - len(reader.positions))
        request = pb.ReadRequest(
            topic=topic.name,
            topic_id=topic.topic_id,
            partitions=[
                pb.ReadPartition(partition=partition, start=pb.StartPosition(offset=offset))
                for partition, offset in enumerate(reader.positions)
            ],
            follow=True,
            max_message_bytes=MESSAGE_BYTES_MAX,
            accept_codecs=[CODEC_ZSTD],
            partition_epoch=topic.partition_epoch,
        )
        # It never waits long enough to count as stalled.
        responses = self._reading.read(request, BrokerCall(), evict=lambda _task: None)
        async with aclosing(responses):
            async for response in responses:
                match response.WhichOneof("event"):
                    case "delivery":
                        await self._hand_out(reader, response.delivery)
                    case "end_of_partition" if response.end_of_partition.HasField("error"):
                        raise RequestRefused.from_error(response.end_of_partition.error)
                    case "partitions_added" | "go_away":
                        return
                if not reader.followers:
                    return
                del response  # An idle reader would keep the batch in memory.

    async def _hand_out(self, reader: TopicReader, delivery: wire.Delivery) -> None:
        if all(follower.is_full for follower in reader.followers):
            reader.has_room.clear()
            await wait_at_most(_FULL_S, reader.has_room.wait())
        batch = _batch_of(delivery, reader.positions[delivery.partition])
        for follower in list(reader.followers):
            if follower.is_full:
                self.leave(follower)
                follower.left_behind(reader.positions)
            else:
                follower.add(batch)
        reader.advance(delivery.partition, delivery.next_offset)
        if self._reader_at(reader.topic, reader.positions, besides=reader) is not None:
            self._merge(reader)
        await asyncio.sleep(0)  # The cursors deliver before the next batch finds them full.

    def _merge(self, reader: TopicReader) -> None:
        followers, reader.followers = reader.followers, {}
        if followers:
            self._end(reader)
        for follower in followers:
            self.join(follower, reader.positions)


def _batch_of(delivery: wire.Delivery, first_offset: int) -> ReadBatch:
    data = decompressed(delivery.batch)
    batch, base = RecordBatch.FromString(data), delivery.base_offset
    records = batch.records.records
    offsets = [base + delta for delta in batch.offset_deltas or range(len(records))]
    wanted = [one for one in zip(offsets, records, strict=True) if one[0] >= first_offset]
    return ReadBatch(delivery.partition, delivery.append_time_ms, len(data), wanted)

"""Pushes the new records of a topic to consumers that have no subscription.

Each consumer has a `TopicCursor`. The cursors of a node that are at the same offsets share one Read
of the topic, which a `TopicReader` represents.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import zip_longest

from cluster.api import ClusterTime
from cluster.load import LoadMeter
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import RETRY_S, wait_at_most
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.work.pace import time_slice
from node.delivery.push.source import (
    NO_OPTIONS,
    ConsumerOptions,
    Disposition,
    PushReceiver,
    ReadOnlySource,
    ReadReceipt,
    Receipt,
    SourcedMessage,
)
from node.log.read.offsets import Offsets
from node.log.read.request import MESSAGE_BYTES_MAX
from node.log.read.service import ReadService
from node.messaging.queues.following.buffer import CursorBuffer, ReadBatch
from node.messaging.queues.following.replay import Positions as Positions
from node.messaging.queues.following.replay import Replay
from node.messaging.queues.replicated.views import BrokerCall
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.admin_pb2 import OffsetQuery
from quorumq.v1.records_pb2 import CODEC_ZSTD, Record

# A reader whose cursors are all full waits this long for one of them, and then ends.
_FULL_WAIT_S = 1.0
_CONTENDED_FULL_WAIT_S = 0.02
_THROTTLED_S_MAX = 10.0
_TURN_NS = 10_000_000  # for all cursors in one iteration of the event loop
_STEP_NS = 2_500_000  # Cursors take turns after this long.

# A cursor takes no further batch while it has this much to deliver.
BUFFER_BYTES_MAX = 512 << 10
# When memory is scarce, a cursor keeps up to this much, so as not to read a batch for each record.
_KEPT_BYTES_MAX = 64 << 10
# This many of the most recently active cursors keep their whole buffers even then.
_SPARED_CURSORS = 4
_TRUNCATED_PER_TURN = 16


class TopicReader:
    """A read stream shared by cursors. `positions` has the next offset of each partition."""

    def __init__(self, topic: Topic, positions: Positions) -> None:
        self.topic = topic
        self.positions = positions
        self.cursors: dict[TopicCursor, None] = {}
        self.has_room = asyncio.Event()
        self.task: asyncio.Task[None] | None = None

    def advance(self, partition: int, next_offset: int) -> None:
        positions = self.positions
        self.positions = (*positions[:partition], next_offset, *positions[partition + 1 :])


@dataclass(eq=False)
class TopicReaders:
    """Serves all cursors of a node, and checks no rights.

    A cursor that is full leaves its reader, so it delays no other and holds little memory. It gets
    a reader of its own later, which merges with the first as soon as both are at the same place.
    When the node is short of memory, the cursors that have been inactive longest drop most of
    their buffers, and continue in the same way.
    """

    reading: ReadService
    offsets: Offsets
    load: LoadMeter
    catalog: TopicTables
    time: ClusterTime
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._readers: dict[str, dict[TopicReader, None]] = {}  # by topic id
        self._busy: OrderedDict[TopicCursor, None] = OrderedDict()  # These await their turn.
        self.attached: dict[TopicCursor, None] = {}
        # The cursors whose buffers may be truncated, with the least recently active first.
        self.holding: OrderedDict[TopicCursor, None] = OrderedDict()
        self._is_turn_due = False

    def join(self, cursor: TopicCursor, positions: Positions) -> None:
        """Adds a cursor to the reader at these positions, which it starts if there is none."""
        topic = cursor.topic
        if (reader := self._reader_at(topic, positions, besides=None)) is None:
            reader = TopicReader(topic, positions)
            try:
                reader.task = self.tasks.start(self._run(reader), name=f"reader of {topic.name}")
            except TaskGroupClosing:
                return
            self._readers.setdefault(topic.topic_id, {})[reader] = None
        reader.cursors[cursor] = None
        cursor.reader = reader
        reader.has_room.set()

    def leave(self, cursor: TopicCursor) -> None:
        if (reader := cursor.reader) is not None:
            cursor.reader = None
            del reader.cursors[cursor]
            if not reader.cursors:
                self._end(reader)

    def schedule(self, cursor: TopicCursor) -> None:
        """Has `work` called soon. Cursors take turns, so that a wide fan-out stalls nobody."""
        self._busy[cursor] = None
        self._request_turn()

    async def has_record(self, topic: Topic, offset: int) -> bool:
        """Returns whether a Read of the topic from this offset would find a record now."""
        request = pb.ReadRequest(
            topic=topic.name,
            topic_id=topic.topic_id,
            start=pb.StartPosition(offset=offset),
            max_records=1,
            max_message_bytes=MESSAGE_BYTES_MAX,
        )
        async with aclosing(self.reading.read(request, BrokerCall())) as responses:
            async for response in responses:
                if response.HasField("delivery"):
                    return True
        return False

    def _request_turn(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self._is_turn_due = False
        has_time = time_slice(_TURN_NS)
        while self._busy and has_time():
            cursor, _ = self._busy.popitem(last=False)
            cursor.work()
        if self.holding:
            self._release_memory()
        if self._busy:
            self._request_turn()

    def _release_memory(self) -> None:
        budget = self.reading.ahead
        for _ in range(min(len(self.holding) - _SPARED_CURSORS, _TRUNCATED_PER_TURN)):
            if not budget.is_scarce:
                return
            cursor, _ = self.holding.popitem(last=False)
            # Truncated buffers share an eighth of the budget.
            cursor.truncate(min(budget.bytes_max // 8 // len(self.attached), _KEPT_BYTES_MAX))
        if len(self.holding) > _SPARED_CURSORS:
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
        while reader.cursors:
            try:
                # A Read that starts with cursors of several users counts toward no share.
                users = {cursor.restricted_user for cursor in reader.cursors}
                user = users.pop() if len(users) == 1 else ""
                with self.reading.streams.taken(user):
                    await self._read(reader)
                throttled_s = 0.0
            except RequestRefused as refused:
                if refused.reason == "THROTTLED":
                    throttled_s += RETRY_S
                is_temporary = refused.error.retriable or not refused.error.outcome_known
                if not is_temporary or throttled_s > _THROTTLED_S_MAX:
                    for cursor in list(reader.cursors):
                        self.leave(cursor)
                        cursor.fail(refused)
            if reader.cursors:
                await asyncio.sleep(RETRY_S)

    async def _read(self, reader: TopicReader) -> None:
        """Returns when the Read has to be opened again, or nobody follows it."""
        topic = self.catalog.topic_by_id(reader.topic.topic_id) or reader.topic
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
        responses = self.reading.read(
            request, BrokerCall(), evict=lambda _task: None, reports_gaps=True
        )
        async with aclosing(responses):
            async for response in responses:
                match response.WhichOneof("event"):
                    case "delivery":
                        await self._hand_out(reader, response.delivery)
                    case "end_of_partition" if response.end_of_partition.HasField("error"):
                        raise RequestRefused.from_error(response.end_of_partition.error)
                    case "partitions_added" | "go_away":
                        return
                if not reader.cursors:
                    return
                del response  # An idle reader would keep the batch in memory.

    async def _hand_out(self, reader: TopicReader, delivery: wire.Delivery) -> None:
        """Gives a batch to the reader's cursors, and merges the reader if it has met another."""
        if delivery.base_offset > reader.positions[delivery.partition]:
            await self._fail_overtaken(reader, delivery.partition)
        if delivery.base_offset < delivery.next_offset:  # Otherwise it only reports a gap.
            await self._await_room(reader)
            self._distribute(reader, delivery)
        reader.advance(delivery.partition, delivery.next_offset)
        if self._reader_at(reader.topic, reader.positions, besides=reader) is not None:
            self._merge(reader)
        self._release_memory()
        await asyncio.sleep(0)  # The cursors deliver before the next batch finds them full.

    async def _fail_overtaken(self, reader: TopicReader, partition: int) -> None:
        """Ends the cursors that would miss records, if the gap at the reader's position lies before
        the partition's start. Other gaps, such as aborted records, were never meant for them."""
        if all(cursor.skips_deleted for cursor in reader.cursors):
            return
        topic = self.catalog.topic_by_id(reader.topic.topic_id) or reader.topic
        query = OffsetQuery(partition=partition, start=pb.StartPosition(earliest=pb.Earliest()))
        (earliest,) = await self.offsets.resolve(topic, [query], Deadline(HOLD_S))
        if earliest.offset <= reader.positions[partition]:
            return
        text = f"messages of {topic.name} were deleted before this subscriber received them"
        for cursor in list(reader.cursors):
            if not cursor.skips_deleted:
                self.leave(cursor)
                cursor.fail(RequestRefused("OFFSET_OUT_OF_RANGE", text))

    async def _await_room(self, reader: TopicReader) -> None:
        if reader.cursors and all(cursor.is_full for cursor in reader.cursors):
            reader.has_room.clear()
            wait_s = _CONTENDED_FULL_WAIT_S if self.reading.is_contended else _FULL_WAIT_S
            await wait_at_most(wait_s, reader.has_room.wait())

    def _distribute(self, reader: TopicReader, delivery: wire.Delivery) -> None:
        batch = None
        for cursor in list(reader.cursors):
            if cursor.is_full:
                self.leave(cursor)
                cursor.left_behind(reader.positions)
            else:
                batch = batch or ReadBatch.of(delivery, reader.positions[delivery.partition])
                cursor.add(batch)

    def _merge(self, reader: TopicReader) -> None:
        """Moves a reader's cursors to the other reader at the same positions."""
        cursors = reader.cursors
        reader.cursors = {}
        if cursors:
            self._end(reader)
        for cursor in cursors:
            self.join(cursor, reader.positions)


class TopicCursor(ReadOnlySource):
    """Implements `MessageSource` for one receiver.

    Its backlog is the topic itself. It reads a requeued record from there again, and other
    settlements have no effect.
    """

    redelivers = True
    skips_deleted = False  # Otherwise it fails if records are deleted before it has read them.

    def __init__(
        self,
        readers: TopicReaders,
        topic: Topic,
        start: Positions,
        selector: Selector | None,
        find_end: Callable[[], Awaitable[Positions]],
        restricted_user: str,
    ) -> None:
        self.topic = topic
        self.restricted_user = restricted_user
        self.reader: TopicReader | None = None
        self._readers = readers
        self._positions = start  # while it has no reader
        self._selector = selector
        self._find_end = find_end
        self._receiver: PushReceiver | None = None
        self._buffer = CursorBuffer(readers.reading.ahead.counters)
        self._replay: Replay | None = None  # while requeued records are being read again

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        self._receiver = receiver
        self._readers.attached[self] = None
        self._readers.join(self, self._positions)

    def detach(self, receiver: PushReceiver) -> None:
        self._receiver = None
        self._buffer.clear()
        self._readers.attached.pop(self, None)
        self._readers.holding.pop(self, None)
        self._readers.leave(self)

    def wake(self, receiver: PushReceiver) -> None:
        if self._buffer.batches or self.reader is None:
            self._readers.schedule(self)

    async def take(self) -> tuple[SourcedMessage | None, int]:
        raise bad_request("topic", "has no single next message: attach a consumer")

    async def count_ready(self) -> int:
        """Returns an upper bound, since the selector may leave out any record."""
        end = await self._find_end()
        positions = self._read_positions
        unread = sum(max(0, last - at) for last, at in zip_longest(end, positions, fillvalue=0))
        return unread + self._buffer.record_count

    def settle(
        self,
        receipts: Sequence[Receipt],
        disposition: Disposition,
        *,
        reason: str = "",
        headers: bytes = b"",
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        is_requeued = disposition in (Disposition.REQUEUE, Disposition.RETURN)
        if not (is_requeued and self.redelivers) or self._receiver is None:
            return
        positions = list(self._next_positions())
        self._replay = self._replay or Replay()
        self._replay.note_passed(tuple(positions))
        for receipt in receipts:
            assert isinstance(receipt, ReadReceipt)
            count = receipt.delivery_count
            next_count = count + 1 if disposition is Disposition.REQUEUE else count
            self._replay.add(receipt.partition, receipt.offset, next_count)
            positions[receipt.partition] = min(positions[receipt.partition], receipt.offset)
        self._seek(tuple(positions))

    # --- following -------------------------------------------------------------------------------

    @property
    def _read_positions(self) -> Positions:
        return self._positions if self.reader is None else self.reader.positions

    def _next_positions(self) -> Positions:
        """Returns the first offsets that it has not examined."""
        return self._buffer.first_positions(self._read_positions)

    def _seek(self, positions: Positions) -> None:
        """Moves the cursor. It joins a reader only in `work`, so several seeks share one Read."""
        self._readers.leave(self)
        self._positions = positions
        self._buffer.clear()
        self._readers.schedule(self)

    @property
    def is_full(self) -> bool:
        return self._buffer.size_bytes >= BUFFER_BYTES_MAX

    def add(self, batch: ReadBatch) -> None:
        if batch.records:
            self._buffer.append(batch)
            self._readers.holding[self] = None
            self._readers.schedule(self)

    def truncate(self, bytes_max: int) -> None:
        """Drops the records beyond this size, but not the next one if the receiver waits for it."""
        if self._receiver is None or self._buffer.size_bytes <= bytes_max:
            return
        end = self._read_positions
        records_min = 1 if self._receiver.room() > 0 else 0
        self._positions = self._buffer.truncate(bytes_max, end, records_min=records_min)
        if self._positions != end:
            self._readers.leave(self)

    def left_behind(self, positions: Positions) -> None:
        """Notes that it has lost its reader, and must join one again when it has room."""
        self._positions = positions

    def fail(self, why: RequestRefused) -> None:
        if self._receiver is not None:
            self._receiver.cancelled(why)

    def work(self) -> None:
        """Delivers records for one step."""
        passed = 0
        has_time = time_slice(_STEP_NS)
        buffer = self._buffer
        while buffer.batches:
            receiver = self._receiver
            if receiver is None or receiver.room() <= 0:
                break
            if passed and not has_time():
                self._readers.schedule(self)
                break
            batch = buffer.batches[0]
            offset = batch.offsets[buffer.record_index]
            record = batch.records[buffer.record_index]
            self._pass_record(batch)
            passed += 1
            count = 1 if self._replay is None else self._replayed(self._replay, batch, offset)
            if count and self._wants(batch, offset, record):
                receipt = ReadReceipt(batch.partition, offset, count)
                receiver.deliver(SourcedMessage(record, count, receipt))
        if passed:
            self._readers.load.delivered(self, passed, has_backlog=bool(buffer.batches))
        self._readers.holding.pop(self, None)  # Adding it again makes it the most recently active.
        if buffer.batches:
            self._readers.holding[self] = None
        elif self.reader is None and self._receiver is not None and self._receiver.room() > 0:
            self._readers.join(self, self._positions)

    def _replayed(self, replay: Replay, batch: ReadBatch, offset: int) -> int:
        """Returns a record's delivery count, or 0 to skip it. After the last requeued record, the
        cursor returns to the furthest position that it had reached."""
        count = replay.take(batch.partition, offset)
        if replay.is_complete:
            self._replay = None
            positions = self._next_positions()
            replay.note_passed(positions)
            if replay.passed != positions:
                self._seek(replay.passed)
        return count

    def _wants(self, batch: ReadBatch, offset: int, record: Record) -> bool:
        """Returns whether the record is unexpired and matches the receiver's selector."""
        time = self._readers.time
        if record.ttl_ms:
            ends_ms = time.ignored.undated_ms(batch.append_time_ms) + record.ttl_ms
            has_expired = ends_ms <= time.now_ms()
        else:
            has_expired = record.expires_at_ms > 0 and time.has_passed(record.expires_at_ms)
        if has_expired:
            return False
        return self._selector is None or self._selector.selects(selector_lookup(record))

    def _pass_record(self, batch: ReadBatch) -> None:
        self._buffer.record_index += 1
        if self._buffer.record_index == len(batch.records):
            self._buffer.drop_first()
            if self.reader is not None and not self.is_full:
                self.reader.has_room.set()

"""Decides when the publisher's records for one partition are sent, and in which batches.

Sending each record alone would cost a Raft entry each, and waiting for a timer would delay a lone
record. So a record is sent at once if nothing is in flight, and otherwise waits for the answer,
which makes batches grow with the load. While only a few records are unanswered, they are sent
behind the batches in flight instead.

    IDLE ─► DUE ─► SENDING ─► DUE, GATHERING, AWAITING_GROUP or IDLE
      │      ├─► AWAITING_WINDOW ─► DUE
      │      └─► PAUSED ─► DUE or SENDING
      └─► AWAITING_GROUP ─► SENT_WITH_GROUP ─► DUE, AWAITING_GROUP or IDLE

A new record can also end GATHERING or AWAITING_GROUP, and makes the batcher DUE.

unanswered.py holds the records, batch_sender.py sends the batches, and refused_batches.py divides
a refused one. A message for many queues of one shared group takes the lower path of the diagram:
the GroupBatcher sends its copies (group_copies.py) in one request. They wait behind the ordinary
records, and become such if one follows them, or if their shared group has not stored them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from enum import Enum, auto
from operator import attrgetter
from typing import Any, NamedTuple

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.records.batches import batch_of
from node.base.records.ingest import BatchLimits, BatchRefused, Ingested, ingest_lone, ingest_steps
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.work.pace import in_turns
from node.base.work.steps import Steps
from node.log.produce import gathering, refused_batches
from node.log.produce.batch_sender import BatchSender, OutgoingBatch, SenderContext, SenderState
from node.log.produce.budget import Budget
from node.log.produce.fan_out_window import FanOutWindow, WindowTicket
from node.log.produce.group_copies import CopyBacklog, CopyBatch, GroupCopies, Lane
from node.log.produce.publications import PendingRecord, timed_out
from node.log.produce.send_queues import draining
from node.log.produce.service import ProduceService
from node.log.produce.unanswered import BATCH_BYTES_MAX, RECORDS_MAX, UnansweredRecords
from node.store.metadata.partition_router import topic_deleted
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.metadata.topics.tables import TopicTables
from node.store.metadata.topics.topic_settings import settings_of
from node.v1 import wire_pb2 as wire

# Up to this many unanswered records may each have a batch in flight. A partition must remember them
# all to recognize a repeat, so it cannot exceed PRODUCER_WINDOW_BATCHES.
OVERLAPPING_RECORDS_MAX = 4
_data_of = attrgetter("data")


class State(Enum):
    IDLE = auto()
    DUE = auto()  # `_advance` is running or scheduled.
    GATHERING = auto()  # The next batch waits briefly for more records.
    AWAITING_WINDOW = auto()  # All records are copies of wide fan-outs; see FanOutWindow.
    PAUSED = auto()  # A task waits for memory or disk space, or checks a batch.
    SENDING = auto()  # The sender has batches, and will call `_stored` or `_refused`.
    AWAITING_GROUP = auto()  # Only copies wait, and the batcher has joined their lanes.
    SENT_WITH_GROUP = auto()  # A request of the GroupBatcher has the first copies.


class _Gathering(NamedTuple):
    """Ends when `expected` records wait, or when the timer fires."""

    expected: int
    timer: asyncio.Handle


@dataclass(frozen=True, slots=True)
class BatcherContext:
    """Holds what all batchers of a node share."""

    catalog: TopicTables
    produce: ProduceService
    senders: SenderContext
    tasks: TaskGroup
    window: FanOutWindow
    budget: Budget  # of all unanswered records
    partition_bytes_max: int
    join_lane: Callable[[Lane, PartitionBatcher], None]


class PartitionBatcher:
    """Collects records while a batch is in flight, and sends them in order as the next batch.

    A batch that nothing delays is sent and answered by plain calls. Only waiting takes a task.
    That is why this is not a Coalescer, whose task would add latency to every lone record.

    Invariants:

    - The order is: the batches or copies in flight, the waiting records, and the waiting copies.
    - `_gathering` is set only in GATHERING.
    - `_ticket` is set from AWAITING_WINDOW until that batch is answered.
    - `budget` is closed from a refusal for a full disk until a batch gets another answer.

    `release` is called when the batcher is idle after copies, and may discard it.
    """

    def __init__(
        self,
        node: BatcherContext,
        topic_number: int,
        partition: int,
        ids: ProducerIds | None,
        identity: tuple[int, int],
        release: Callable[[], None],
    ) -> None:
        self.topic_number = topic_number
        self._node = node
        self._partition = partition
        self._release = release
        self._loop = asyncio.get_running_loop()

        self._state = State.IDLE
        self._gathering: _Gathering | None = None
        self._ticket: WindowTicket | None = None

        self._copies = CopyBacklog()
        self._records = UnansweredRecords(node.budget, node.partition_bytes_max)
        self._sender = BatchSender(node.senders, partition, self._records, ids, identity)
        self.budget = self._records.budget

    @property
    def is_idle(self) -> bool:
        return self._state is State.IDLE and not self._records.waiting

    @property
    def identity(self) -> tuple[int, int]:
        """The producer id and the next sequence, with which an idle batcher can be continued."""
        return self._sender.producer_id, self._sender.sequence

    def full_budget(self, bytes_max: float) -> Budget | None:
        """Returns a budget that callers have to wait for. `bytes_max` lowers the limits."""
        if not self.budget.fits(1) or self.budget.bytes > bytes_max:
            return self.budget
        copies = self._copies
        if copies.waiting or copies.sent:
            # More than one batch could not be unpacked in one step.
            fills_batch = copies.waiting_bytes >= min(BATCH_BYTES_MAX, self.budget.bytes_max)
            if fills_batch or self._node.budget.bytes > bytes_max:
                return self._node.budget
        return None

    def add(self, record: PendingRecord) -> None:
        """The caller must `flush` after its last record."""
        if self._copies.waiting:
            for copy in self._copies.unpack_waiting():
                self._records.add(copy)
        self._records.add(record)
        if self._ticket is not None and self._records.direct_count:
            self._ticket.skip_queue()  # An ordinary record must not wait for others' copies.

    def stop(self, why: RequestRefused) -> None:
        """Refuses the records and the copies that are not sent yet."""
        while self._copies.waiting:
            self._copies.waiting[0].fail(why)
        self._records.fail_waiting(why)

    def end_withdrawn(self) -> None:
        self._sender.end_withdrawn()

    def flush(self) -> None:
        """Sends the waiting records now, unless they have to wait for an earlier batch."""
        records = self._records
        if self._state is State.IDLE or self._state is State.AWAITING_GROUP:
            self._advance()
        elif self._gathering is not None and len(records.waiting) >= self._gathering.expected:
            self._gathering.timer.cancel()
            self._advance()
        elif (
            self._sender.state is SenderState.SENT
            and records.direct_count <= OVERLAPPING_RECORDS_MAX
        ):
            self._send_behind()

    # --- copies that the GroupBatcher sends ------------------------------------------------------

    @property
    def copy_bytes(self) -> int:
        return self._copies.waiting_bytes

    def add_copies(self, copies: GroupCopies, topic: Topic) -> None:
        self._copies.add(copies, topic)
        if self._state is State.IDLE or self._state is State.AWAITING_GROUP:
            self._state = State.AWAITING_GROUP
            self._node.join_lane(copies.lane, self)

    def next_copies(self) -> tuple[CopyBatch, int]:
        """Returns the copies that may be sent now, if there are any, and their size."""
        if self._state is State.AWAITING_GROUP:
            if self._copies.waiting:
                return self._copies.next_batch(RECORDS_MAX, BATCH_BYTES_MAX)
            self._follow_copies()  # They have timed out.
        return (), 0

    def send_copies(self, batch: CopyBatch, size: int) -> None:
        """Takes the result of `next_copies`. One of the next three methods must follow."""
        self._state = State.SENT_WITH_GROUP
        self._copies.send(batch, size)

    def copies_stored(self) -> None:
        for copies in self._copies.take_sent():
            copies.remove_topic(self._copies)
        self._follow_copies()

    def copies_unanswered(self) -> None:
        for copies in self._copies.take_sent():
            copies.refuse(self._copies, timed_out(may_be_stored=True))
        self._follow_copies()

    def copies_returned(self) -> None:
        """Sends the copies again in a batch of their own, which gets its reason or its retries."""
        sent = self._copies.take_sent()
        self._records.add_first(record for copies in sent for record in copies.unpack(self._copies))
        self._follow_copies()

    def _follow_copies(self) -> None:
        self._continue()
        if self._state is State.IDLE:
            self._release()

    # --- starting a batch ------------------------------------------------------------------------

    def _advance(self) -> None:
        """Starts the next batch, or begins to wait for the fan-out window or for memory."""
        self._state = State.DUE
        self._gathering = None
        while self._records.waiting:
            topic = self._node.catalog.topic(self.topic_number)
            if topic is None or topic.is_hidden:
                self._records.fail_waiting(topic_deleted())
                continue
            if self._ticket is None and not self._records.direct_count:
                self._enter_window(topic)
                return
            if not self._node.senders.budget.fits(1):
                self._pause(self._node.senders.budget.given())
                return
            limits = settings_of(topic).limits
            if records := self._records.take(limits):
                data = batch_of(list(map(_data_of, records)))
                ingested = ingest_lone(data, limits)
                batch = OutgoingBatch(topic, records, data, ingested, self._stored, self._refused)
                if ingested is not None or self._check(batch, limits):
                    self._state = State.SENDING
                    self._sender.send(batch)
                return
        self._continue()

    def _send_behind(self) -> None:
        """Sends the waiting records without waiting for the batches in flight, if that is safe."""
        topic = self._sender.in_flight[0].topic
        if not self._can_overlap(topic):
            return
        if records := self._records.take(settings_of(topic).limits):
            data = batch_of(list(map(_data_of, records)))
            batch = OutgoingBatch(topic, records, data, None, self._stored, self._refused)
            batch.is_behind = True
            self._sender.send(batch)

    def _can_overlap(self, topic: Topic) -> bool:
        waiting = self._records.waiting
        if not waiting or self._records.direct_count < self.budget.requests:
            return False
        if any(record.has_dedup_id or record.is_alone for record in waiting):
            return False
        return (
            self._ticket is None
            and not self.budget.is_closed
            and self.budget.bytes <= gathering.SMALL_BATCH_BYTES_MAX
            and self._node.senders.budget.requests < gathering.CONGESTED_BATCHES_MIN
            and self._sender.can_send_behind(self.budget.bytes)
            and self._node.catalog.topic(self.topic_number) is topic
        )

    def _check(self, batch: OutgoingBatch, limits: BatchLimits) -> bool:
        """Returns False if the batch is costly or invalid. A task then takes over."""
        # Checking the merged batch costs little more than checking one record.
        steps = ingest_steps(batch.data, limits, has_producer=False)
        try:
            next(steps)
        except StopIteration as end:
            batch.ingested = end.value
            return True
        except BatchRefused as refused:
            self._pause(self._fail_invalid(batch, refused_of(refused)))
        else:
            self._pause(self._check_slowly(batch, steps))
        return False

    async def _check_slowly(
        self, batch: OutgoingBatch, steps: Steps[Ingested]
    ) -> OutgoingBatch | None:
        """Finishes the check of a costly batch, and returns the batch if it is valid."""
        try:
            batch.ingested = await in_turns(steps)
        except BatchRefused as refused:
            await self._fail_invalid(batch, refused_of(refused))
            return None
        return batch

    # --- after an answer -------------------------------------------------------------------------

    def _stored(self, batch: OutgoingBatch, response: wire.ProduceResponse) -> None:
        expected = len(batch.records) + len(self._records.waiting)
        gathering_s = 0.0
        if expected > 1 and self._sender.producer_ids is None:
            gathering_s = gathering.wait_for_calls_s(expected)
        elif expected > 1 and not self._copies.waiting:  # Copies would delay their whole fan-out.
            node_batches = self._node.senders.budget.requests + 1  # with this one
            gathering_s = gathering.wait_if_congested_s(
                expected, batch, self._records, node_batches
            )
        self._records.confirm(batch.records, response)
        if self._sender.state is SenderState.IDLE:
            self._continue(gathering_s, expected)

    def _refused(self, batch: OutgoingBatch, why: RequestRefused) -> None:
        self._leave_window()
        if refused_batches.lacks_space(why):
            has_kept = refused_batches.keep_patient(self._records, batch.records, why)
            self.budget.set_closed(has_kept)  # Callers then wait for room.
            if has_kept:
                self._pause(asyncio.sleep(refused_batches.DISK_RETRY_S))
                return
        else:
            self.budget.set_closed(False)
            if refused_batches.may_have_one_cause(why):
                self._pause(self._fail_invalid(batch, why))
                return
            refused_batches.fail_refused(self._records, batch.records, why)
        self._advance()

    async def _fail_invalid(self, batch: OutgoingBatch, why: RequestRefused) -> None:
        self._leave_window()
        limits = settings_of(batch.topic).limits
        await refused_batches.fail_invalid(self._records, batch.records, why, limits)

    def _continue(self, gathering_s: float = 0, expected: int = 0) -> None:
        """Turns to whatever comes next in the order, when nothing is in flight. It may first wait
        `gathering_s` for `expected` records."""
        if self._ticket is not None or self.budget.is_closed:
            self._leave_window()
            self.budget.set_closed(False)
        if gathering_s and len(self._records.waiting) < expected:
            self._state = State.GATHERING
            timer = self._loop.call_later(gathering_s, self._advance)
            self._gathering = _Gathering(expected, timer)
        elif self._records.waiting:
            self._state = State.DUE
            self._loop.call_soon(self._advance)
        elif self._copies.waiting:
            self._state = State.AWAITING_GROUP
            for lane in {copies.lane: None for copies in self._copies.waiting}:
                self._node.join_lane(lane, self)
        else:
            self._state = State.IDLE

    # --- waiting ---------------------------------------------------------------------------------

    def _enter_window(self, topic: Topic) -> None:
        fan_out = self._records.waiting[0].publication.fan_out
        group_id = topic.group_ids[self._partition]
        self._state = State.AWAITING_WINDOW
        self._ticket = self._node.window.enter(fan_out, group_id, self._records.next_bytes)
        self._ticket.admitted.add_done_callback(lambda _: self._advance())

    def _leave_window(self) -> None:
        if self._ticket is not None:
            self._node.window.leave(self._ticket)
            self._ticket = None

    def _pause(self, work: Coroutine[Any, Any, OutgoingBatch | None]) -> None:
        """Runs `work` in a task, and then continues unless the node is stopping. The work may
        return a batch that it has checked."""

        def ended(task: asyncio.Task[OutgoingBatch | None]) -> None:
            if task.cancelled() or task.exception() is not None:
                return
            if (checked := task.result()) is None:
                self._advance()
            elif self._is_current(checked):
                self._state = State.SENDING
                self._sender.send(checked)
            else:
                self._records.put_back(*checked.records)
                self._advance()

        self._state = State.PAUSED
        try:
            self._node.tasks.start(work, name="publish").add_done_callback(ended)
        except TaskGroupClosing:
            self._records.fail_waiting(draining())

    def _is_current(self, checked: OutgoingBatch) -> bool:
        """Returns whether `_advance` would send the same batch now."""
        if any(record.publication.is_over for record in checked.records):
            return False
        return checked.topic == self._node.catalog.topic(self.topic_number)

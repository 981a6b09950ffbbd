"""Sends the publisher's batches to one partition, so that a failover stores none of them twice.

The send queue repeats a batch whose leader has failed. The partition recognizes the repeat by the
batch's producer id and sequence number, which the sender assigns. These numbers also let several
batches be in flight in order, because the partition refuses a batch that follows a missing one:

    batch      sequence   response                  the sender
    A (2)      10         stored                    reports A as stored
    B (1)      12         refused: a queue is full  waits for C, and then reports B as refused
    C (1)      13         refused: out of order     puts the record of C back, behind that of B

Records with dedup ids need no producer id. Without `ProducerIds`, no batch has one, and a failover
may leave an outcome unknown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import takewhile
from operator import attrgetter

from cluster.api import ControllerUnavailable
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.records.ingest import Ingested
from node.base.rpc.errors import RequestRefused
from node.log.produce.batch import ProducedBatch
from node.log.produce.batch import State as BatchState
from node.log.produce.budget import Budget
from node.log.produce.identity_retry import final_refusal, is_identity_lost
from node.log.produce.publications import PendingRecord
from node.log.produce.send_queues import SendQueues, draining
from node.log.produce.unanswered import UnansweredRecords
from node.partition.commands import ProducerSequence
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.producer_ids import ProducerIds
from node.v1 import wire_pb2 as wire

# A batch's own refusal says more than a caller's timeout, so it must come first.
ANSWER_MARGIN_S = 0.01


class SenderState(Enum):
    IDLE = auto()
    PREPARING = auto()  # A task waits for a producer id, or for room in the send queue.
    OFFERING = auto()  # The send queue has not returned from taking a batch.
    SENT = auto()  # The send queue has the batches. Only now can another one follow.
    ANSWERING = auto()  # Callers get their outcomes, and may publish again meanwhile.


@dataclass(slots=True, eq=False)
class OutgoingBatch:
    """Holds the records of a batch, across its attempts."""

    topic: Topic
    records: list[PendingRecord]
    data: bytes
    ingested: Ingested | None  # Only the first attempt may use it.
    on_stored: Callable[[OutgoingBatch, wire.ProduceResponse], None]
    on_refused: Callable[[OutgoingBatch, RequestRefused], None]
    is_behind: bool = False  # It was sent before the previous batch had its answer.
    answer_by: float = 0.0
    sent_at: float = 0.0
    node_batches: int = 0  # all that were in flight when this one started
    producer_ids_used: int = 0
    attempt: ProducedBatch | None = None  # while one is under way
    response: wire.ProduceResponse | None = None  # of the latest attempt, once that has ended

    @property
    def is_withdrawn(self) -> bool:
        return all(record.publication.is_withdrawn for record in self.records)

    def answered(self, response: wire.ProduceResponse) -> None:
        attempt = self.attempt
        assert attempt is not None
        self.attempt = None
        if self.is_behind and attempt.in_doubt and response.HasField("error"):
            # The previous batch may yet close the gap, and an earlier attempt may then be stored.
            response.error.CopyFrom(RequestRefused("OUTCOME_UNKNOWN", response.error.message).error)
        self.response = response


@dataclass(frozen=True, slots=True)
class SenderContext:
    """Holds what all senders of a node share."""

    queues: SendQueues
    tasks: TaskGroup
    # The copies of a routed message share their bytes only until they are put into batches.
    budget: Budget


class BatchSender:
    """Reports each batch to its `on_stored` or `on_refused`, in the order of sending. Those behind
    a refused one are not reported: their records are put back, or get their outcomes here.

    Invariants:

    - The batches `in_flight` have consecutive sequence numbers, which begin at `sequence`.
    - A batch is charged to the node's budget from `send` until it is reported or taken back.
    """

    def __init__(
        self,
        node: SenderContext,
        partition: int,
        unanswered: UnansweredRecords,
        ids: ProducerIds | None,
        identity: tuple[int, int],
    ) -> None:
        self.state = SenderState.IDLE
        self.in_flight: list[OutgoingBatch] = []
        self.producer_ids = ids
        self.producer_id, self.sequence = identity  # With id 0, the next batch needs a new one.
        self._node = node
        self._partition = partition
        self._unanswered = unanswered
        self._loop = asyncio.get_running_loop()

    def send(self, batch: OutgoingBatch) -> None:
        """Sends a valid batch. The sender must be IDLE, unless `can_send_behind` allows it."""
        for record in batch.records:
            publication = record.publication
            publication.in_flight.add(record.request_index)
            if publication.answer_by > batch.answer_by:
                batch.answer_by = publication.answer_by
        batch.answer_by -= ANSWER_MARGIN_S
        self._node.budget.take(len(batch.data))
        batch.node_batches = self._node.budget.requests
        self._attempt(batch)

    def can_send_behind(self, size: int) -> bool:
        """Returns whether sequence numbers would keep a further batch in order, and it fits."""
        for batch in self.in_flight:
            attempt = batch.attempt
            is_under_way = attempt is not None and attempt.state is BatchState.SENT
            if not batch.producer_ids_used or not is_under_way:
                return False
        group_id = self.in_flight[0].topic.group_ids[self._partition]
        return (
            self.sequence > 0  # The partition has accepted this producer id.
            and self._node.budget.fits(size)
            and self._node.queues.has_room(group_id, size)
        )

    def end_withdrawn(self) -> None:
        """Stops repeating the last batches if all their records have been withdrawn."""
        for batch in takewhile(attrgetter("is_withdrawn"), reversed(self.in_flight)):
            if batch.attempt is not None:
                self._node.queues.expire(batch.attempt)

    # --- attempts --------------------------------------------------------------------------------

    def _attempt(self, batch: OutgoingBatch) -> None:
        topic = batch.topic
        first = batch.records[0]
        producer = None
        if self.producer_ids is not None and not first.has_dedup_id:
            if not self.producer_id:
                get_id = partial(self._get_producer_id, self.producer_ids, batch.answer_by)
                self._attempt_after(get_id, batch)
                return
            sequence = self.sequence
            for earlier in self.in_flight:
                sequence += len(earlier.records)
            producer = ProducerSequence(self.producer_id, 1, sequence)
        attempt = ProducedBatch(
            topic=topic,
            partition=self._partition,
            partition_epoch=first.publication.partition_epoch,
            group_id=topic.group_ids[self._partition],
            batch=batch.data,
            size=len(batch.data),
            producer=producer,
            ingested=batch.ingested,
            answer=batch.answered,
            finished=partial(self._attempt_ended, batch),
            begun_at=self._loop.time(),
            answer_by=batch.answer_by,
        )
        queues = self._node.queues
        if not queues.has_room(attempt.group_id, attempt.size):
            # The publisher has accepted these records, and some of its callers cannot retry.
            room = partial(
                queues.wait_for_room, [attempt], attempt.size, attempt.answer_by, is_accepted=True
            )
            self._attempt_after(room, batch)
            return
        batch.ingested = None
        if producer is not None:
            batch.producer_ids_used += 1
        batch.attempt = attempt
        batch.response = None
        self.in_flight.append(batch)
        self.state = SenderState.OFFERING
        queues.add([attempt], attempt.size, answer_by=attempt.answer_by)
        self.state = SenderState.SENT
        batch.sent_at = self._loop.time()

    def _attempt_after(self, work: Callable[[], Awaitable[None]], batch: OutgoingBatch) -> None:
        def ended(task: asyncio.Task[RequestRefused | None]) -> None:
            if task.cancelled():
                self._refuse(batch, draining())
            elif (refused := task.result()) is not None:
                self._refuse(batch, refused)
            elif batch.is_withdrawn:
                self._refuse(batch, RequestRefused("NO_LEADER", "the records were withdrawn"))
            else:
                self._attempt(batch)

        self.state = SenderState.PREPARING
        try:
            self._node.tasks.start(_refusal_of(work), name="publish").add_done_callback(ended)
        except TaskGroupClosing:
            self._loop.call_soon(self._refuse, batch, draining())

    async def _get_producer_id(self, ids: ProducerIds, answer_by: float) -> None:
        try:
            timeout_ms = max(1, int((answer_by - self._loop.time()) * 1000))
            self.producer_id = await ids.next(timeout_ms=timeout_ms)
        except ControllerUnavailable as error:
            raise RequestRefused("NO_LEADER", str(error)) from error
        self.sequence = 0

    # --- responses -------------------------------------------------------------------------------

    def _attempt_ended(self, batch: OutgoingBatch) -> None:
        self._node.queues.release(len(batch.data))
        response = batch.response
        assert response is not None, "the publisher never drops a batch"
        is_plain = not response.results and not response.HasField("error")
        if is_plain and self.state is SenderState.SENT and batch is self.in_flight[0]:
            self._report_stored(response)
        else:
            # The send queue may be in the middle of its work, and must not be entered again.
            self._loop.call_soon(self._answer_first)

    def _answer_first(self) -> None:
        """Handles the response to the first batch, if it has one. After a refusal, that waits for
        the responses to all batches, because their records may have to be sent again in order."""
        if not self.in_flight or (response := self.in_flight[0].response) is None:
            return
        if not response.HasField("error"):
            self._report_stored(response)
        elif all(batch.response is not None for batch in self.in_flight):
            self.state = SenderState.ANSWERING
            while len(self.in_flight) > 1:
                self._take_back(self.in_flight.pop())
            self._retry_or_refuse(self.in_flight.pop(), RequestRefused.from_error(response.error))

    def _report_stored(self, response: wire.ProduceResponse) -> None:
        batch = self.in_flight.pop(0)
        if batch.producer_ids_used:
            self.sequence += len(batch.records)
        self._node.budget.give(len(batch.data))
        if not self.in_flight:
            self.state = SenderState.IDLE
            batch.on_stored(batch, response)
            return
        self.state = SenderState.ANSWERING
        batch.on_stored(batch, response)
        self.state = SenderState.SENT
        if self.in_flight[0].response is not None:
            self._loop.call_soon(self._answer_first)

    def _take_back(self, batch: OutgoingBatch) -> None:
        """Ends a batch that was sent behind one that has failed."""
        response = batch.response
        assert response is not None
        self._node.budget.give(len(batch.data))
        if response.HasField("error"):
            failure = self._final_refusal(batch, RequestRefused.from_error(response.error))
            if failure is None or failure.error.outcome_known:
                self._unanswered.put_back(*batch.records)
                return
            self._unanswered.fail(batch.records, failure)
        else:  # The earlier batch was stored too, but its answer was lost.
            self._unanswered.confirm(batch.records, response)
        self.producer_id = 0

    def _retry_or_refuse(self, batch: OutgoingBatch, refused: RequestRefused) -> None:
        """Sends the batch again with a new producer id if the partition has forgotten this one."""
        if not batch.producer_ids_used:
            self._refuse(batch, refused)
            return
        if is_identity_lost(refused) or not refused.error.outcome_known:
            # With the same sequence, the next batch could be taken for a repeat of this one.
            self.producer_id = 0
        failure = self._final_refusal(batch, refused)
        if failure is None:
            self._attempt(batch)
        else:
            self._refuse(batch, failure)

    def _final_refusal(
        self, batch: OutgoingBatch, refused: RequestRefused
    ) -> RequestRefused | None:
        assert self.producer_ids is not None
        return final_refusal(
            refused,
            self.producer_ids,
            identities_used=batch.producer_ids_used,
            sent_at=batch.sent_at,
        )

    def _refuse(self, batch: OutgoingBatch, why: RequestRefused) -> None:
        self.state = SenderState.IDLE
        self._node.budget.give(len(batch.data))
        batch.on_refused(batch, why)


async def _refusal_of(work: Callable[[], Awaitable[None]]) -> RequestRefused | None:
    try:
        await work()
    except RequestRefused as refused:
        return RequestRefused.from_error(refused.error)
    return None

"""Sends the publisher's records to one partition, one batch at a time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial

from cluster.api import ControllerUnavailable
from cluster.tasks import TaskGroup
from node.metadata.partition_router import topic_deleted
from node.metadata.topics.model import Topic
from node.metadata.topics.producer_ids import ProducerIds
from node.metadata.topics.tables import TopicTables
from node.metadata.topics.topic_settings import settings_of
from node.produce.batch import Budget
from node.produce.fan_out_window import FanOutWindow, WindowPlace
from node.produce.overflow import Overflow, overflow_of
from node.produce.publications import RECORD_OVERHEAD_BYTES, Outcome, PendingRecord, PublishedRecord
from node.produce.service import ProduceService
from node.records.batches import batch_of
from node.records.ingest import BatchLimits, BatchRefused, ingest
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused, refused_of
from node.rpc.produce_request import ReceivedProduce
from node.v1 import wire_pb2 as wire

RECORDS_MAX = 1_000
BATCH_BYTES_MAX = 1 << 20  # unless one record is larger

# The partition has stored no copy of the batch, and no longer follows this producer's sequence.
_IDENTITY_LOST = frozenset({"PRODUCER_EXPIRED", "PRODUCER_FENCED", "SEQUENCE_GAP"})
_IDENTITIES_PER_BATCH_MAX = 3
# One record may be the cause of these.
_BAD_CONTENT = frozenset(
    {"RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_BATCH", "FEATURE_NOT_ENABLED"}
)
# A batch's own refusal says more than a caller's timeout, so it must come first.
_ANSWER_MARGIN_S = 0.01
_DISK_RETRY_S = 0.5
_CHECKED_AT_ONCE_MAX = 50  # records of a refused batch, in one turn of the event loop


class PartitionBatcher:
    """Collects records while a batch is in flight, and sends them in order as the next batch.

    A batch can be repeated after a failover, because it has the batcher's producer identity, or
    because each of its records has a dedup id. The two kinds are not mixed: records with ids are
    checked one by one, and refusing one would break the sequence of those behind it.
    """

    def __init__(
        self,
        topic_number: int,
        partition: int,
        *,
        catalog: TopicTables,
        produce: ProduceService,
        producer_ids: ProducerIds,
        tasks: TaskGroup,
        node_budget: Budget,
        sending_budget: Budget,
        window: FanOutWindow,
        bytes_max: int,
    ) -> None:
        self.budget = Budget(bytes_max=bytes_max)
        self._topic_number = topic_number
        self._partition = partition
        self._catalog = catalog
        self._produce = produce
        self._producer_ids = producer_ids
        self._tasks = tasks
        self._node_budget = node_budget
        # The copies of a routed message share their bytes only until they are put into batches.
        self._sending_budget = sending_budget
        self._window = window
        self._place: WindowPlace | None = None
        self._direct_records = 0  # are unanswered and not copies of a wide fan-out
        self._waiting: deque[PendingRecord] = deque()
        self._is_running = False
        self._producer_id = 0  # 0 means that the next batch needs a new one
        self._sequence = 0
        self._records_max = RECORDS_MAX  # of the next batch
        self._is_waiting_for_disk = False

    def add(self, record: PendingRecord) -> None:
        if not self._is_running:
            self._tasks.start(self._run(), name="publish")
            self._is_running = True
        size = len(record.data) + RECORD_OVERHEAD_BYTES
        self.budget.take(size)
        self._node_budget.take(size)
        self._waiting.append(record)
        if record.publication.fan_out is None:
            self._direct_records += 1
            if self._place is not None and not self._place.admitted.done():
                self._place.admitted.set_result(None)  # It must not wait for others' copies.

    def refuse_waiting(self, why: RequestRefused) -> None:
        while self._waiting:
            self._finish(self._waiting.popleft(), why)

    async def _run(self) -> None:
        try:
            while self._waiting:
                topic = self._catalog.topic(self._topic_number)
                if topic is None:
                    self.refuse_waiting(topic_deleted())
                elif self._place is None and not self._direct_records:
                    fan_out = self._waiting[0].publication.fan_out
                    group_id = topic.group_ids[self._partition]
                    self._place = self._window.enter(fan_out, group_id, self._next_bytes)
                    await self._place.admitted
                elif not self._sending_budget.fits(1):
                    await self._sending_budget.given()
                elif records := self._take(settings_of(topic).limits):
                    size = sum(len(record.data) for record in records)
                    self._sending_budget.take(size)
                    try:
                        await self._store(topic, records)
                    finally:
                        self._sending_budget.give(size)
                        self._leave_window()
                    if self._is_waiting_for_disk:
                        await asyncio.sleep(_DISK_RETRY_S)
        finally:
            self._leave_window()
            self._set_waiting_for_disk(False)
            self._is_running = False

    def _next_bytes(self) -> int:
        first_bytes = len(self._waiting[0].data) if self._waiting else 0
        return min(self.budget.bytes, max(BATCH_BYTES_MAX, first_bytes))

    def _leave_window(self) -> None:
        if self._place is not None:
            self._window.leave(self._place)
            self._place = None

    def _set_waiting_for_disk(self, is_waiting: bool) -> None:
        """Occupies the whole budget meanwhile, so that callers wait for room."""
        if is_waiting != self._is_waiting_for_disk:
            self._is_waiting_for_disk = is_waiting
            (self.budget.take if is_waiting else self.budget.give)(self.budget.bytes_max)

    def _take(self, limits: BatchLimits) -> list[PendingRecord]:
        """Removes the records of the next batch, and drops those that nobody waits for."""
        records: list[PendingRecord] = []
        room = min(BATCH_BYTES_MAX, limits.batch_bytes_max)
        records_max, self._records_max = self._records_max, RECORDS_MAX
        while self._waiting and len(records) < records_max:
            record = self._waiting[0]
            if record.publication.is_over:
                self._finish(self._waiting.popleft(), None)
                continue
            room -= len(record.data)
            if records and (room < 0 or not _can_merge(records[0], record)):
                break
            records.append(self._waiting.popleft())
        return records

    async def _store(self, topic: Topic, records: list[PendingRecord]) -> None:
        """Gives each record an outcome, or returns it to the front of the batcher."""
        limits = settings_of(topic).limits
        batch = batch_of([record.data for record in records])
        # Checking the merged batch costs little more than checking one record.
        if (refused := _refusal(batch, limits)) is not None:
            await self._isolate(records, refused, limits)
            return
        try:
            response = await self._send(topic, records, batch)
        except RequestRefused as failure:
            if failure.reason == "DISK_FULL" and failure.error.outcome_known:
                self._keep_for_disk(records, failure)
                return
            self._set_waiting_for_disk(False)
            # The leader may know of newer settings. Either all records have dedup ids, or none.
            if failure.reason in _BAD_CONTENT and failure.error.feature != "dedup_id":
                await self._isolate(records, failure, limits)
            elif (overflow := overflow_of(failure.error)) and not records[0].has_dedup_id:
                self._split(records, overflow, failure)
            else:
                self._fail(records, RequestRefused.from_error(failure.error))
        except asyncio.CancelledError:
            self._fail(records, RequestRefused("OUTCOME_UNKNOWN", "the node is shutting down"))
            raise
        else:
            self._set_waiting_for_disk(False)
            for record, outcome in zip(records, _outcomes(response, records), strict=True):
                self._finish(record, outcome)

    async def _send(
        self, topic: Topic, records: Sequence[PendingRecord], batch: bytes
    ) -> wire.ProduceResponse:
        """Raises RequestRefused."""
        answer_by = max(record.publication.answer_by for record in records)
        deadline = Deadline(answer_by - _ANSWER_MARGIN_S - asyncio.get_running_loop().time())
        request = wire.ProduceRequest(
            topic=topic.name,
            topic_id=topic.topic_id,
            partition=self._partition,
            partition_epoch=records[0].publication.partition_epoch,
        )
        # The publisher has accepted these records, and some of its callers cannot retry.
        received = ReceivedProduce(request, batch)
        produce = partial(self._produce.produce_by, received, deadline, waits_for_room=True)
        for record in records:
            record.publication.in_flight.add(record.place)
        if records[0].has_dedup_id:
            return await produce()
        for _ in range(_IDENTITIES_PER_BATCH_MAX):
            await self._identify(request.producer, deadline)
            try:
                response = await produce()
            except RequestRefused as refused:
                is_lost = refused.reason in _IDENTITY_LOST
                if is_lost or not refused.error.outcome_known:
                    # With the same sequence, the next batch could be taken for a repeat of this.
                    self._producer_id = 0
                if not is_lost:
                    raise
                if refused.error.already_stored:
                    raise RequestRefused("OUTCOME_UNKNOWN", refused.error.message) from refused
            else:
                self._sequence += len(records)
                return response
        raise RequestRefused("NO_LEADER", "the partition accepts no new producer")

    async def _identify(self, identity: wire.ProducerIdentity, deadline: Deadline) -> None:
        if not self._producer_id:
            try:
                timeout_ms = max(1, int(deadline.left_s() * 1000))
                self._producer_id = await self._producer_ids.next(timeout_ms=timeout_ms)
            except ControllerUnavailable as error:
                raise RequestRefused("NO_LEADER", str(error)) from error
            self._sequence = 0
        identity.producer_id, identity.epoch = self._producer_id, 1
        identity.base_sequence = self._sequence

    async def _isolate(
        self, records: list[PendingRecord], refused: RequestRefused, limits: BatchLimits
    ) -> None:
        """Fails the invalid records of a refused batch. If there are none, each is sent alone."""
        if len(records) == 1:
            self._finish(records[0], RequestRefused.from_error(refused.error))
            await asyncio.sleep(0)
            return
        refusals = []
        for number, record in enumerate(records):
            if not number % _CHECKED_AT_ONCE_MAX:
                await asyncio.sleep(0)
            refusals.append(_refusal(batch_of([record.data]), limits))
        has_culprit = any(refusals)
        for record, refusal in zip(reversed(records), reversed(refusals), strict=True):
            if refusal is not None:
                self._finish(record, refusal)
            else:
                record.is_alone = not has_culprit
                self._put_back(record)

    def _split(self, records: list[PendingRecord], overflow: Overflow, why: RequestRefused) -> None:
        """Fails only the records that a full queue has refused, and sends the others again."""
        self._fail(records[: overflow.refused], RequestRefused.from_error(why.error))
        self._records_max = overflow.fitting or RECORDS_MAX
        for record in reversed(records[overflow.refused :]):
            self._put_back(record)

    def _keep_for_disk(self, records: list[PendingRecord], why: RequestRefused) -> None:
        """Fails the records that cannot wait, and sends the others again after a pause."""
        # The margin lets a record fail with this reason instead of its caller's timeout.
        retry_at = asyncio.get_running_loop().time() + 2 * _DISK_RETRY_S
        refused, waiting = RequestRefused.from_error(why.error), len(self._waiting)
        for record in reversed(records):
            if record.publication.waits_for_disk and record.publication.answer_by > retry_at:
                self._put_back(record)
            else:
                self._finish(record, refused)
        self._set_waiting_for_disk(len(self._waiting) > waiting)

    def _put_back(self, record: PendingRecord) -> None:
        """Returns a record that was not stored to the front of the batcher."""
        record.publication.in_flight.discard(record.place)
        self._waiting.appendleft(record)

    def _fail(self, records: Sequence[PendingRecord], why: RequestRefused) -> None:
        for record in records:
            self._finish(record, why)

    def _finish(self, record: PendingRecord, outcome: Outcome | None) -> None:
        size = len(record.data) + RECORD_OVERHEAD_BYTES
        self.budget.give(size)
        self._node_budget.give(size)
        self._direct_records -= record.publication.fan_out is None
        if outcome is not None:
            record.publication.set_outcome(record.place, outcome)


def _can_merge(first: PendingRecord, other: PendingRecord) -> bool:
    if first.publication.partition_epoch != other.publication.partition_epoch:
        return False
    return first.has_dedup_id == other.has_dedup_id and not (first.is_alone or other.is_alone)


def _refusal(batch: bytes, limits: BatchLimits) -> RequestRefused | None:
    try:
        ingest(batch, limits, has_producer=False)
    except BatchRefused as refused:
        return refused_of(refused)
    return None


def _outcomes(response: wire.ProduceResponse, records: Sequence[PendingRecord]) -> list[Outcome]:
    if response.results:
        return [
            RequestRefused.from_error(result.error)
            if result.HasField("error")
            else PublishedRecord(
                result.partition, result.offset, result.append_time_ms, result.duplicate
            )
            for result in response.results
        ]
    # Here `response.duplicate` only means that the batcher's own batch was repeated.
    partition, first, at_ms = response.partition, response.base_offset, response.append_time_ms
    return [
        PublishedRecord(partition, first + n, at_ms, duplicate=False) for n in range(len(records))
    ]

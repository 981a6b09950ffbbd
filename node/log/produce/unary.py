"""Serves unary Produce calls, and lets those with a single record share batches.

`service.shares` is unrelated to that: it is each restricted user's part of the node's memory.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from cluster.api import RandomSource
from node.base.counters import NodeCounters
from node.base.records.groups import GROUP_HEADER_BYTES, named_group
from node.base.records.ingest import PRIORITY_MAX
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.log.produce.overflow import overflow_of
from node.log.produce.publications import RECORD_OVERHEAD_BYTES, PublishedRecord
from node.log.produce.publisher import BatchingPublisher
from node.log.produce.requests import check_request
from node.log.produce.service import ProduceService
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.key_hashes import partitioner_of
from node.store.metadata.topics.model import Topic
from node.v1 import wire_pb2 as wire
from quorumq.v1.errors_pb2 import Error
from quorumq.v1.records_pb2 import Record

# A larger record gains little from sharing, and would delay the others.
SHARED_BYTES_MAX = 16 << 10
# A caller with less time cannot afford to wait for the batch in flight.
_PATIENCE_S_MIN = 0.1
_BURST_CALLS_MAX = 200
_BURST_S_MAX = 0.2
_BURSTS_MAX = 1_000
# A plain batch of one record begins with its count and the tag of its record list.
_ONE_RECORD = b"\x10\x01\x22"


@dataclass(slots=True)
class _KeylessBurst:
    """Sends overlapping calls without a key to one random partition, where they can share a batch.

    A burst is short, so that load still spreads and a slow partition catches few calls.
    """

    partition: int
    ends_at: float
    calls: int = 0


class UnaryProduce:
    """Passes a call to the publisher if it has one small record and no condition on its batch.

    Any other call is a batch of its own. So is one that has to wait for a leader, because it can
    then be withdrawn at its deadline with a known outcome.
    """

    def __init__(
        self,
        *,
        router: PartitionRouter,
        service: ProduceService,
        publisher: BatchingPublisher,
        random: RandomSource,
        counters: NodeCounters,
    ) -> None:
        self._router = router
        self._service = service
        self._publisher = publisher
        self._random = random
        self._counters = counters
        self._bursts: dict[int, _KeylessBurst] = {}  # by topic number

    async def produce(self, received: ReceivedProduce, call: Call) -> wire.ProduceResponse:
        """Stores the batch of one call. Raises RequestRefused."""
        request = received.request
        deadline = Deadline.of(call)
        user = call.restricted_user
        if (single := _single_record(received)) is not None:
            encoded, record = single
            topic = await self._router.topic(request.topic, request.topic_id or None, deadline)
            check_request(request)
            if user:
                try:
                    self._service.shares.take(user, len(encoded) + RECORD_OVERHEAD_BYTES)
                except RequestRefused:
                    self._counters.throttled_requests += 1
                    raise
            burst = None
            if request.HasField("partition"):
                partition = request.partition
            elif record.HasField("key"):
                partition = partitioner_of(topic, received.key_hash)(record.key)
            elif GROUP_HEADER_BYTES in encoded and (group := named_group(record)) is not None:
                partition = partitioner_of(topic)(group)
            elif record.dedup_id:
                partition = partitioner_of(topic, received.key_hash)(record.dedup_id.encode())
            else:
                burst = self._join_burst(topic)
                partition = burst.partition
            try:
                response = await self._store_with_others(
                    request, topic, partition, encoded, record, deadline
                )
            finally:
                if user:
                    self._service.shares.give(user, len(encoded) + RECORD_OVERHEAD_BYTES)
                if burst is not None:
                    self._leave_burst(topic, burst)
            if response is not None:
                return response
        return await self._service.produce(received, deadline, user)

    async def _store_with_others(
        self,
        request: wire.ProduceRequest,
        topic: Topic,
        partition: int,
        encoded: bytes,
        record: Record,
        deadline: Deadline,
    ) -> wire.ProduceResponse | None:
        """Stores the record in a batch with those of other calls. Returns None if it is not stored
        and has to be sent as a batch of its own."""
        if partition >= topic.partitions or deadline.left_s() < _PATIENCE_S_MIN:
            return None
        group_id = topic.group_ids[partition]
        is_routed = not request.HasField("partition")  # This node has chosen the partition.
        if self._router.leadership(group_id) is None:
            return None
        queues = self._service.queues
        if queues.gate.is_closed or not queues.has_room(group_id, len(encoded)):
            return None
        try:
            publication = self._publisher.submit_anonymous(
                topic,
                partition,
                encoded,
                deadline.at,
                partition_epoch=topic.partition_epoch if is_routed else request.partition_epoch,
                has_dedup_id=bool(record.dedup_id),
            )
        except RequestRefused as refused:
            if refused.reason == "THROTTLED":
                self._counters.throttled_requests += 1
            raise
        (outcome,) = await publication.outcomes()
        if not isinstance(outcome, PublishedRecord):
            if is_routed and outcome.reason == "STALE_PARTITIONS":
                return None
            raise _own_refusal(outcome)
        response = wire.ProduceResponse(
            request_id=request.request_id,
            partition=partition,
            base_offset=outcome.offset,
            record_count=1,
            append_time_ms=outcome.append_time_ms,
            duplicate=outcome.duplicate,
            leader=self._router.describe_leader(self._router.leadership(group_id)),
        )
        if is_routed or record.dedup_id:
            response.results.add(
                partition=partition,
                offset=outcome.offset,
                append_time_ms=outcome.append_time_ms,
                duplicate=outcome.duplicate,
            )
        return response

    def _join_burst(self, topic: Topic) -> _KeylessBurst:
        burst = self._bursts.get(topic.number)
        now = asyncio.get_running_loop().time()
        if burst is None or burst.calls >= _BURST_CALLS_MAX or now >= burst.ends_at:
            if len(self._bursts) >= _BURSTS_MAX:
                self._bursts.clear()
            partition = self._random.randrange(0, topic.partitions)
            burst = self._bursts[topic.number] = _KeylessBurst(partition, now + _BURST_S_MAX)
        burst.calls += 1
        return burst

    def _leave_burst(self, topic: Topic, burst: _KeylessBurst) -> None:
        """Ends a burst in which no calls have overlapped."""
        if burst.calls == 1 and self._bursts.get(topic.number) is burst:
            del self._bursts[topic.number]


def _single_record(received: ReceivedProduce) -> tuple[bytes, Record] | None:
    """Returns the record, serialized and parsed, if the request has nothing else to store."""
    request = received.request
    batch = received.batch
    if batch is None or len(batch) > SHARED_BYTES_MAX or batch[:3] != _ONE_RECORD:
        return None
    if request.HasField("producer") or request.HasField("expected_next_offset"):
        return None
    try:
        records = wire.OpaqueRecordBatch.FromString(bytes(batch)).records.records
        if len(records) != 1:
            return None
        encoded = records[0]
        record = Record.FromString(encoded)
    except DecodeError:
        return None
    # The batch has no other field if its size is that of the count (two bytes) and of this list.
    list_bytes = _field_bytes(len(encoded))
    if len(batch) != 2 + _field_bytes(list_bytes):
        return None
    # In a batch with a record from a protocol adapter, an invalid priority would be accepted.
    return None if record.priority > PRIORITY_MAX else (encoded, record)


def _field_bytes(size: int) -> int:
    """Returns the size of a field with a short tag and a value of less than 16 KiB."""
    return size + (2 if size < 0x80 else 3)


def _own_refusal(shared: RequestRefused) -> RequestRefused:
    """Returns a copy for one caller, which does not count the records of the others."""
    error = Error()
    error.CopyFrom(shared.error)
    if overflow_of(error) is not None:
        error.limit.value = 1
    return RequestRefused.from_error(error)

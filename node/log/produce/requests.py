"""Validates a produce request, and converts it to one batch for each partition that it reaches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from node.base.records.batches import PartitionShare
from node.base.records.ingest import (
    ENVELOPE_BYTES_MAX,
    NUMBER_MAX,
    BatchRefused,
    check_size,
    is_costly,
)
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request, refused_of
from node.base.rpc.produce_request import ReceivedProduce
from node.base.work.steps import Steps, reporting
from node.log.produce.batch import ProducedBatch
from node.log.produce.keyed_requests import KeyedRequest, KeyedRequests
from node.log.produce.send_context import Pace
from node.log.produce.split_answer import Answer
from node.partition.commands import ProducerSequence, SequenceRules
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica import codec
from node.v1 import wire_pb2 as wire


class RequestResolver:
    """Prepares requests in two steps: `resolve`, which may wait, and `batches`, which does not."""

    def __init__(self, router: PartitionRouter, keyed: KeyedRequests, pace: Pace) -> None:
        self._router = router
        self._keyed = keyed
        self._pace = pace

    async def resolve(
        self, received: ReceivedProduce, deadline: Deadline
    ) -> tuple[Topic, Sequence[PartitionShare]]:
        """Looks up the topic and checks the producer id. Raises RequestRefused.

        A large batch without a partition is also split by key here, over several iterations of the
        event loop. The second result is empty for all others.
        """
        request = received.request
        topic = await self._router.topic(request.topic, request.topic_id or None, deadline)
        # Invented ids are rejected. After a high id has expired in a partition, that partition
        # refuses all lower ids that it does not know.
        producer_id = 0 if received.leader_term else request.producer.producer_id
        if producer_id and not await self._router.is_producer_id(producer_id, deadline):
            raise bad_request(
                "producer.producer_id", f"{producer_id} was never given out: see OpenProducer"
            )
        if request.HasField("partition"):
            if request.partition >= topic.partitions:
                topic = await self._router.with_partition(topic, request.partition, deadline)
            return topic, ()
        batch = received.batch or b""
        is_large = await self.check_size(batch, settings_of(topic).limits.batch_bytes_max)
        topic = await self._keyed.admit(topic, deadline)
        if not is_large:
            return topic, ()
        return topic, await self._paced(self._keyed.splitting(topic, batch, received.key_hash))

    async def check_size(self, batch: bytes | memoryview, bytes_max: int) -> bool:
        """Returns whether a client's batch is large. Raises RequestRefused unless it can be parsed
        without a long stall."""
        try:
            is_large = is_costly(batch)
            if is_large:
                await self._paced(check_size(batch, bytes_max))
        except BatchRefused as error:
            raise refused_of(error) from error
        return is_large

    async def _paced[T](self, steps: Steps[T]) -> T:
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._pace(reporting(steps, result))
        try:
            return await result
        except BatchRefused as error:
            raise refused_of(error) from error

    def batches(
        self,
        received: ReceivedProduce,
        topic: Topic,
        shares: Sequence[PartitionShare],
        *,
        answer: Answer,
        finished: Callable[[], None],
        begun_at: float,
    ) -> list[ProducedBatch]:
        """Returns one batch for each partition of the request. Raises RequestRefused."""
        request, batch, leader_term, ingested, key_hash = received
        if batch is None:
            raise bad_request("batch", "is required")
        check_request(request)
        refuse_oversized(len(batch), topic)
        if request.HasField("partition"):
            whole = ProducedBatch(
                topic=topic,
                partition=request.partition,
                partition_epoch=request.partition_epoch,
                group_id=self._router.group_id(topic, request.partition),
                batch=batch,
                size=len(batch),
                answer=answer,
                finished=finished,
                begun_at=begun_at,
                request_id=request.request_id,
                leader_term=leader_term,
                ingested=ingested,
            )
            if request.HasField("producer"):
                producer = request.producer
                rules = producer.sequence_rules
                whole.producer = ProducerSequence(
                    producer.producer_id,
                    producer.epoch,
                    producer.base_sequence,
                    SequenceRules(rules) if rules else SequenceRules.OPENED,
                )
                if rules and producer.transaction:  # The API clears the rules of clients.
                    whole.transaction = codec.decode_transaction(producer.transaction)
                    whole.commits = producer.commits_transaction
            if request.HasField("expected_next_offset"):
                whole.expected_next_offset = request.expected_next_offset
            return [whole]
        keyed = KeyedRequest(
            topic=topic,
            batch=batch,
            request_id=request.request_id,
            answer=answer,
            finished=finished,
            begun_at=begun_at,
            key_hash=key_hash,
        )
        return self._keyed.split(keyed, shares)


def check_request(request: wire.ProduceRequest) -> None:
    """Validates all fields except the batch. Raises RequestRefused."""
    if not request.HasField("partition"):
        for field in ("producer", "expected_next_offset"):
            if request.HasField(field):
                raise bad_request("partition", f"is required with {field}")
    if request.request_id > NUMBER_MAX:
        raise bad_request("request_id", f"{request.request_id} is above 2^53-1")
    if request.HasField("producer"):
        producer = request.producer
        for field, value in (("producer_id", producer.producer_id), ("epoch", producer.epoch)):
            if not 1 <= value <= NUMBER_MAX:
                raise bad_request(f"producer.{field}", f"{value} is not within 1 to 2^53-1")
        if producer.base_sequence > NUMBER_MAX:
            raise bad_request("producer.base_sequence", f"{producer.base_sequence} is above 2^53-1")


def refuse_oversized(size: int, topic: Topic) -> None:
    """Raises RequestRefused for an oversized batch before it is parsed or forwarded. The leader
    checks the exact size of its records later."""
    allowed = settings_of(topic).limits.batch_bytes_max
    if size > allowed + ENVELOPE_BYTES_MAX:
        raise RequestRefused(
            "BATCH_TOO_LARGE",
            f"the batch has {size} bytes, topic {topic.name} allows {allowed}: send fewer records"
            " at a time, or raise its batch_bytes_max",
        )

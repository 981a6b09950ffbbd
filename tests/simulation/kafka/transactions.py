"""Runs Kafka transactions request by request. A result is "NONE" or the name of an error."""

import asyncio
from collections import Counter

from kafka.protocol.consumer import ListOffsetsRequest
from kafka.protocol.consumer.group import OffsetFetchRequest
from kafka.protocol.metadata.find_coordinator import FindCoordinatorRequest
from kafka.protocol.producer import ProduceRequest
from kafka.protocol.producer import transaction as wire

from node.protocols.kafka.batches.batch_format import TRANSACTIONAL, KafkaBatchHeader, framed
from node.protocols.kafka.errors import KafkaCode
from tests.fuzz.kafka import plain_records
from tests.simulation.kafka.records import TOPIC, fetch, values_in

GROUP = "billing"
RETRIED = frozenset(
    {
        "closed",
        "COORDINATOR_LOAD_IN_PROGRESS",
        "COORDINATOR_NOT_AVAILABLE",
        "NOT_COORDINATOR",
        "NOT_LEADER_OR_FOLLOWER",
        "REQUEST_TIMED_OUT",
        "KAFKA_STORAGE_ERROR",
        "UNSTABLE_OFFSET_COMMIT",
    }
)


class Step:
    """Holds one request, which can be sent late, twice or through another connection."""

    def __init__(self, producer, request, version, code_in, succeeded=lambda _response: None):
        self._producer, self._request, self._version = producer, request, version
        self._code_in, self._succeeded = code_in, succeeded

    @property
    def is_repeatable(self):
        """A second InitProducerId is a new producer, which fences the first."""
        return not isinstance(self._request, wire.InitProducerIdRequest)

    async def send(self, client=None):
        """Only the first success changes the producer's state."""
        try:
            response = await (client or self._producer.client).call(self._request, self._version)
        except ConnectionError:
            return "closed"
        if not (code := self._code_in(response)):
            succeeded, self._succeeded = self._succeeded, lambda _response: None
            succeeded(response)
        return KafkaCode(code).name

    def __await__(self):
        return self.send().__await__()


class SimulatedProducer:
    """Follows KIP-890 unless it `is_old`. Its methods return Steps."""

    def __init__(self, client, name="payments", *, is_old=False):
        self.client, self.name, self.is_old = client, name, is_old
        self.producer_id = self.epoch = -1
        self._sequences = Counter()

    def _identity(self):
        return {
            "transactional_id": self.name,
            "producer_id": self.producer_id,
            "producer_epoch": self.epoch,
        }

    def _adopt(self, response):
        self.producer_id, self.epoch = response.producer_id, response.producer_epoch
        self._sequences.clear()

    def init(self, timeout_ms=60_000):
        request = wire.InitProducerIdRequest(**self._identity(), transaction_timeout_ms=timeout_ms)
        return Step(self, request, 4, _top_code, self._adopt)

    def add_partitions(self, *partitions, topic=TOPIC):
        kind = wire.AddPartitionsToTxnRequest
        request = kind(
            **{f"v3_and_below_{name}": value for name, value in self._identity().items()},
            v3_and_below_topics=[kind.AddPartitionsToTxnTopic(name=topic, partitions=partitions)],
        )

        def code_in(response):
            return (
                response.results_by_topic_v3_and_below[0]
                .results_by_partition[0]
                .partition_error_code
            )

        return Step(self, request, 3, code_in)

    def add_offsets(self, group=GROUP):
        return Step(
            self, wire.AddOffsetsToTxnRequest(**self._identity(), group_id=group), 3, _top_code
        )

    def produce(self, *values, topic=TOPIC, partition=0, key=None):
        first, count = self._sequences[topic, partition], len(values)
        self._sequences[topic, partition] += count
        producer = self.producer_id, self.epoch, first
        header = KafkaBatchHeader(TRANSACTIONAL, count - 1, 1_000, 1_000, *producer, count)
        batch = framed(0, header, plain_records([(1_000, key, value, []) for value in values]))
        data = ProduceRequest.TopicProduceData
        partitions = [data.PartitionProduceData(index=partition, records=batch)]
        request = ProduceRequest(
            transactional_id=self.name,
            acks=-1,
            timeout_ms=30_000,
            topic_data=[data(name=topic, partition_data=partitions)],
        )
        version = 9 if self.is_old else 12
        return Step(
            self, request, version, lambda r: r.responses[0].partition_responses[0].error_code
        )

    def stage(self, offset, *, topic=TOPIC, partition=0, group=GROUP, claim=None):
        entry = wire.TxnOffsetCommitRequest.TxnOffsetCommitRequestTopic
        one = entry.TxnOffsetCommitRequestPartition(
            partition_index=partition, committed_offset=offset, committed_metadata=""
        )
        request = wire.TxnOffsetCommitRequest(
            **self._identity(),
            group_id=group,
            generation_id=claim.generation if claim else -1,
            member_id=claim.member_id if claim else "",
            group_instance_id=None,
            topics=[entry(name=topic, partitions=[one])],
        )
        version = 3 if self.is_old else 5
        return Step(self, request, version, lambda r: r.topics[0].partitions[0].error_code)

    def end(self, *, commit):
        request = wire.EndTxnRequest(**self._identity(), committed=commit)
        if self.is_old:
            return Step(self, request, 3, _top_code)
        return Step(self, request, 5, _top_code, self._adopt)

    def sending(self, *values, topic=TOPIC, partition=0, key=None):
        """Returns the Steps with which this kind of client adds records to its transaction."""
        first = [self.add_partitions(partition, topic=topic)] if self.is_old else []
        return [*first, self.produce(*values, topic=topic, partition=partition, key=key)]

    def staging(self, offset, *, group=GROUP, **where):
        first = [self.add_offsets(group)] if self.is_old else []
        return [*first, self.stage(offset, group=group, **where)]


def _top_code(response):
    return response.error_code


async def succeed(*steps):
    for step in steps:
        assert (result := await step) == "NONE", result


async def find_coordinator(client, key, key_type=1):
    request = FindCoordinatorRequest(key_type=key_type, coordinator_keys=[key])
    return (await client.call(request, 4)).coordinators[0]


async def committed_offset(client, *, topic=TOPIC, partition=0, group=GROUP, is_stable=True):
    """Returns the offset, or the name of the error."""
    topics = [OffsetFetchRequest.OffsetFetchRequestTopic(name=topic, partition_indexes=[partition])]
    request = OffsetFetchRequest(group_id=group, topics=topics, require_stable=is_stable)
    (one,) = (await client.call(request, 7)).topics[0].partitions
    return KafkaCode(one.error_code).name if one.error_code else one.committed_offset


async def retried(send):
    """Returns the first result of `send` after which a client would not ask again."""
    async with asyncio.timeout(60):
        while True:
            if (result := await send()) not in RETRIED:
                return result
            await asyncio.sleep(0.05)


async def stable_offset(client):
    return await retried(lambda: committed_offset(client))


async def listed_offset(client, *, isolation_level, time_ms=-1):
    entry = ListOffsetsRequest.ListOffsetsTopic
    partitions = [entry.ListOffsetsPartition(partition_index=0, timestamp=time_ms)]
    topics = [entry(name=TOPIC, partitions=partitions)]
    request = ListOffsetsRequest(replica_id=-1, isolation_level=isolation_level, topics=topics)
    return (await client.call(request, 7)).topics[0].partitions[0].offset


async def settled_values(client, partitions=1):
    """Waits until no transaction is open, and returns the committed values of each partition."""
    async with asyncio.timeout(30):
        while True:
            found = await fetch(client, *[0] * partitions, isolation_level=1, max_wait_ms=0)
            if all(not p.error_code and p.last_stable_offset == p.high_watermark for p in found):
                return [list(values_in(one).values()) for one in found]
            await asyncio.sleep(0.01)

"""Builds the requests that write and read records, and summarizes their responses."""

import asyncio

from kafka.protocol.consumer import FetchRequest
from kafka.protocol.producer import InitProducerIdRequest, ProduceRequest

from node.protocols.kafka.batches.batch_format import KafkaBatchHeader, framed
from node.protocols.kafka.errors import KafkaCode
from tests.fuzz.kafka import compressed_forms, plain_records, read_back

TOPIC = "orders"


def batch_of(*values, producer=(-1, -1, -1), key=None, headers=(), form=None):
    """`producer` holds an id, an epoch and the first sequence number. `form` names a codec."""
    body = plain_records([(1_000, key, value, list(headers)) for value in values])
    codec, body = compressed_forms(body)[form] if form else (0, body)
    header = KafkaBatchHeader(codec, len(values) - 1, 1_000, 1_000, *producer, len(values))
    return framed(0, header, body)


async def new_producer(client):
    request = InitProducerIdRequest(transactional_id=None, producer_id=-1, producer_epoch=-1)
    response = await client.call(request, 4)
    assert response.error_code == 0
    return response.producer_id


def produce(client, batch, *, topic=TOPIC, partition=0, acks=-1):
    """Sends at once. The future holds the batch's offset, or the name of its error."""
    data = ProduceRequest.TopicProduceData
    partitions = [data.PartitionProduceData(index=partition, records=batch)]
    topics = [data(name=topic, partition_data=partitions)]
    request = ProduceRequest(transactional_id=None, acks=acks, timeout_ms=30_000, topic_data=topics)
    answered = client.send(request, 9)

    async def result():
        try:
            response = await answered
        except ConnectionError:
            return "closed"
        if response is None:
            return None
        (one,) = response.responses[0].partition_responses
        return KafkaCode(one.error_code).name if one.error_code else one.base_offset

    return asyncio.ensure_future(result())


async def fetch(client, *offsets, topic=TOPIC, version=12, partition_bytes=1 << 20, **fields):
    """Fetches one partition for each offset, and returns the partitions of the response."""
    wanted = [
        FetchRequest.FetchTopic.FetchPartition(
            partition=number, fetch_offset=offset, partition_max_bytes=partition_bytes
        )
        for number, offset in enumerate(offsets)
    ]
    fields = {"max_wait_ms": 500, "min_bytes": 1, "max_bytes": 50 << 20, **fields}
    request = FetchRequest(
        topics=[FetchRequest.FetchTopic(topic=topic, partitions=wanted)], **fields
    )
    return (await client.call(request, version)).responses[0].partitions


def values_in(partition):
    """Returns the values by offset, or the name of the error."""
    if partition.error_code:
        return KafkaCode(partition.error_code).name
    return {offset: one[2] for offset, one in read_back(bytes(partition.records or b"")).items()}


async def read_all(client):
    values, offset = {}, 0
    while True:
        (partition,) = await fetch(client, offset, max_wait_ms=50)
        if partition.error_code == 0 and partition.high_watermark == offset:
            return list(values.values())
        if partition.error_code == 0:
            values |= values_in(partition)
            offset = max(values, default=-1) + 1


async def placed(cluster, topic=TOPIC):
    """Returns the node that leads the first partition, the other replicas, and the other nodes."""
    full_name = f"default/{topic}"
    await cluster.until(
        lambda: all(b.catalog.topic_by_name(full_name) for b in cluster.brokers()), ""
    )
    group_id = cluster.brokers()[0].catalog.topic_by_name(full_name).group_ids[0]
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    nodes = {
        n: node.broker.replicas.get(group_id) for n, node in cluster.nodes.items() if node.broker
    }
    leader = next(n for n, local in nodes.items() if local is cluster.leader(group_id))
    followers = [n for n, local in nodes.items() if local and n != leader]
    return leader, followers, [n for n, local in nodes.items() if not local]

"""Checks that a refused batch names its invalid records."""

import asyncio
import gzip

import pytest
from kafka.protocol.producer import ProduceRequest

from node.base.records.kafka_codecs import KafkaCodec
from node.protocols.kafka.batches.batch_format import KafkaBatchHeader, framed
from node.protocols.kafka.errors import KafkaCode as Code
from node.protocols.kafka.produce import RECORD_ERRORS_MAX
from tests.conformance.delivery_backends import ClusterBackend
from tests.fuzz.kafka import plain_records
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC, placed, read_all

VALID, KEYLESS = (1_000, b"k", b"v", []), (1_000, None, b"v", [])


def batch(*records, damage=lambda body: body):
    header = KafkaBatchHeader(
        KafkaCodec.GZIP, len(records) - 1, 1_000, 1_000, -1, -1, -1, len(records)
    )
    return framed(0, header, gzip.compress(damage(plain_records(records))))


async def send(client, *batches, version=9):
    """Sends one batch to each partition, and returns their responses."""
    data = ProduceRequest.TopicProduceData
    partitions = [data.PartitionProduceData(*one) for one in enumerate(batches)]
    request = ProduceRequest(
        transactional_id=None,
        acks=-1,
        timeout_ms=5_000,
        topic_data=[data(name=TOPIC, partition_data=partitions)],
    )
    return (await client.call(request, version)).responses[0].partition_responses


@with_kafka(nodes=1)
async def test_each_invalid_record_is_named_with_its_fault(cluster):
    late, large = (2**60, b"k", b"v", []), (1_000, b"k", bytes(6_000), [])
    named = (1_000, b"k", b"v", [("name", b"")])
    cases = [
        (batch(VALID, KEYLESS, VALID, KEYLESS), Code.INVALID_RECORD, {1: "no key", 3: "no key"}),
        (batch(VALID, late, KEYLESS), Code.INVALID_TIMESTAMP, {1: "timestamp", 2: "no key"}),
        (batch(VALID, large, KEYLESS), Code.INVALID_RECORD, {2: "no key"}),
        (
            batch(VALID, named, VALID, damage=lambda body: body.replace(b"name", b"\xff" * 4)),
            Code.INVALID_RECORD,
            {1: "UTF-8"},
        ),
        (batch(VALID, VALID, damage=lambda body: body[:-1]), Code.INVALID_RECORD, {1: "truncated"}),
        (batch(VALID, damage=lambda body: body * 2), Code.INVALID_RECORD, {}),
    ]
    client = cluster.connect()
    configs = {"cleanup.policy": "compact", "max.message.bytes": "5000"}
    await client.create_topic(TOPIC, 2, configs)
    for data, code, expected in cases:
        refused, stored = await send(client, data, batch(VALID))
        assert (refused.error_code, stored.error_code, stored.record_errors) == (code, 0, [])
        found = {e.batch_index: e.batch_index_error_message for e in refused.record_errors}
        assert list(found) == list(expected)
        assert all(text in found[index] for index, text in expected.items())
        assert refused.error_message.startswith(f"record {min(found)} " if found else "a ")
        assert (await send(client, data, version=7))[0].error_code == code
    assert await read_all(client) == []
    first, second = await send(client, *[batch(*[KEYLESS] * 600)] * 2)
    assert len(first.record_errors) + len(second.record_errors) == RECORD_ERRORS_MAX


@pytest.mark.exhaustive
@with_kafka
async def test_a_compressed_record_may_expand_to_the_largest_batch(cluster):
    await cluster.connect().create_topic(TOPIC, 1)
    value = bytes(3 << 20)
    for node_id in cluster.nodes:
        (stored,) = await send(cluster.connect(node_id), batch((1_000, b"k", value, [])))
        assert stored.error_code == 0
    (refused,) = await send(cluster.connect(), batch((1_000, b"k", bytes(17 << 20), [])))
    assert refused.error_code == Code.MESSAGE_TOO_LARGE
    leader, *_ = await placed(cluster)
    async with asyncio.timeout(10):
        assert await read_all(cluster.connect(leader)) == [value] * 3


@with_kafka(nodes=1)
async def test_a_native_limit_applies_after_decompression(cluster):
    async with await ClusterBackend(cluster).connect() as native:
        await native.admin.create_topic(TOPIC, record_bytes_max=5_000)
    (refused,) = await send(cluster.connect(), batch(VALID, (1_000, b"k", bytes(6_000), [])))
    assert refused.error_code == Code.MESSAGE_TOO_LARGE
    assert [error.batch_index for error in refused.record_errors] == [1]
    assert "5000 are allowed" in refused.error_message

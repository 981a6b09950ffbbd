"""Keeps the copies and checksums of a large body within budgets."""

import pytest

from cluster.raft import messages
from tests.conformance.delivery_backends import with_client
from tests.fuzz.kafka import kafka_batch, plain_records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.records import TOPIC, fetch, produce, values_in
from tests.simulation.message_cost.clients import PROTOCOLS
from tests.simulation.message_cost.copies import counting_copies
from tests.simulation.message_cost.shapes import with_fixed_delays
from tests.tiers import tiered

BODY = bytes(100_000)
REPLICATION = {
    "Entry.create": 1,  # RocksDB takes only bytes.
    "_decode_message": 2,  # the same on each follower
}
NATIVE = {"ConsumerStream.send_delivery": 1, "ClientActivity.sent": 1}
AMQP = {
    "content_frames": 1,  # in the test's client
    "ChannelPublishing._accept": 1,  # into a record
    "batch_of": 1,
    "outgoing": 1,  # out of the record
}
COPIES = {"amqp": AMQP, "native": NATIVE, "native-shared": NATIVE}


@pytest.mark.parametrize("protocol", tiered(list(COPIES), longer=2))
@with_fixed_delays
async def test_a_large_body_is_copied_only_where_it_must_be(cluster, *, protocol, monkeypatch):
    """The client's node is a follower, so the message passes between nodes in both directions."""
    queue = PROTOCOLS[protocol](cluster, "q")
    await queue.create()
    await queue.open(await queue.leader_id() % 3 + 1)
    await queue.send(BODY)
    await queue.consume()
    checked = []
    crc32 = messages.crc32

    def counted_crc32(data, *start):
        checked.append(len(data))
        return crc32(data, *start)

    monkeypatch.setattr(messages, "crc32", counted_crc32)
    with counting_copies(len(BODY)) as copies:
        await queue.send(BODY)
        await queue.consume()
    assert dict(copies) == REPLICATION | COPIES[protocol]
    assert sum(checked) // len(BODY) == len(cluster.nodes)
    await queue.close()


@with_client(nodes=1, kind=KafkaCluster)
async def test_a_kafka_fetch_copies_no_large_batch_that_kafka_produced(cluster, client):
    await client.admin.create_topic(TOPIC)
    kafka = cluster.connect()
    await produce(kafka, kafka_batch(plain_records([(1_000, None, BODY, [])]), 1, 1_000, 0))
    await client.send(TOPIC, BODY)
    with counting_copies(len(BODY)) as copies:
        (unchanged,) = await fetch(kafka, 0, partition_bytes=1)
    assert values_in(unchanged) == {0: BODY}
    assert not copies
    (transcoded,) = await fetch(kafka, 1)
    assert values_in(transcoded) == {1: BODY}

"""Tests the order and the idempotence of Kafka's Produce."""

import asyncio
import random

import pytest
import zstandard
from kafka.protocol.admin import DeleteTopicsRequest

from node.api.topics.log_writing import LogWritingApi
from node.base.records.kafka_codecs import KafkaCodec
from node.protocols.connection.budget import USER_INFLATIONS_MAX
from node.protocols.kafka.batches.batch_format import HEADER_BYTES, framed, parse_header
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import (
    TOPIC,
    batch_of,
    new_producer,
    placed,
    produce,
    read_all,
)
from tests.tiers import tiered


async def prepared(cluster, **configs):
    client = cluster.connect()
    await client.create_topic(TOPIC, configs=configs)
    producer_id = await new_producer(client)

    def numbered(sequence, value=None):
        return batch_of(value or b"%d" % sequence, producer=(producer_id, 0, sequence))

    return numbered, *(await placed(cluster))[:2]


@pytest.mark.longer
@with_kafka
async def test_pipelined_batches_keep_their_order_on_any_node_and_with_any_acks(cluster):
    _, leader, followers = await prepared(cluster)
    expected = []
    for node_id in (leader, followers[0]):
        client = cluster.connect(node_id)
        # A batch that is decoded in steps must not be overtaken by the small one behind it.
        values = [b"%d" % n * (200_000 if n % 7 == 0 else 1) for n in range(20)]
        sent = [produce(client, batch_of(v), acks=(0, 1, -1)[n % 3]) for n, v in enumerate(values)]
        offsets = [len(expected) + n if n % 3 else None for n in range(20)]
        assert await asyncio.gather(*sent) == offsets
        expected += values
    assert await read_all(cluster.connect(followers[1])) == expected


@pytest.mark.longer
@with_kafka
async def test_a_batch_waits_for_its_predecessor_from_another_node(cluster):
    numbered, leader, followers = await prepared(cluster)
    new, old = cluster.connect(leader), cluster.connect(followers[0])
    later = [produce(new, numbered(n)) for n in (1, 2)]
    await asyncio.sleep(0.3)
    assert await produce(old, numbered(0)) == 0
    assert await asyncio.gather(*later) == [1, 2]
    assert await produce(old, numbered(1)) == 1
    assert await produce(new, numbered(5)) == "OUT_OF_ORDER_SEQUENCE_NUMBER"


@with_kafka(nodes=1)
async def test_a_gap_is_reported_only_behind_a_batch_that_will_not_be_retried(cluster):
    numbered, leader, _ = await prepared(cluster, **{"max.message.bytes": "1000"})
    client = cluster.connect(leader)
    damaged = numbered(0)[:-1] + b"?"
    results = await asyncio.gather(*(produce(client, b) for b in (damaged, numbered(1))))
    assert results == ["CORRUPT_MESSAGE", "REQUEST_TIMED_OUT"]
    batches = numbered(0), numbered(1, bytes(2_000)), numbered(2)
    results = await asyncio.gather(*(produce(client, batch) for batch in batches))
    assert results == [0, "MESSAGE_TOO_LARGE", "OUT_OF_ORDER_SEQUENCE_NUMBER"]


@with_kafka(nodes=1)
async def test_a_producer_continues_in_a_topic_that_was_created_again(cluster):
    numbered, leader, _ = await prepared(cluster)
    client = cluster.connect(leader)
    assert await produce(client, numbered(0)) == 0
    await client.call(DeleteTopicsRequest(topic_names=[TOPIC], timeout_ms=5_000), 4)
    assert await produce(client, numbered(1)) == "UNKNOWN_TOPIC_OR_PARTITION"
    await client.create_topic(TOPIC)
    assert await asyncio.gather(*(produce(client, numbered(n)) for n in (1, 2))) == [0, 1]


@pytest.mark.longer
@with_kafka
async def test_refusals(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC, configs={"cleanup.policy": "compact"})
    assert await produce(client, batch_of(b"v")) == "INVALID_RECORD"
    foreign = batch_of(b"v", key=b"k", producer=(await new_producer(client) + 1, 0, 0))
    assert await produce(client, foreign) == "UNKNOWN_PRODUCER_ID"
    await produce(client, batch_of(b"v"), acks=0)
    await cluster.until(lambda: client.is_closed, "a closed connection")


async def disturb(cluster):
    """Crashes or isolates a node, mostly the leader, again and again."""
    random = cluster.random
    while True:
        await asyncio.sleep(random.uniform(0.01, 0.2))
        leader, followers, _ = await placed(cluster)
        node = cluster.nodes[random.choice([leader, leader, *followers[:1]])]
        if random.random() < 0.5:
            await asyncio.shield(node.crash())
            await asyncio.sleep(random.uniform(0.1, 2))
            node.start()
            await cluster.until(lambda node=node: node.kafka, "a restart")
        else:
            cluster.network.isolate(node.node_id, cluster.nodes)
            await asyncio.sleep(random.choice([0.5, 3, 12]))
            cluster.network.heal()


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered([1, 2, 3]))
@with_kafka
async def test_no_false_gap_and_no_duplicate_under_faults(cluster, *, seed):
    count = 150
    numbered, leader, _ = await prepared(cluster)
    faults = asyncio.create_task(disturb(cluster))
    client, first = cluster.connect(leader), 0
    while first < count:
        await asyncio.sleep(0.02)
        sent = [produce(client, numbered(n)) for n in range(first, min(count, first + 5))]
        # An impatient client abandons its requests, which may still arrive later.
        await asyncio.wait(sent, timeout=cluster.random.choice([0.002, 1, 15]))
        results = [one.result() if one.done() else "abandoned" for one in sent]
        assert "OUT_OF_ORDER_SEQUENCE_NUMBER" not in results
        assert all(r == first + n for n, r in enumerate(results) if isinstance(r, int))
        stored = next((n for n, r in enumerate(results) if isinstance(r, str)), len(results))
        first += stored
        if {"abandoned", "closed"} & set(results):
            client.close()
            client = cluster.connect(cluster.random.choice(list(cluster.nodes)))
    faults.cancel()
    cluster.network.heal()
    leader, _, _ = await placed(cluster)
    assert await read_all(cluster.connect(leader)) == [b"%d" % n for n in range(count)]


@pytest.mark.longer
def test_batches_that_grow_keep_their_reservation_until_they_are_queued(monkeypatch):
    # The repetitions lie beyond the window with which the node compresses.
    plain = batch_of(random.Random(1).randbytes(700_000) * 6)
    header = parse_header(plain)._replace(attributes=KafkaCodec.ZSTD)
    batch = framed(0, header, zstandard.compress(plain[HEADER_BYTES:], 7))
    append, sizes, has_room = LogWritingApi.append, [], asyncio.Event()

    async def waiting(api, target, batch, *rest):
        if len(batch) > 1_000:
            sizes.append(len(batch))
            await has_room.wait()
        return await append(api, target, batch, *rest)

    async def scenario(cluster):
        await cluster.connect().create_topic(TOPIC, configs={"max.message.bytes": "5000000"})
        sent = [produce(cluster.connect(), batch) for _ in range(USER_INFLATIONS_MAX + 1)]
        await asyncio.sleep(1)
        assert min(sizes) > 5 * len(batch)
        assert len(sizes) == USER_INFLATIONS_MAX
        assert await produce(cluster.connect(), batch_of(b"small")) == 0
        has_room.set()
        assert sorted(await asyncio.gather(*sent)) == [1, 2, 3]

    monkeypatch.setattr(LogWritingApi, "append", waiting)
    with_kafka.run(scenario, nodes=1)

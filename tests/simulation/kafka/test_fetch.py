"""Tests Kafka's Fetch and ListOffsets on leaders, followers and nodes without a replica."""

import asyncio

import pytest
from kafka.protocol.consumer import FetchRequest
from kafka.record.memory_records import MemoryRecords

from node.protocols.kafka.fetch import RESPONSE_BYTES_MAX
from tests.fuzz.kafka import compressed_forms, kafka_batch, plain_records
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.offsets import delete_before, now, offset_at
from tests.simulation.kafka.records import (
    TOPIC,
    batch_of,
    fetch,
    new_producer,
    placed,
    produce,
    values_in,
)


@pytest.mark.exhaustive
@with_kafka
async def test_every_node_serves_and_wakes_a_waiting_fetch(cluster):
    writer = cluster.connect()
    await cluster.create_topic(f"default/{TOPIC}", partitions=1, replication_factor=2)
    leader, (follower,), (outsider,) = await placed(cluster)
    for end, node_id in zip((0, 2, 4), (leader, follower, outsider), strict=True):
        client, began = cluster.connect(node_id), now()
        (idle,) = await fetch(client, end, max_wait_ms=700)
        assert (values_in(idle), idle.high_watermark, round(now() - began, 1)) == ({}, end, 0.7)
        waiting = asyncio.create_task(fetch(client, end, max_wait_ms=60_000, isolation_level=1))
        await asyncio.sleep(20)
        await produce(writer, batch_of(b"a", b"b"))
        (woken,) = await asyncio.wait_for(waiting, 0.5)
        assert values_in(woken) == {end: b"a", end + 1: b"b"}
        assert woken.high_watermark == woken.last_stable_offset == end + 2
    assert await delete_before(writer, 3) == 3
    await asyncio.sleep(1)
    for node_id in cluster.nodes:
        client = cluster.connect(node_id)
        for version in range(4, 13):
            assert list(values_in((await fetch(client, 3, version=version))[0])) == [3, 4, 5]
        for offset in (-1, 2, 7):
            assert values_in((await fetch(client, offset))[0]) == "OFFSET_OUT_OF_RANGE"


@with_kafka
async def test_only_clients_that_know_zstd_receive_it(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC)
    codec, body = compressed_forms(plain_records([(1, None, bytes(500), [])]))["zstd"]
    await produce(client, kafka_batch(body, 1, attributes=codec))
    for version, expected in ((10, codec), (9, 0)):
        (partition,) = await fetch(client, 0, version=version, max_wait_ms=5_000)
        assert [one.compression_type for one in MemoryRecords(partition.records)] == [expected]
        assert values_in(partition) == {0: bytes(500)}


@pytest.mark.longer
@with_kafka
async def test_a_replica_that_is_cut_off_reports_neither_a_false_range_nor_a_false_end(cluster):
    await cluster.connect().create_topic(TOPIC)
    producer_id = await new_producer(cluster.connect())
    for end in (0, 2):
        leader, followers, _ = await placed(cluster)
        victim = leader if end else followers[0]
        client = cluster.connect(victim)
        assert (await fetch(client, end))[0].high_watermark == end
        cluster.network.isolate(victim, cluster.nodes)
        batch = batch_of(b"a", b"b", producer=(producer_id, 0, end))
        assert await produce(cluster.connect(followers[1]), batch) == end
        assert values_in((await fetch(client, end + 2))[0]) == "NOT_LEADER_OR_FOLLOWER"
        await asyncio.sleep(5)
        assert values_in((await fetch(client, end))[0]) == "NOT_LEADER_OR_FOLLOWER"
        cluster.network.heal()
        await asyncio.sleep(5)
        assert list(values_in((await fetch(client, end))[0])) == [end, end + 1]


@pytest.mark.longer
@with_kafka(nodes=1)
async def test_size_limits(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC, 2)
    for partition in (0, 0, 0, 1):
        await produce(client, batch_of(bytes(1_000)), partition=partition)
    await asyncio.sleep(1)

    async def counts(*offsets, **limits):
        return [len(values_in(one)) for one in await fetch(client, *offsets, **limits)]

    assert await counts(0, 0) == [3, 1]
    assert await counts(0, 0, max_bytes=1) == [1, 0]
    assert await counts(0, 0, partition_bytes=0) == [1, 0]
    assert await counts(3, 0, partition_bytes=1) == [0, 1]
    assert await counts(0, 0, partition_bytes=2_500) == [2, 1]
    waiting = asyncio.create_task(counts(2, 0, min_bytes=3_500, max_wait_ms=60_000))
    for _ in range(2):
        await asyncio.sleep(5)
        assert not waiting.done()
        await produce(client=cluster.connect(), batch=batch_of(bytes(1_000)))
    assert await asyncio.wait_for(waiting, 1) == [3, 1]
    for _ in range(6):
        await produce(client, batch_of(bytes(1_000_000)))
    (large,) = await fetch(client, 5, partition_bytes=50 << 20)
    assert 3_000_000 < len(large.records) <= RESPONSE_BYTES_MAX


@with_kafka
async def test_a_repeated_or_unknown_partition_does_not_delay_the_others(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC)
    await produce(client, batch_of(b"a"))
    kind = FetchRequest.FetchTopic
    wanted = [kind.FetchPartition(partition=n, fetch_offset=0) for n in (0, 0, 1)]
    topics = [kind(topic=TOPIC, partitions=wanted)]
    request = FetchRequest(max_wait_ms=60_000, min_bytes=1_000, topics=topics)
    (topic,) = (await asyncio.wait_for(client.call(request, 12), 1)).responses
    results = list(map(values_in, topic.partitions))
    assert results == [{0: b"a"}, "INVALID_REQUEST", "UNKNOWN_TOPIC_OR_PARTITION"]


@pytest.mark.longer
@with_kafka
async def test_a_stopping_node_answers_a_waiting_fetch_and_a_closed_one_stops_listening(cluster):
    await cluster.connect().create_topic(TOPIC)
    leader, _, _ = await placed(cluster)
    (local,) = cluster.nodes[leader].broker.replicas.all()
    listeners, clients = len(local.store.listeners), [cluster.connect(leader) for _ in "ab"]
    gone, waiting = (asyncio.create_task(fetch(c, 0, max_wait_ms=60_000)) for c in clients)
    await cluster.until(lambda: len(local.store.listeners) == listeners + 2, "two listeners")
    clients[0].close()
    await asyncio.gather(gone, return_exceptions=True)
    await cluster.until(lambda: len(local.store.listeners) == listeners + 1, "one listener")
    await cluster.nodes[leader].stop()
    assert values_in(waiting.result()[0]) == {}


@with_kafka(nodes=1)
async def test_offsets_by_time_ignore_deleted_records(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC)
    assert await offset_at(client, -3) == (-1, -1)
    for times in ((90, 10, 30), (20, 50, 40)):
        body = plain_records([(time_ms, None, b"v", []) for time_ms in times])
        await produce(client, kafka_batch(body, 3, times[0]))
    assert await offset_at(client, -3) == (0, 90)
    await delete_before(client, 1)
    found = [await offset_at(client, timestamp) for timestamp in (-1, -2, -3, 0, 31, 51)]
    assert found == [(6, -1), (1, -1), (4, 50), (1, 10), (4, 50), (-1, -1)]


@pytest.mark.longer
@with_kafka(nodes=1)
async def test_a_consumer_passes_the_gaps_of_a_compacted_topic(cluster):
    client = cluster.connect()
    await client.create_topic(TOPIC, configs={"cleanup.policy": "compact"})
    for keys in ("aaa", "bcb", "aaa", "c"):
        body = plain_records([(1, key.encode(), bytes(1_000), []) for key in keys])
        await produce(client, kafka_batch(body, len(keys), 1))
    assert len(values_in((await fetch(client, 0))[0])) == 10
    await asyncio.sleep(60)
    for limit in (1, 1 << 20):
        offset, seen = 0, []
        for _ in range(4):
            (partition,) = await fetch(client, offset, partition_bytes=limit)
            seen += values_in(partition)
            ends = [one.next_offset for one in MemoryRecords(bytes(partition.records or b""))]
            offset = max(ends, default=offset)
        assert (seen, offset) == ([5, 8, 9], 10)

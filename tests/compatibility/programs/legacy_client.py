"""Exercises one area of b8c6abc's client library. Usage: legacy_client.py SERVERS AREA"""

import asyncio
import sys
import time

import pytest

import quorumq
from quorumq import Time, errors
from quorumq.v1 import admin_pb2

STREAM = admin_pb2.SUBSCRIPTION_KIND_STREAM


async def _fill(client, topic, partitions):
    await client.admin.create_topic(topic, partitions=partitions)
    async with client.producer(topic, compression="zstd") as producer:
        for partition in range(partitions):
            for n in range(3):
                producer.send(b"%d" % n * 200, partition=partition, timestamp_ms=1000 * (n + 1))


async def reading(client, topic):
    async def places(**options):
        async with client.reader(topic, **{"follow": False, **options}) as reader:
            return sorted([(record.partition, record.offset) async for record in reader])

    await _fill(client, topic, 4)
    assert await places() == [(p, offset) for p in range(4) for offset in range(3)]
    assert await places(start="latest") == []
    assert await places(partitions=[0, 3], start={0: 2, 3: 1}) == [(0, 2), (3, 1), (3, 2)]
    assert await places(partitions=[1], start=Time(3000), by_created=True) == [(1, 2)]
    assert await places(partitions=[0], start=1, follow=True, max_records=2) == [(0, 1), (0, 2)]
    offsets = await client.admin.list_offsets(topic, {0: "earliest", 1: "latest", 2: Time(0)})
    assert [offsets[partition].offset for partition in range(3)] == [0, 3, 0]
    assert (await client.admin.get_record(topic, 2, 1)).value == b"1" * 200


async def read_errors(client, topic):
    await client.admin.create_topic(topic)
    async with client.producer(topic) as producer:
        await producer.send_and_wait(b"x" * 500_000)
        await producer.send_and_wait(b"small")
    async with client.reader(topic, max_message_bytes=100_000) as reader:
        with pytest.raises(errors.RecordTooLarge):
            await anext(reader)
        assert (await anext(reader)).value == b"small"
        await client.admin.delete_topic(topic)
        with pytest.raises(errors.QuorumqError, match="TOPIC_"):
            await anext(reader)


async def producing(client, topic):
    await client.admin.create_topic(topic)
    fenced = await client.producer(topic, name=topic).start()
    for offset, node_id in enumerate((1, 2, 3)):
        await client.admin.transfer_leader(topic, 0, to_node_id=node_id)
        assert (await fenced.send_and_wait(b"a")).offset == offset
    async with client.producer(topic, name=topic) as producer:
        assert producer.opened[0].last_sequence == 2
        with pytest.raises(errors.ProducerFenced):
            await fenced.send_and_wait(b"must not look stored")
        fenced.abort()
        first = await producer.send_and_wait(b"b", dedup_id="b")
        again = await producer.send_and_wait(b"b", dedup_id="b")
        assert (first.offset, again.offset, again.duplicate) == (3, 3, True)
    assert [p.last_sequence for p in await client.admin.list_producers(topic)] == [2]
    async with client.producer(topic) as producer:
        for is_repeat in (False, True):
            sent = [producer.send(b"c", dedup_id=str(number)) for number in range(1_500)]
            results = [await one for one in sent]
            assert [one.offset for one in results] == list(range(4, 1_504))
            assert {one.duplicate for one in results} == {is_repeat}


async def positions(client, topic):
    admin = client.admin
    await _fill(client, topic, 34)
    await admin.create_subscription(topic, "audit", kind=STREAM, start=Time(0))
    for committed in ({0: 2}, {0: 0}, {33: 1}, {0: 0, 1: 3, 2: 1}):
        await admin.commit(topic, "audit", committed)
        stored = await admin.positions(topic, "audit", list(committed))
        assert {p: at.position for p, at in stored.items()} == committed
    assert len(await admin.positions(topic, "audit")) == 34
    with pytest.raises(errors.OffsetOutOfRange):
        await admin.commit(topic, "audit", {1: 200}, metadata="é")
    with pytest.raises(errors.PartitionNotFound):
        await admin.positions(topic, "audit", [200])


async def subscriptions(client, topic):
    admin = client.admin
    await _fill(client, topic, 1)
    for start in ("earliest", "latest"):
        with pytest.raises(errors.InvalidRequest, match="ambiguous"):
            await admin.create_subscription(topic, start, kind=STREAM, start=start)
    assert await admin.list_subscriptions(topic) == []
    for name, ms, position in (("old", 0, 0), ("new", int(time.time() + 60) * 1000, 3)):
        await admin.create_subscription(topic, name, kind=STREAM, start=Time(ms))
        await admin.create_subscription(topic, name, kind=STREAM, start="earliest")
        assert (await admin.positions(topic, name))[0].position == position
        assert (await admin.describe_subscription(topic, name)).subscription.name == name
    await admin.delete_subscription(topic, "old")
    assert [found.name for found in await admin.list_subscriptions(topic)] == ["new"]


async def administration(client, topic):
    admin = client.admin
    created = await admin.create_topic(topic, replication_factor=1)
    assert (await admin.alter_topic(topic, retention_ms=5000)).topic.config.retention_ms == 5000
    assert created.topic_id in [found.topic_id for found in await admin.list_topics()]
    assert (await admin.metadata(topic)).topics[0].topic_id == created.topic_id
    described = await admin.get_cluster()
    assert [node.node_id for node in described.nodes] == [1, 2, 3]
    assert described.limits[0].name
    source = (await admin.describe_topic(topic)).partitions[0].replicas[0].node_id
    move = await admin.move_replica(topic, 0, from_node_id=source, to_node_id=source % 3 + 1)
    states = [news.state async for news in admin.watch_operation(move.operation_id)]
    assert states[-1] == admin_pb2.OPERATION_STATE_SUCCEEDED
    assert (await admin.list_operations())[0].operation_id == move.operation_id
    for call in (admin.drain_node, admin.remove_node):
        with pytest.raises(errors.QuorumqError, match="NODE_NOT_FOUND"):
            await call(9)
    with pytest.raises(errors.InvalidRequest):
        await admin.add_node(0, "")


async def main(servers, area):
    async with await quorumq.connect(servers) as client:
        await globals()[area](client, f"{area}-{time.time_ns()}")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

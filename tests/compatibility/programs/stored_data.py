"""Writes data, or prints all of it. Usage: stored_data.py SERVERS STEP...

Except for the queue steps, this uses only calls that every release's library has.
"""

import asyncio
import json
import random
import sys
import zlib

import quorumq
from quorumq import methods
from quorumq.v1 import admin_pb2, messaging_pb2

STREAM = admin_pb2.SUBSCRIPTION_KIND_STREAM


async def create(client):
    admin = client.admin
    await admin.create_topic("orders", partitions=3)
    await admin.alter_topic("orders", retention_ms=86_400_000)
    await admin.create_topic("mixed")
    await admin.create_topic("trimmed", retention_bytes=1 << 20)
    for name, start in (("audit", "earliest"), ("live", "latest"), ("timed", quorumq.Time(5))):
        await admin.create_subscription("orders", name, kind=STREAM, start=start)
    async with client.producer("trimmed", linger_ms=0) as producer:
        for number in range(30):
            await producer.send_and_wait(random.Random(number).randbytes(100_000))
    for _ in range(600):
        if (await admin.list_offsets("trimmed", {0: "earliest"}))[0].offset >= 19:
            return
        await asyncio.sleep(0.1)
    raise TimeoutError("retention did not trim the topic")


async def write(client):
    """Each run adds 60 records to `orders`, besides one that is stored only once."""
    admin = client.admin
    await admin.create_topic("temporary", partitions=2)
    await admin.delete_topic("temporary")
    for compression in (None, "zstd"):
        async with client.producer("orders", name="importer", compression=compression) as producer:
            for number in range(30):
                await producer.send_and_wait(
                    b"order %d " % number * 50,
                    key=b"customer %d" % number,
                    headers=[("trace", "4bf92f"), ("number", number)],
                    timestamp_ms=1_000 + number,
                )
            await producer.send_and_wait(None, partition=0, dedup_id="payment")
    for number in range(4):
        await admin.create_subscription("orders", f"temporary-{number}", kind=STREAM)
        await admin.delete_subscription("orders", f"temporary-{number}")
    ends = await admin.list_offsets("orders", dict.fromkeys(range(3), "latest"))
    positions = {partition: end.offset - 2 for partition, end in ends.items()}
    await admin.commit("orders", "audit", positions, metadata="nearly done")


async def reuse_sequence(client):
    """Under b8c6abc, a record with a known dedup id did not consume its sequence."""
    request = messaging_pb2.OpenProducerRequest(topics=["mixed"])
    opened = await client.connection.call(methods.OPEN_PRODUCER, request, timeout_s=30)
    identity = {"producer_id": opened.producer_id, "epoch": opened.epoch}
    for sequence, name in ((0, "a"), (1, "a"), (1, "b"), (2, "c")):
        record = {"value": name.encode(), "dedup_id": f"{opened.producer_id}{name}"}
        request = messaging_pb2.ProduceRequest(
            topic="mixed",
            partition=0,
            producer={**identity, "base_sequence": sequence},
            batch={"record_count": 1, "records": {"records": [record]}},
        )
        await client.connection.call(methods.PRODUCE, request, timeout_s=30)


async def move_replica(client):
    admin = client.admin
    await admin.create_topic("moved", replication_factor=1)
    async with client.producer("moved") as producer:
        producer.send(b"moved")
    source = (await admin.describe_topic("moved")).partitions[0].replicas[0].node_id
    target = 2 if source == 1 else 1
    operation = await admin.move_replica("moved", 0, from_node_id=source, to_node_id=target)
    states = [news.state async for news in admin.watch_operation(operation.operation_id)]
    assert states[-1] == admin_pb2.OPERATION_STATE_SUCCEEDED


async def acknowledge_even_jobs(client):
    await client.admin.create_topic("jobs")
    await client.admin.create_subscription("jobs", "workers", kind="queue")
    async with client.producer("jobs") as producer:
        for _ in range(10):
            producer.send(b"job")
    async with client.consumer("jobs", "workers") as consumer:
        async for record in consumer:
            if record.offset % 2 == 0:
                record.ack()
            if record.offset == 9:
                break


async def dump(client):
    admin = client.admin
    topics = {topic.name: await _topic(client, topic) for topic in await admin.list_topics()}
    operations = [[o.operation_id, o.kind, o.state] for o in await admin.list_operations()]
    print(json.dumps({"operations": operations, **topics}))


async def _topic(client, topic):
    records = {}
    async for r in client.reader(topic.name, follow=False):
        value = None if r.value is None else zlib.crc32(r.value)
        headers = [(header.name, header.value) for header in r.headers]
        fields = (r.key, value, headers, r.timestamp_ms, r.append_time_ms)
        records[f"{r.partition}/{r.offset}"] = repr(fields)
    positions = {}
    for subscription in await client.admin.list_subscriptions(topic.name):
        if subscription.config.kind == STREAM:
            stored = await client.admin.positions(topic.name, subscription.name)
            name = f"{subscription.name} {subscription.subscription_id}"
            positions[name] = {p: (at.position, at.metadata) for p, at in stored.items()}
    producers = await client.admin.list_producers(topic.name)
    config = topic.config
    return {
        "id": topic.topic_id,
        "config": (config.replication_factor, config.retention_ms, config.retention_bytes),
        "records": records,
        "positions": positions,
        "producers": sorted(
            (p.partition, p.producer_id, p.name, p.epoch, p.last_sequence) for p in producers
        ),
    }


async def main(servers, *steps):
    async with await quorumq.connect(servers, timeout_ms=60_000) as client:
        for step in steps:
            await globals()[step](client)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

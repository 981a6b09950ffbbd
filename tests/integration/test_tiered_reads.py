"""Reads offloaded records from a real, encrypted node with the clients of several protocols."""

import asyncio
from contextlib import closing

import pytest
import redis.asyncio as redis
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.activemq.stomp.peer import peers
from tests.integration import drains
from tests.integration.http_client import HttpCaller
from tests.integration.sqs_calls import SqsCalls

pytestmark = pytest.mark.longer

BODIES = [f"{number:.<2000}" for number in range(12)]
PORTS = dict.fromkeys(("kafka", "amqp", "activemq", "sqs", "redis", "http"), True)


async def offloaded(client, topic, **fields):
    for body in BODIES:
        await client.send(topic, body.encode(), **fields)
    await client.admin.alter_topic(topic, local_retention_bytes=1)

    async def is_remote():
        (partition,) = (await client.admin.describe_topic(topic)).partitions
        return partition.local_offset == len(BODIES) - 1

    await drains.eventually(is_remote)


def over_stomp(node):
    with peers([node.stomp_endpoint]) as open_peer:
        (peer := open_peer()).subscribe("/queue/stomp")
        return peer.bodies(len(BODIES))


def over_kafka(cluster):
    settings = {"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "g", "log_level": 0}
    with closing(Consumer({**settings, "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition("kafka", 0, OFFSET_BEGINNING)])
        return [one.value().decode() for one in consumer.consume(len(BODIES), timeout=30)]


async def over_sqs(sqs):
    """An answer may end where the next object begins, but is never empty."""
    bodies = []
    while len(bodies) < len(BODIES):
        received = await sqs.on_queue("sqs", "ReceiveMessage", MaxNumberOfMessages=10)
        assert received.get("Messages")
        bodies += [one["Body"] for one in received["Messages"]]
    return bodies


async def test_every_protocol_delivers_offloaded_records(tmp_path):
    settings = {"remote_store": str(tmp_path), "retention_interval_ms": 100}
    async with (
        LocalCluster(1, settings=settings, encrypted=True, **PORTS) as cluster,
        await connect(cluster.servers) as client,
    ):
        # Each protocol has its own topic, so that none finds its records in the cache.
        node, topics = cluster.nodes[1], ["native", "kafka", "redis", "http"]
        await asyncio.gather(*map(client.admin.create_topic, topics))
        for name in ("amqp", "stomp", "sqs"):
            declared = await client.routing.declare_queue(name, placement="dedicated")
            topics.append(declared.queue.topic)
        await asyncio.gather(*(offloaded(client, topic) for topic in topics))

        async with client.reader("native", follow=False) as reader:
            assert [one.value.decode() async for one in reader] == BODIES
        assert await asyncio.to_thread(over_kafka, cluster) == BODIES
        messages = await asyncio.to_thread(drains.amqp_messages, node.amqp_url, "amqp")
        assert [one[3].decode() for one in messages] == BODIES
        assert await asyncio.to_thread(over_stomp, node) == BODIES
        assert await over_sqs(SqsCalls(node.sqs_url)) == BODIES
        async with redis.from_url(node.redis_url, decode_responses=True) as stream:
            assert [[*fields.values()] for _, fields in await stream.xrange("redis")] == [
                [body] for body in BODIES
            ]
        page = await HttpCaller(node).get("topics/http/records")
        assert [one["value"] for one in page.body["records"]] == BODIES

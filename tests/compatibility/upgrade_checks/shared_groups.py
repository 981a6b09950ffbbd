"""Queues and streams are shared only from version 18 on. Earlier ones stay dedicated and whole."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pika
from redis.asyncio import Redis

from node.local_cluster import LocalCluster
from quorumq import Client
from quorumq.v1.admin_pb2 import PLACEMENT_SHARED


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    sent: dict[str, list[bytes]] = {}

    async def create_and_send(stage: str) -> None:
        """Creates names through two nodes, and sends to all that exist."""
        for node_id in (1, 2):
            node, value = cluster.nodes[node_id], f"{stage} {node_id}".encode()
            sent[f"placed-{stage}-{node_id}"] = []
            await asyncio.to_thread(_publish, node.amqp_url, list(sent), value)
            async with Redis.from_url(node.redis_url, protocol=2) as redis:
                for name, values in sent.items():
                    await redis.xadd(f"{name}-stream", {"value": value})
                    values.append(value)

    await create_and_send("before")
    yield
    await create_and_send("after")
    async with Redis.from_url(cluster.nodes[3].redis_url, protocol=2) as redis:
        for name, values in sent.items():
            for topic in (name, f"{name}-stream"):
                config = (await client.admin.describe_topic(topic)).topic.config
                assert (config.placement == PLACEMENT_SHARED) == ("after" in name), topic
            entries = await redis.xrange(f"{name}-stream")
            assert [fields[b"value"] for _, fields in entries] == values
            assert await asyncio.to_thread(_take_all, cluster.nodes[3].amqp_url, name) == values


def _publish(url: str, queues: list[str], value: bytes) -> None:
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in queues:
            channel.queue_declare(queue, durable=True)
            channel.basic_publish("", queue, value, mandatory=True)


def _take_all(url: str, queue: str) -> list[bytes]:
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        return list(iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None))

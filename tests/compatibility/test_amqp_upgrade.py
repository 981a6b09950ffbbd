"""Tests a rolling upgrade under load from machine version 8 to 9, which AMQP clients need."""

import asyncio

import pika
import pika.exceptions
import pytest

from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import connect
from tests.compatibility.test_upgrade import SETTINGS, outdated, upgrade
from tests.integration.backups import create, restore, values
from tests.integration.queue_load import QueueLoad
from tests.integration.watching import until_none


def declare_exchange(listener):
    with pika.BlockingConnection(pika.URLParameters(f"amqp://{listener}")) as connection:
        connection.channel().exchange_declare("shop", "topic", durable=True)


def route_and_consume(listener):
    """Binds the old queue `orders`, and returns its first two bodies after one more is routed."""
    with pika.BlockingConnection(pika.URLParameters(f"amqp://{listener}")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_bind("orders", "shop", "order.*")
        channel.basic_publish("shop", "order.new", b"from AMQP", mandatory=True)
        deliveries = channel.consume("orders", inactivity_timeout=60)
        return [next(deliveries)[2] for _ in range(2)]


async def test_an_old_queue_can_be_bound_and_consumed_after_the_last_node(release, tmp_path):
    old = release("4639f84")
    async with (
        LocalCluster(environment=old.environment, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("orders")
        await client.admin.create_subscription("orders", "queue", kind="queue")
        await client.send("orders", b"first")
        await create(client, tmp_path)
        listeners = [f"127.0.0.1:{port}" for port in free_ports(3)]

        async with QueueLoad(client, "load", pause_s=0.01).running() as load:
            for node, listener in zip(cluster.nodes.values(), listeners, strict=True):
                assert (await client.admin.get_cluster()).machine_version == 8
                if node.node_id == 3:
                    with pytest.raises(pika.exceptions.AMQPError, match="machine version 9"):
                        await asyncio.to_thread(declare_exchange, listeners[0])
                node.settings["amqp_listen"] = listener
                await upgrade(cluster, client, node.node_id)
                await load.progress(100)
            await until_none(lambda: outdated(cluster, client))
            await load.progress(100)

        await asyncio.to_thread(declare_exchange, listeners[0])
        assert await asyncio.to_thread(route_and_consume, listeners[1]) == [b"first", b"from AMQP"]
        read = await old.program("read_values", cluster.servers, "orders")
        assert read == ["first", "from AMQP"]
        await restore(client, tmp_path, {"orders": "copy"})
        assert await values(client, "copy") == [b"first"]

"""Passes messages between JMS and the native and AMQP clients."""

from __future__ import annotations

import pika
import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.activemq.jms.programs import java_command
from tests.amqp.inbox import PikaInbox
from tests.integration.test_tiered_reads import BODIES, offloaded
from tests.kafka.programs import output_of

TEXT, BINARY = "größe 😀".encode(), b"\x00\xff"


async def test_native_and_amqp_clients_share_queues_with_jms(cluster, client, name) -> None:
    for_native, for_amqp = f"{name}-native", f"{name}-amqp"
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[1].amqp_url)) as connection:
        channel = connection.channel()
        channel.queue_declare(name, durable=True)
        channel.confirm_delivery()
        properties = pika.BasicProperties(content_type="text/plain", headers={"count": 1})
        channel.basic_publish("", name, TEXT, properties)
        async with client.producer(name) as producer:
            await producer.send_and_wait(b"native", key=b"k", headers={"count": 2})

        url = cluster.nodes[2].openwire_url
        shown = output_of(*java_command("jakarta", "Relay", url, name, "2", for_native, for_amqp))
        assert shown.splitlines() == ["text größe 😀 null 1", "bytes native k 2"]

        inbox = PikaInbox(channel, for_amqp)
        _, properties, body = inbox.next()
        assert (body, properties.headers["count"], inbox.next().body) == (TEXT, 7, BINARY)

    async with client.consumer(for_native, "queue") as consumer:
        text, binary = [(await consumer.getmany(1, timeout_ms=45_000))[0] for _ in range(2)]
    assert (text.value, text.key, binary.value) == (TEXT, b"k", BINARY)
    assert {header.name: header.value for header in text.headers}["count"] == 7


@pytest.mark.exhaustive
async def test_jms_receives_an_offloaded_backlog(tmp_path) -> None:
    settings = {"remote_store": str(tmp_path), "retention_interval_ms": 100}
    async with (
        LocalCluster(1, settings=settings, activemq=True) as cluster,
        await connect(cluster.servers) as client,
    ):
        declared = await client.routing.declare_queue("jobs", placement="dedicated")
        await offloaded(client, declared.queue.topic, headers={"count": 1})
        url = cluster.nodes[1].openwire_url
        shown = output_of(*java_command("jakarta", "Relay", url, "jobs", str(len(BODIES))))
        assert shown.splitlines() == [f"bytes {body} null 1" for body in BODIES]

"""Shares queues between AMQP, SQS and native clients, and runs the manual's example."""

from __future__ import annotations

import re

import pika
import pytest

from tests.amqp.inbox import PikaInbox
from tests.client_harness.examples import run_example
from tests.kafka.waiting import until
from tests.sqs import nodes
from tests.tidy.source import ROOT


async def test_a_native_client_shares_a_queue(channels, client, name) -> None:
    channel = channels[0]
    channel.queue_declare(name, durable=True)
    properties = pika.BasicProperties(message_id="m1", headers={"x-key": "k", "count": 7})
    channel.confirm_delivery()
    channel.basic_publish("", name, "from AMQP", properties)
    async with client.consumer(name, "queue") as consumer:
        (record,) = await consumer.getmany(1, timeout_ms=45_000)
        record.ack()
    assert (record.value, record.key, record.subject) == (b"from AMQP", b"k", name)
    headers = {header.name: header.value for header in record.headers}
    assert (headers["message-id"], headers["count"]) == ("m1", 7)

    async with client.producer(name) as producer:
        await producer.send_and_wait(b"native", key=b"k", headers={"count": 8})
    method, properties, body = PikaInbox(channels[1], name).next()
    assert (method.routing_key, properties.headers["count"], body) == (name, 8, b"native")


def test_an_sqs_client_shares_a_queue(cluster, channels, name) -> None:
    sqs, channel = nodes.sqs_clients(cluster)[2], channels[0]
    url = nodes.create(sqs, name)
    channel.queue_bind(name, "amq.topic", f"{name}.*")
    properties = pika.BasicProperties(headers={"origin": "amqp"})
    channel.basic_publish("amq.topic", f"{name}.new", "routed", properties)
    (message,) = nodes.receive(sqs, url, 1)
    assert message["Body"] == "routed"
    assert message["MessageAttributes"]["origin"]["StringValue"] == "amqp"
    nodes.delete(sqs, url, message)

    attributes = {"origin": {"DataType": "String", "StringValue": "sqs"}}
    nodes.send(sqs, url, "sent", MessageAttributes=attributes)
    method, properties, body = PikaInbox(channel, name, auto_ack=False).next()
    assert (properties.headers["origin"], body) == ("sqs", b"sent")
    channel.basic_ack(method.delivery_tag)
    until(lambda: nodes.counts(sqs, url) == (0, 0, 0))


@pytest.mark.parametrize(
    ("path", "number"),
    [("protocols/amqp.md", 0), ("protocols/amqp.md", 1), ("guides/stream-queues.md", 0)],
)
async def test_an_example_prints_the_documented_output(cluster, path: str, number: int) -> None:
    page = (ROOT / "docs" / path).read_text(encoding="utf-8")
    source, expected = re.findall(r"```python\n([^`]*)```\n\n```text\n([^`]*)```", page)[number]
    assert "127.0.0.1:5672" in source
    source = source.replace("127.0.0.1:5672", cluster.nodes[1].amqp_endpoint)
    assert await run_example(source, {}) == expected

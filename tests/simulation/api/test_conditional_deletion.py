"""Checks that `if_empty` spares a queue that holds a message in any state."""

import pytest

from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.naming import durable_queue
from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_fields
from quorumq.v1.records_pb2 import Record
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import Declared, declared
from tests.simulation.api.letters import delete, outcomes
from tests.simulation.destinations.harness import with_destinations


@pytest.mark.parametrize("state", ["delayed", "unacknowledged", "kept"])
@with_api(nodes=1)
async def test_a_message_that_is_not_ready_prevents_the_deletion(cluster, *, state):
    queue = await declared(cluster, delivery_limit=0)
    await queue.publish(Record(delay_ms=600_000 if state == "delayed" else 0))
    held = await queue.get()
    if state == "kept":
        await queue.settle(held, retry={})
        assert await outcomes(queue) == {"waiting": 1}
    with pytest.raises(RequestRefused, match=r"OPERATION_CONFLICT.*not empty"):
        await delete(queue, if_empty=True)
    assert (await delete(queue)).deleted_messages == 1


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("holder", ["getter", "consumer", "transaction"])
@with_amqp(nodes=1)
async def test_a_message_that_the_caller_holds_does_not_count(cluster, *, exclusive, holder):
    channel = await cluster.channel()
    await channel.declare("q", exclusive=exclusive)
    channel.publish("q", b"job")
    if holder == "consumer":
        await channel.consume("q")
        await channel.take()
    else:
        job = await channel.get("q")
    if holder == "transaction":
        await channel.call(m.TxSelect())
        channel.ack(job.delivery_tag)
    await (await channel.client.channel()).call(m.QueueDelete(queue="q", if_empty=True))


@with_amqp(nodes=1)
async def test_a_message_that_another_connection_holds_counts(cluster):
    caller, other = await cluster.channel(), await cluster.channel()
    for name in "q", "unrelated":
        await caller.declare(name)
        caller.publish(name, b"own")
        await caller.get(name)
    other.publish("q", b"job")
    job = await other.get("q")
    with closes("channel", 406, "not empty"):
        await (await caller.client.channel()).call(m.QueueDelete(queue="q", if_empty=True))
    other.ack(job.delivery_tag)
    await other.close()
    await caller.call(m.QueueDelete(queue="q", if_empty=True))


@with_amqp(nodes=1)
async def test_a_delayed_message_of_an_exclusive_queue_counts(cluster):
    channel = await cluster.channel()
    await channel.call(m.QueueDeclare(queue="q", exclusive=True))
    kind = {"x-delayed-type": "fanout"}
    await channel.call(m.ExchangeDeclare(exchange="x", type="x-delayed-message", arguments=kind))
    await channel.call(m.QueueBind(queue="q", exchange="x"))
    delay = join_properties({BasicProperty.HEADERS: encode_fields({"x-delay": 600_000})})
    channel.publish("", b"job", exchange="x", properties=delay)
    with closes("channel", 406, "not empty"):
        await channel.call(m.QueueDelete(queue="q", if_empty=True))


@with_destinations(nodes=1)
async def test_the_messages_of_a_wildcard_subscriber_count(cluster):
    jms = cluster.jms()
    await jms.client.claim_client_id("app")
    await jms.send("topic://news.a", "before")
    await jms.subscribe("topic://news.*", durable_name="all", credit=0)
    await jms.send("topic://news.a", "kept")
    with pytest.raises(RequestRefused, match="not empty"):
        await delete(Declared(cluster, durable_queue("app", "all")), if_empty=True)

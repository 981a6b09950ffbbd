"""Checks that the headers of ActiveMQ and RabbitMQ that affect delivery are honoured or refused."""

import asyncio

import pytest

from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import with_stomp
from tests.simulation.stomp.test_messages import left_in


async def arriving(client):
    return [message.body for message in await client.take_within(1)]


@with_stomp(nodes=1)
async def test_what_cannot_be_honoured_is_refused(cluster):
    client = await cluster.connect()
    for destination, headers, text in (
        ("/topic/t", {"activemq.retroactive": "true"}, "retroactive"),
        ("/queue/q,/topic/t", {"activemq.maximumPendingMessageLimit": 5}, "maximumPending"),
        ("/topic/t", {"durable": "true", "auto-delete": "false"}, "durable"),
        ("/topic/t", {"x-queue-name": "shared"}, "x-queue-name"),
        ("/topic/t", {"x-message-ttl": 5}, "x-message-ttl"),
        ("/queue/q", {"exclusive": "true"}, "exclusive"),
        ("/queue/q", {"activemq.priority": 128}, "activemq.priority is not a 8-bit"),
        ("/exchange/amq.topic/key", {}, "not supported"),
        ("/amq/queue/q", {}, "not supported"),
    ):
        with pytest.raises(StompFailure, match=text):
            await client.subscribe(destination, **headers)
    with pytest.raises(StompFailure, match="no queue matches"):
        await client.publish("/queue/missing.*", b"refused")
    await client.subscribe("/queue/q", activemq={"retroactive": "true"})
    await client.publish("/queue/q", b"kept")
    assert await arriving(client) == [b"kept"]


@with_stomp(nodes=1)
async def test_rabbitmqs_priority_and_prefetch_rank_consumers(cluster):
    low, high = await cluster.connect(), await cluster.connect()
    await low.subscribe("/queue/q")
    await high.subscribe("/queue/q", "client", **{"x-priority": 1_000, "prefetch-count": 2})
    assert await arriving(high) == []
    for body, receiver in ((b"a", high), (b"b", high), (b"c", low)):
        await low.publish("/queue/q", body)
        assert await arriving(receiver) == [body]


@with_stomp(nodes=1)
async def test_no_local_leaves_a_connections_own_messages_in_their_queue(cluster):
    own, other = await cluster.connect(), await cluster.connect()
    await own.subscribe("/queue/q", selector="n = 1 OR n = 2", activemq={"noLocal": "true"})
    await own.publish("/queue/q", b"own", n=1)
    await other.publish("/queue/q", b"foreign", n=1)
    await other.publish("/queue/q", b"unselected", n=3)
    assert await arriving(own) == [b"foreign"]
    await other.subscribe("/queue/q", activemq={"browser": "true", "selector": "n = '3'"})
    assert await arriving(other) == [b"unselected", b""]
    assert await left_in(cluster, "/queue/q") == [b"own", b"unselected"]


@with_stomp(nodes=1)
async def test_other_names_of_a_messages_fields_take_effect(cluster):
    client = await cluster.connect()
    queue = "/queue/Consumer.A.VirtualTopic.t"
    await client.publish(queue, b"plain")
    await client.publish(queue, b"urgent", priority=0, JMSPriority=9)
    await client.publish(queue, b"kept", expires=1, JMSExpiration=0)
    await client.publish(queue, b"expired", JMSExpiration=1, JMSDeliveryMode="PERSISTENT")
    with pytest.raises(StompFailure, match="JMSDeliveryMode"):
        await client.publish(queue, b"refused", JMSDeliveryMode="often")
    await client.subscribe("/queue/ActiveMQ.DLQ")
    (dead,) = await client.take()
    assert (dead.body, dead["original-destination"]) == (b"expired", queue)
    assert await left_in(cluster, queue) == [b"urgent", b"plain", b"kept"]


@with_stomp(nodes=1)
async def test_a_subscription_is_refused_if_its_queue_has_other_settings(cluster):
    client = await cluster.connect()
    for number, settings in enumerate(
        (
            {"x-message-ttl": 0},
            {"x-max-length": 5},
            {"x-dead-letter-exchange": ""},
            {"x-queue-type": "stream", "x-max-age": "1D"},
        )
    ):
        for headers in (settings, settings, {}):
            await client.subscribe(f"/queue/q{number}", **headers)
        await client.subscribe("/queue/plain")
        with pytest.raises(StompFailure, match="exists with another value"):
            await client.subscribe("/queue/plain", **settings)


@with_stomp(nodes=1)
async def test_expiration_is_a_time_to_live_only_in_a_queue_of_rabbitmq(cluster):
    client = await cluster.connect()
    await client.publish("/queue/rabbit", b"text", expiration="12/27", **{"x-max-length": 9})
    await client.publish("/queue/rabbit,/queue/jms", b"number", expiration=1227)
    await asyncio.sleep(2)
    assert await left_in(cluster, "/queue/rabbit") == [b"text"]
    assert await left_in(cluster, "/queue/jms") == [b"number"]

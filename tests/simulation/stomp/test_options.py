"""Checks that the headers of ActiveMQ and RabbitMQ are honoured or reported."""

import asyncio
from contextlib import nullcontext

import pytest

from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import with_stomp
from tests.simulation.stomp.test_messages import left_in


async def arriving(client):
    return [message.body for message in await client.take_within(1)]


@with_stomp(nodes=1)
async def test_what_cannot_be_honoured_is_reported_once(cluster):
    unsupported = {"retroactive": "true", "maximumPendingMessageLimit": 5}
    of_rabbitmq = {"durable": "true", "x-queue-name": "shared", "x-message-ttl": 5}
    invalid = {"x-priority": 2**40, "prefetch-count": -1, "exclusive": "true"}
    invalid |= {"activemq.priority": 128, "activemq.selector": "a ="}
    first, second = await cluster.connect(), await cluster.connect()
    for client in (first, second):
        await client.subscribe("/topic/t", activemq=unsupported, auto_delete="false", **of_rabbitmq)
    await first.subscribe("/queue/q", activemq=unsupported, **invalid)
    await first.publish("/queue/q,/topic/t", b"m")
    assert (await arriving(first), await arriving(second)) == ([b"m", b"m"], [b"m"])
    assert await cluster.ignored(topic="t") == sorted(unsupported | of_rabbitmq)
    assert await cluster.ignored(queue="q") == sorted(invalid)


@with_stomp(nodes=1)
async def test_a_refused_send_without_a_receipt_closes_where_an_original_would(cluster):
    for destination, headers, closes in (
        ("/queue/missing.*", {}, True),
        ("/queue/", {}, True),
        ("/queue/q", {"priority": "high"}, True),
        ("/queue/q", {"AMQ_SCHEDULED_DELAY": "soon"}, True),
        ("/queue/q", {"transaction": "unknown"}, False),
        ("/remote-temp-queue/ID:gone:1", {}, False),
    ):
        client = await cluster.connect()
        with pytest.raises(StompFailure):
            await client.publish(destination, b"answered", **headers)
        client.send("SEND", b"unanswered", destination=destination, **headers)
        with pytest.raises(StompFailure) if closes else nullcontext():
            await client.call("BEGIN", transaction="t")
        assert len(client.errors) == 2


@with_stomp(nodes=1)
async def test_the_message_id_is_enough_to_settle(cluster):
    for version, header in (("1.1", "message-id"), ("1.2", "id")):
        client = await cluster.connect(version=version)
        await client.publish("/queue/q", b"a", b"b")
        await client.subscribe("/queue/q", "client", prefetch_count=1)
        for command in ("NACK", "ACK"):
            (message,) = await client.take()
            await client.call(command, **{header: message["message-id"]})
        await client.call("DISCONNECT")
    assert await left_in(cluster, "/queue/q") == []


@with_stomp(nodes=1)
async def test_rabbitmqs_durable_subscription_is_shared_and_lasts_until_it_is_removed(cluster):
    durable = {"durable": "true", "auto-delete": "false", "x-queue-name": "billing"}
    first, second = await cluster.connect(), await cluster.connect()
    await first.subscribe("/topic/t", x_max_length=2, **durable)
    await first.call("UNSUBSCRIBE", id="s")
    await first.publish("/topic/t", b"evicted", b"a", b"b")
    await first.subscribe("/topic/t", **durable)
    assert await arriving(first) == [b"a", b"b"]
    await second.subscribe("/topic/t", **durable)
    await first.publish("/topic/t", b"once")
    assert await arriving(first) + await arriving(second) == [b"once"]
    for client in (first, second):
        await client.call("UNSUBSCRIBE", id="s", **durable)
    await first.publish("/topic/t", b"missed")
    await first.subscribe("/topic/t", x_expires=1_000, **durable)
    assert await arriving(first) == []

    await second.subscribe("/topic/t")
    await first.call("DISCONNECT")
    directory = cluster.nodes[1].services.api.destinations.directory
    assert directory.queue("default", "durable::t,billing")
    await cluster.until(lambda: not directory.queue("default", "durable::t,billing"), "expiry")
    await second.publish("/topic/t", b"The topic stays.")
    assert await arriving(second) == [b"The topic stays."]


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
    await client.publish(queue, b"odd", JMSDeliveryMode="often", JMSPriority="high")
    await client.subscribe("/queue/ActiveMQ.DLQ")
    (dead,) = await client.take()
    assert (dead.body, dead["original-destination"]) == (b"expired", queue)
    assert await left_in(cluster, queue) == [b"urgent", b"plain", b"kept", b"odd"]


@with_stomp(nodes=1)
async def test_expiration_is_a_time_to_live_only_in_a_queue_of_rabbitmq(cluster):
    client = await cluster.connect()
    await client.publish("/queue/rabbit", b"text", expiration="12/27", **{"x-max-length": 9})
    await client.publish("/queue/rabbit,/queue/jms", b"number", expiration=1227)
    await asyncio.sleep(2)
    assert await left_in(cluster, "/queue/rabbit") == [b"text"]
    assert await left_in(cluster, "/queue/jms") == [b"number"]

"""A queue that drops its head keeps the messages for which a consumer has room, as in RabbitMQ."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.consumers import QUIET_S, numbers, qos, received
from tests.simulation.amqp.harness import with_amqp

QUORUM = {"x-queue-type": "quorum"}


async def consuming(cluster, arguments, *, prefetch):
    channel = await cluster.channel()
    await channel.declare("jobs", arguments, durable=True)
    await qos(channel, prefetch)
    await channel.consume("jobs")
    await asyncio.sleep(QUIET_S)
    return channel


@pytest.mark.parametrize("limit", [{"x-max-length": 2}, {"x-max-length-bytes": 2}])
@with_amqp(nodes=1)
async def test_a_requeued_message_returns_to_its_consumer(cluster, *, limit):
    channel = await consuming(cluster, QUORUM | limit, prefetch=1)
    for body in (b"0", b"1", b"2"):
        channel.publish("jobs", body)
    for _ in range(3):
        (held,) = await received(channel)
        assert (held.body, await channel.count("jobs")) == (b"0", 2)
        channel.send(m.BasicReject(delivery_tag=held.delivery_tag, requeue=True))


@with_amqp(nodes=1)
async def test_a_requeued_message_is_dropped_if_no_consumer_has_room(cluster):
    channel = await consuming(cluster, QUORUM | {"x-max-length": 1}, prefetch=1)
    channel.publish("jobs", b"0")
    channel.publish("jobs", b"1")
    assert numbers(await received(channel)) == [0]
    fetched = await channel.get("jobs")
    channel.publish("jobs", b"2")
    assert await channel.count("jobs") == 1
    channel.send(m.BasicReject(delivery_tag=fetched.delivery_tag, requeue=True))
    await asyncio.sleep(1 + QUIET_S)
    assert await channel.count("jobs") == 1
    assert (await channel.get("jobs")).body == b"2"


@pytest.mark.parametrize("limit", ["x-max-length", "x-message-ttl"])
@with_amqp(nodes=1)
async def test_a_queue_without_room_passes_dead_letters_to_its_consumer(cluster, *, limit):
    channel = await consuming(cluster, QUORUM | {limit: 0}, prefetch=2)
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "jobs"}
    await channel.declare("expiring", {"x-message-ttl": 0, **route})
    for number in range(3):
        channel.publish("expiring", b"%d" % number)
        assert numbers(await received(channel)) == ([number] if number < 2 else [])
    assert await channel.count("jobs") == 0

"""Tests that a client can declare its auto-delete queue and exchange again at once."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.tiers import tiered


def is_gone(cluster):
    return not any(
        broker.catalog.exchanges or broker.catalog.object_by_name("queue", "default/display")
        for broker in cluster.brokers()
    )


async def subscribe(channel, **flags):
    """Returns the consumer's tag, once a message has shown that the whole topology works."""
    for exchange in ("feed", "prices"):
        await channel.call(m.ExchangeDeclare(exchange=exchange, type="fanout", auto_delete=True))
    await channel.declare("display", auto_delete=True, **flags)
    await channel.call(m.ExchangeBind(destination="prices", source="feed"))
    await channel.call(m.QueueBind(queue="display", exchange="prices"))
    tag = await channel.consume("display", no_ack=True)
    channel.publish("", b"42", exchange="feed")
    assert (await channel.take())[0].body == b"42"
    return tag


@pytest.mark.exhaustive
@pytest.mark.parametrize("exclusive", [False, True])
@with_amqp
async def test_the_queue_and_its_exchanges_are_gone_when_the_departure_is_confirmed(
    cluster, *, exclusive
):
    departures = (
        lambda channel, tag: channel.call(m.BasicCancel(consumer_tag=tag)),
        lambda channel, _: channel.close(),
        lambda channel, _: channel.client.close(),
    )
    for number in range(9):
        channel = await cluster.channel(number % 3 + 1)
        await departures[number // 3](channel, await subscribe(channel, exclusive=exclusive))
        assert is_gone(cluster)


@pytest.mark.exhaustive
@pytest.mark.parametrize("exclusive", [False, True])
@with_amqp
async def test_a_client_starts_again_on_any_node_after_its_socket_broke(cluster, *, exclusive):
    for node_id in (1, 1, 2, 2, 3, 3, 1, 3, 2, 1):
        channel = await cluster.channel(node_id)
        await subscribe(channel, exclusive=exclusive)
        channel.client.drop()


@pytest.mark.exhaustive
@pytest.mark.parametrize("exclusive", [True, False])
@with_amqp
async def test_a_client_starts_again_after_its_node_was_killed(cluster, *, exclusive):
    await subscribe(await cluster.channel(1), exclusive=exclusive)
    await cluster.nodes[1].crash()
    channel = await cluster.channel(2)
    await subscribe(channel, exclusive=exclusive)
    await asyncio.sleep(30)
    assert (await channel.declare("display", passive=True)).consumer_count == 1


@pytest.mark.longer
@with_amqp
async def test_the_queue_stays_until_its_last_consumer_on_any_node_has_gone(cluster):
    channels = [await cluster.channel(node_id) for node_id in (1, 1, 2)]
    await subscribe(channels[0])
    for channel in channels[1:]:
        await channel.consume("display")
    observer = await cluster.channel(3)
    for left, channel in zip((3, 2, 1), channels, strict=True):
        assert (await observer.declare("display", passive=True)).consumer_count == left
        await channel.close()
    with closes("channel", 404):
        await observer.call(m.ExchangeDeclare(exchange="prices", passive=True))


@pytest.mark.longer
@pytest.mark.parametrize("steps_before_the_loss", tiered([2, 1, 3]))
@with_amqp
async def test_a_declaration_outlasts_a_loss_that_is_noticed_late(
    cluster, *, steps_before_the_loss
):
    steps = [
        m.ExchangeDeclare(exchange="prices", type="fanout", auto_delete=True),
        m.QueueDeclare(queue="display", auto_delete=True),
        m.QueueBind(queue="display", exchange="prices"),
        m.BasicConsume(queue="display"),
    ]
    old, new = await cluster.channel(1), await cluster.channel(2)
    await subscribe(old)
    for number, step in enumerate(steps):
        if number == steps_before_the_loss:
            old.client.drop()
            await asyncio.sleep(1)
        await new.call(step)
    new.publish("", b"43", exchange="prices")
    assert (await new.take())[0].body == b"43"
    new.client.drop()
    await cluster.until(lambda: is_gone(cluster), "the deletion", within_s=1)


@with_amqp(nodes=1)
async def test_a_declaration_without_a_consumer_keeps_the_queue_only_briefly(cluster):
    channel = await cluster.channel(1)
    tag = await subscribe(channel)
    await channel.declare("display", auto_delete=True)
    await channel.call(m.BasicCancel(consumer_tag=tag))
    assert is_gone(cluster)
    await subscribe(channel)
    await channel.declare("display", auto_delete=True)
    channel.client.drop()
    await cluster.until(lambda: is_gone(cluster), "the deletion", within_s=4)

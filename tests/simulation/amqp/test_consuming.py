"""Checks the methods with which AMQP clients receive and settle messages."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.consumers import QUIET_S, fill, numbers, qos, received
from tests.simulation.amqp.harness import with_amqp


async def check_prefetch_and_settling(channel, queue):
    await qos(channel, 3)
    tag = await channel.consume(queue)
    assert tag.startswith("amq.ctag-")
    first = await received(channel)
    assert [(one.delivery_tag, one.consumer_tag, one.redelivered) for one in first] == [
        (number, tag, False) for number in (1, 2, 3)
    ]
    channel.ack(2, multiple=True)
    assert numbers(await received(channel)) == [3, 4]
    channel.send(m.BasicReject(delivery_tag=4, requeue=True))
    (again,) = await received(channel)
    assert (again.body, again.redelivered, again.delivery_tag) == (b"3", True, 6)
    await qos(channel, 5)  # It applies to the running consumer.
    assert numbers(await received(channel)) == [5, 6]
    channel.send(m.BasicNack(delivery_tag=5, multiple=True, requeue=False))
    assert numbers(await received(channel)) == [7, 8]
    await channel.call(m.BasicRecover(requeue=True))
    recovered = await received(channel)
    assert numbers(recovered) == [3, 5, 6, 7, 8]
    assert all(one.redelivered for one in recovered)
    await channel.call(m.BasicCancel(consumer_tag=tag))
    channel.ack(recovered[0].delivery_tag)
    assert await received(channel) == []
    assert await channel.count(queue) == 3


async def check_get(channel, queue):
    first, second = await channel.get(queue), await channel.get(queue, no_ack=True)
    assert (first.body, first.message_count, first.routing_key) == (b"0", 2, queue)
    assert (second.body, second.message_count, second.delivery_tag) == (b"1", 1, 2)
    await asyncio.sleep(15)  # The first is held beyond the session timeout.
    assert await channel.count(queue) == 1
    channel.send(m.BasicNack(delivery_tag=1, requeue=True))
    again = await channel.get(queue)
    assert (again.body, again.redelivered) == (b"0", True)
    assert not (await channel.get(queue)).redelivered
    assert await channel.get(queue) is None


async def check_transaction(channel, queue):
    await channel.call(m.TxSelect())
    await qos(channel, 1)
    await channel.consume(queue)
    assert numbers(await received(channel)) == [0]
    channel.ack(1)
    assert await received(channel) == []
    await channel.call(m.TxRollback())
    channel.ack(1)
    await channel.call(m.TxCommit())
    assert numbers(await received(channel)) == [1]
    channel.ack(2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("exclusive", [False, True])
@with_amqp
async def test_consuming_settling_and_closing(cluster, *, exclusive):
    client = await cluster.connect(2)
    observer = await client.channel()
    for check, count, left in (
        (check_prefetch_and_settling, 12, [5, 6, 7, 8, 9, 10, 11]),
        (check_get, 3, [0, 2]),
        (check_transaction, 3, [1, 2]),
    ):
        channel, queue = await client.channel(), check.__name__
        await fill(channel, queue, count, exclusive=exclusive)
        await check(channel, queue)
        await channel.close()
        assert numbers([await observer.get(queue) for _ in left]) == left
        assert await observer.get(queue) is None


@pytest.mark.longer
@with_amqp
async def test_errors_close_what_they_close_in_rabbitmq(cluster):
    owner = await cluster.channel(1)
    await fill(owner, "q", 1)
    await owner.declare("mine", exclusive=True)
    await owner.declare("taken")
    await owner.declare("single", {"x-single-active-consumer": True})
    tag = await owner.consume("taken", exclusive=True)
    once = m.BasicConsume(queue="q", consumer_tag="c", nowait=True)
    requeue = m.BasicReject(delivery_tag=1, requeue=True)
    replies = m.BasicConsume(queue="amq.rabbitmq.reply-to", no_ack=True, nowait=True)
    for scope, code, node_id, *methods in (
        ("channel", 406, 1, m.BasicAck(delivery_tag=1)),
        ("channel", 406, 1, m.BasicNack(delivery_tag=9, multiple=True)),
        ("channel", 406, 1, m.BasicGet(queue="q"), requeue, requeue),
        ("channel", 404, 1, m.BasicConsume(queue="missing")),
        ("channel", 404, 1, m.BasicGet(queue="missing")),
        ("channel", 405, 2, m.BasicConsume(queue="mine")),
        ("channel", 403, 1, m.BasicConsume(queue="taken")),
        ("channel", 403, 2, m.BasicConsume(queue="taken")),
        ("channel", 403, 1, m.BasicConsume(queue="single", exclusive=True)),
        ("channel", 403, 3, once, m.BasicConsume(queue="q", exclusive=True)),
        ("channel", 406, 1, m.BasicConsume(queue="q", arguments={"x-priority": "high"})),
        ("channel", 406, 1, m.BasicConsume(queue="amq.rabbitmq.reply-to")),
        ("channel", 406, 1, replies, replies),
        ("connection", 530, 1, once, once),
        ("connection", 540, 1, m.BasicQos(prefetch_size=1)),
        ("connection", 540, 1, m.BasicRecover(requeue=False)),
    ):
        channel = await cluster.channel(node_id)
        channel.send(*methods)
        with closes(scope, code):
            await channel.failure()
    await owner.call(m.BasicCancel(consumer_tag=tag))
    await (await cluster.channel(2)).consume("taken", exclusive=True)
    await asyncio.sleep(QUIET_S)
    assert await owner.count("q") == 1


@pytest.mark.longer
@with_amqp
async def test_consumers_take_turns_and_learn_of_a_deletion(cluster):
    channels = [await cluster.channel(1) for _ in range(3)]
    silent, publisher = await cluster.channel(2, capabilities=()), await cluster.channel(3)
    await publisher.declare("q")
    tags = [await channel.consume("q", no_ack=True) for channel in channels]
    for number in range(9):
        publisher.publish("q", b"%d" % number)
    assert [numbers(await received(one)) for one in channels] == [
        [0, 3, 6],
        [1, 4, 7],
        [2, 5, 8],
    ]
    await qos(silent, 2)
    await silent.consume("q", arguments={"x-priority": 5})
    await asyncio.sleep(QUIET_S)
    for number in range(3):
        publisher.publish("q", b"%d" % number)
    assert numbers(await received(silent)) == [0, 1]
    assert (await publisher.declare("q")).consumer_count == 4
    await publisher.call(m.QueueDelete(queue="q"))
    async with asyncio.timeout(3):
        for channel, tag in zip(channels, tags, strict=True):
            assert (await channel.take(kind=m.BasicCancel))[0].consumer_tag == tag
    silent.ack(2, multiple=True)
    await fill(silent, "q", 1)
    assert silent.events == []


@pytest.mark.longer
@with_amqp
async def test_a_higher_priority_becomes_active_once_all_deliveries_are_settled(cluster):
    channels = [await cluster.channel(node_id) for node_id in (1, 1, 2)]
    arguments = {"x-single-active-consumer": True, "x-queue-type": "quorum"}
    await fill(channels[0], "q", 6, arguments=arguments)
    low, middle, high = channels
    for channel in channels:
        await qos(channel, 2)
    await low.consume("q")
    assert numbers(await received(low)) == [0, 1]
    await middle.consume("q", arguments={"x-priority": 1})
    await high.consume("q", arguments={"x-priority": 5})
    low.ack(1)
    assert [await received(one) for one in channels] == [[], [], []]
    low.ack(2)
    assert numbers(await received(high)) == [2, 3]
    await high.close()
    assert numbers(await received(middle)) == [2, 3]
    assert not low.pending()


@with_amqp
async def test_a_single_active_consumer_hands_over_in_order(cluster):
    channels = [await cluster.channel(node_id) for node_id in (1, 1, 2)]
    await fill(channels[0], "q", 4, arguments={"x-single-active-consumer": True})
    for channel in channels:
        await qos(channel, 2)
        await channel.consume("q")
    for first in range(3):
        active = channels.pop(0)
        assert numbers(await received(active)) == [first, first + 1]
        assert not any(standby.pending() for standby in channels)
        await qos(active, 1)
        active.ack(1)
        await active.close()

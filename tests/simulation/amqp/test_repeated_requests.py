"""Checks that requests which usually write nothing stay right when something has changed."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.entries.harness import leading


@pytest.mark.exhaustive
@with_amqp(nodes=3)
async def test_repeated_declarations_restore_what_another_node_has_deleted(cluster):
    channels = [await cluster.channel(node_id) for node_id in cluster.nodes]
    deletions = [
        m.ExchangeDelete(exchange="e"),
        m.QueueDelete(queue="t"),
        m.QueueUnbind(queue="t", exchange="e", routing_key="k"),
    ]
    for number in range(9):
        publisher, deleter = channels[number % 3], channels[(number + 1) % 3]
        await publisher.call(m.ExchangeDeclare(exchange="e", type="direct"))
        await publisher.declare("t")
        await publisher.call(m.QueueBind(queue="t", exchange="e", routing_key="k"))
        publisher.publish("k", b"%d" % number, exchange="e")
        assert (await publisher.declare("t")).message_count == 1
        assert (await publisher.get("t", no_ack=True)).body == b"%d" % number
        await deleter.call(deletions[number // 3])


@pytest.mark.longer
@with_amqp(nodes=3)
async def test_a_consumer_that_has_left_is_not_counted_after_its_node_has_died(cluster):
    await (await cluster.channel()).declare("t", durable=True)
    node_id, _ = leading(cluster, "t")
    channel = await cluster.channel(node_id)
    tags = [await channel.consume("t") for _ in range(3)]
    await asyncio.sleep(0.1)
    await channel.call(m.BasicCancel(consumer_tag=tags[0]))
    assert (await channel.declare("t", passive=True)).consumer_count == 2
    await asyncio.sleep(0.4)
    await cluster.nodes[node_id].crash()
    other = await cluster.channel(node_id % 3 + 1)
    assert (await other.declare("t", passive=True)).consumer_count == 2
    with closes("channel", 403):
        await other.consume("t", exclusive=True)

"""Checks that a waiting message precedes the response to ConsumerInfo, on slow links."""

import asyncio
from unittest.mock import patch

import pytest

from node.messaging.queues.replicated.views import QueueViews
from node.protocols.activemq.openwire import commands as c
from tests.simulation.network import NetworkFaults
from tests.simulation.openwire.harness import with_openwire

QUEUE = c.WireQueue("q")
LINK_S = 0.01


def slow_down(cluster):
    cluster.network.faults = NetworkFaults(delay_ms_min=1000 * LINK_S, delay_ms_max=1000 * LINK_S)


on_slow_links = with_openwire(nodes=3, prepare=slow_down)


async def receive_at_once(client, destination=QUEUE, **fields):
    """Does what `JmsTemplate.receive` does, without any timeout."""
    consumer = await client.consume(destination, **fields)
    first = consumer.dispatches[0] if consumer.dispatches else None
    if first is not None:
        consumer.ack([first])
    consumer.close(first)
    return first and first.message.content[4:].decode()


async def opening_s(client, **fields):
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    consumer = await client.consume(QUEUE, **fields)
    assert not consumer.dispatches
    return loop.time() - began_at


@pytest.mark.longer
@pytest.mark.parametrize("selector", ["", "n = {}"])
@on_slow_links
async def test_a_new_consumer_has_a_waiting_message_at_once_on_any_node(cluster, *, selector):
    sender = await cluster.connect()
    for number in range(12):
        await sender.send(QUEUE, str(number), properties={"n": number})
    for number in range(0, 12, 2):
        client = await cluster.connect(number % 3 + 1)
        for wanted in (number, number + 1):
            found = await receive_at_once(client, selector=selector.format(wanted))
            assert found == str(wanted)
        await client.close()
    assert await receive_at_once(sender) is None


@pytest.mark.longer
@on_slow_links
async def test_that_holds_for_patterns_durable_subscribers_and_temporary_queues(cluster):
    client, topic = await cluster.connect(2, client_id="app"), c.WireTopic("t")
    temporary = await client.temporary()
    assert await receive_at_once(client, topic, subscription_name="s") is None
    assert await receive_at_once(client, c.WireQueue("a.empty")) is None
    for destination in (topic, c.WireQueue("a.full"), temporary):
        await client.send(destination, "x")
    assert await receive_at_once(client, topic, subscription_name="s") == "x"
    assert await receive_at_once(client, c.WireQueue("a.*"), prefetch=1) == "x"
    assert await receive_at_once(client, temporary) == "x"


@pytest.mark.parametrize("reason", ["held", "selector", "standby", "group"])
@on_slow_links
async def test_a_consumer_for_which_nothing_is_ready_opens_in_a_few_round_trips(cluster, *, reason):
    first = await cluster.connect()
    texts = ["a"] if reason == "held" else ["a", "b", "c"]
    await first.send(QUEUE, *texts, group_id="g" if reason == "group" else None)
    await (await first.consume(QUEUE, 1, is_exclusive=reason == "standby")).receive()
    await asyncio.sleep(0.5)
    for node_id in cluster.nodes:
        client = await cluster.connect(node_id)
        selector = "n = 1" if reason == "selector" else None
        assert await opening_s(client, selector=selector) < 20 * LINK_S


@pytest.mark.longer
@on_slow_links
async def test_the_wait_is_bounded_and_holds_up_no_other_command(cluster):
    client = await cluster.connect()
    assert await receive_at_once(client) is None
    with patch.object(QueueViews, "_leader", lambda *_, **__: asyncio.Future()):
        opening = asyncio.ensure_future(opening_s(client))
        await asyncio.sleep(0.3)
        await client.sync()
        assert not opening.done()
        assert await opening < 1 + 20 * LINK_S

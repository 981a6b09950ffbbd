"""Checks that orderly restarts do not move prefetched messages toward a dead-letter queue."""

import asyncio

import pytest

from node.protocols.activemq.openwire import commands as c
from node.protocols.amqp import methods as m
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.amqp.consumers import fill, queue_of
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.openwire.harness import with_openwire
from tests.simulation.stomp.harness import with_stomp

QUEUE = c.WireQueue("q")
each_size = pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.longer)])


async def restarts(cluster):
    """Restarts each node, and then the first again. Yields when the first is back."""
    for node_id in (*cluster.nodes, 1):
        await cluster.nodes[node_id].stop()
        cluster.nodes[node_id].start()
        await asyncio.sleep(12)  # A session that was left behind has timed out by now.
        if node_id == 1:
            yield


@pytest.mark.longer
@each_size
@with_openwire
async def test_only_the_messages_that_a_jms_application_has_seen_count(cluster, *, nodes):
    client = await cluster.connect(is_fault_tolerant=True)
    await client.send(QUEUE, *"abcde")
    consumer = await client.consume(QUEUE)
    consumer.ack(await consumer.take(2), c.AckType.DELIVERED)
    await consumer.take(3)
    await client.sync()
    async for _ in restarts(cluster):
        await cluster.fail_over(client, 1)
        assert [one.redeliveries for one in await consumer.take(5)] == [1, 1, 0, 0, 0]
    assert await consumer.rest() == []


@pytest.mark.longer
@each_size
@with_stomp
async def test_the_messages_of_a_stomp_client_do_not_count(cluster, *, nodes):
    client = await cluster.connect()
    await client.publish("/queue/q", b"a", b"b")
    await client.subscribe("/queue/q", "client")
    await client.take(2)
    async for _ in restarts(cluster):
        client = await cluster.connect()
        await client.subscribe("/queue/q", "client")
        assert not any("redelivered" in one.headers for one in await client.take(2))


@pytest.mark.longer
@each_size
@with_amqp
async def test_amqp_messages_are_flagged_but_keep_their_delivery_limit(cluster, *, nodes):
    channel = await cluster.channel(1)
    await fill(channel, "q", 3, arguments={"x-delivery-limit": 0})
    await channel.consume("q")
    await channel.take(3)
    async for _ in restarts(cluster):
        channel = await cluster.channel(1)
        await channel.consume("q")
        assert all(one.redelivered for one in await channel.take(3))
    histories = [lease.history for lease in queue_of(cluster).leases.values()]
    assert {(one.delivery_count, one.failed_attempts) for one in histories} == {(2, 0)}
    await channel.call(m.ChannelClose(reply_code=200))
    assert queue_of(cluster).dropped.attempt_limit == 3


@each_size
@with_amqp
async def test_a_native_consumer_keeps_its_records(cluster, *, nodes):
    async with await ClusterBackend(cluster).connect() as client:
        queue = (await client.routing.declare_queue("q", delivery_limit=0)).queue
        for value in (b"a", b"b", b"c"):
            await client.send("q", value)
        async with client.consumer(queue.topic, queue.subscription) as consumer:
            (await anext(consumer)).ack()
            async for _ in restarts(cluster):
                assert queue_of(cluster).dropped.attempt_limit == 0
            for value in (b"b", b"c"):
                record = await anext(consumer)
                assert (record.value, record.delivery_count) == (value, 1)
                record.ack()
                await record.settled()

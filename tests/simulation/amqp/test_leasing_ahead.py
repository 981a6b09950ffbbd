"""Checks leasing ahead for `basic.get`, and for queues with a TTL or a delivery limit."""

import asyncio

import pytest

from node.delivery.queue.scheduling.lease_ahead import TICK_S
from node.protocols.amqp import methods as m
from tests.simulation.amqp.consumers import (
    QUIET_S,
    buffered_bytes,
    fill,
    hurry,
    numbers,
    qos,
    queue_of,
    work,
)
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.declared import Declared


@pytest.mark.longer
@pytest.mark.parametrize("no_ack", [False, pytest.param(True, marks=pytest.mark.longer)])
@with_amqp
async def test_gets_share_entries_and_end_exactly(cluster, *, no_ack):
    async def poll(channel, count):
        messages = []
        for _ in range(count):
            messages.append(await channel.get("q", no_ack=no_ack))
            await asyncio.sleep(0.001)
            if not no_ack:
                channel.ack(messages[-1].delivery_tag)
        return messages

    channel = await cluster.channel(1)
    await fill(channel, "q", 240)
    group = cluster.leader(Declared(cluster, "q").group_id).group
    seen = await poll(channel, 100)
    index = group.last_index
    seen += await poll(channel, 100)
    assert group.last_index - index < 40
    await asyncio.sleep(4 * TICK_S)
    assert queue_of(cluster).leased_records == 0
    seen += await poll(channel, 40)
    assert numbers(seen) == list(range(240))
    assert not any(message.redelivered for message in seen)
    assert [message.message_count > 0 for message in seen] == [True] * 239 + [False]
    assert await channel.get("q") is None


@pytest.mark.longer
@with_amqp
async def test_a_message_that_expires_on_the_node_is_not_delivered(cluster):
    worker = await cluster.channel(1)
    await fill(worker, "q", 600, arguments={"x-message-ttl": 1_000})
    await qos(worker, 1)
    now = cluster.leader(Declared(cluster, "q").group_id).store.stamp
    expiry_ms = max(row.history.expires_at_ms for row in queue_of(cluster).waiting.values())
    await worker.consume("q")
    done = 0
    while now().wall_time_ms < expiry_ms - 40:
        done += len(await work(worker, 1, job_s=0.004))
    (held,) = await worker.take()
    assert buffered_bytes(cluster, 1) > 0
    await asyncio.sleep((expiry_ms + 1 - now().wall_time_ms) / 1000)
    worker.ack(held.delivery_tag)
    await asyncio.sleep(QUIET_S + 1)
    assert not worker.pending()
    assert queue_of(cluster).dropped.ttl == 600 - done - 1


@pytest.mark.longer
@with_amqp
async def test_leasing_ahead_costs_a_message_one_delivery_at_most(cluster):
    last = await cluster.channel(3)
    await fill(last, "q", 400, size=20, arguments={"x-delivery-limit": 1})
    first = await cluster.channel(1)
    await qos(first, 1)
    await first.consume("q")
    await hurry(cluster, first, 1)
    await first.close()
    rows = queue_of(cluster).waiting.values()
    assert sum(row.bits.bit_count() for row in rows if row.history.delivery_count) <= 1

    holder = await cluster.channel(1)
    waiting = await last.count("q")
    await holder.consume("q")
    await holder.take(waiting)
    await holder.close()
    second = await cluster.channel(2)
    await qos(second, 1)
    await second.consume("q")
    for _ in range(100):
        assert (await work(second, 1, job_s=0.002))[0].redelivered
        assert buffered_bytes(cluster, 2) == 0
    await second.call(m.ChannelClose(reply_code=200))
    assert queue_of(cluster).dropped.attempt_limit <= 2

"""Checks leasing ahead for `basic.get`, for counts, and under the settings of a queue."""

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


@pytest.mark.exhaustive
@pytest.mark.parametrize("no_ack", [False, True])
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


@pytest.mark.exhaustive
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


@pytest.mark.exhaustive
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


@pytest.mark.longer
@pytest.mark.parametrize("overflow", ["reject-publish", "drop-head"])
@with_amqp
async def test_a_burst_exceeds_a_length_limit_only_by_what_is_leased_ahead(cluster, *, overflow):
    worker, publisher = await cluster.channel(1), await cluster.channel(2)
    arguments = {"x-max-length": 100, "x-overflow": overflow}
    await fill(publisher, "q", 100, size=50, arguments=arguments)
    await publisher.call(m.ConfirmSelect())
    await qos(worker, 1)
    await worker.consume("q")
    await hurry(cluster, worker, 1)
    for _ in range(200):
        publisher.publish("q", b"-1")
    await asyncio.sleep(QUIET_S)
    assert buffered_bytes(cluster, 1) == 0
    assert 100 <= await publisher.count("q") <= (100 if overflow == "drop-head" else 125)


@pytest.mark.longer
@with_amqp
async def test_the_next_single_active_consumer_continues_in_order(cluster):
    first, second = await cluster.channel(1), await cluster.channel(2)
    await fill(first, "q", 300, size=20, arguments={"x-single-active-consumer": True})
    for channel in first, second:
        await qos(channel, 1)
        await channel.consume("q")
    seen = await hurry(cluster, first, 1)
    await first.until(first.pending)
    assert not second.pending()
    await first.close()
    seen += await work(second, 300 - len(seen))
    assert numbers(seen) == list(range(300))
    assert sum(message.redelivered for message in seen) == 1


@pytest.mark.exhaustive
@with_amqp
async def test_a_worker_reads_the_exact_depth_and_keeps_leasing_ahead(cluster):
    worker = await cluster.channel(1)
    await fill(worker, "q", 200, size=20)
    await qos(worker, 1)
    await worker.consume("q")
    buffered = []
    for left in reversed(range(200)):
        (message,) = await worker.take()
        assert await worker.count("q") == left
        buffered.append(buffered_bytes(cluster, 1))
        worker.ack(message.delivery_tag)
    assert sum(map(bool, buffered)) > 100


@pytest.mark.exhaustive
@with_amqp
async def test_concurrent_gets_and_counts_share_entries(cluster):
    async def poll(channel):
        for _ in range(50):
            message = await channel.get("q")
            seen.append(message)
            channel.ack(message.delivery_tag)
            depth_max = 400 - len(seen)
            depth = await channel.count("q")
            assert 400 - len(seen) - len(channels) <= depth <= depth_max

    seen = []
    channels = [await cluster.channel(1) for _ in range(8)]
    await fill(channels[0], "q", 400)
    group = cluster.leader(Declared(cluster, "q").group_id).group
    first_index = group.last_index
    await asyncio.gather(*map(poll, channels))
    assert sorted(numbers(seen)) == list(range(400))
    assert group.last_index - first_index < 100

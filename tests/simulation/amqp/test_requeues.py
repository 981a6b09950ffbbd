"""Checks that requeues keep their place and their count, although they are leased again at once."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.consumers import (
    buffered_bytes,
    fill,
    hurry,
    numbers,
    qos,
    queue_of,
    received,
    work,
)
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.declared import Declared
from tests.simulation.shared.harness import lead_on

QUORUM = {"x-queue-type": "quorum"}
ARGUMENTS = [
    QUORUM,
    {"x-max-length": 300, "x-message-ttl": 60_000},
    {"x-single-active-consumer": True},
    {"x-max-priority": 3},
    {"x-delivery-limit": 2},
]


def requeue(channel, message):
    channel.send(m.BasicNack(delivery_tag=message.delivery_tag, requeue=True))


def leader_of(cluster):
    return cluster.leader(Declared(cluster, "q").group_id)


def leader_id_of(cluster):
    group_id = Declared(cluster, "q").group_id
    return next(one.router.node_id for one in cluster.brokers() if one.router.led_here(group_id))


async def work_in_order(cluster, channel, wanted):
    """Requeues some messages once or twice, and returns how many requeues that made."""
    requeues = 0
    for number in wanted:
        failures = cluster.random.choice([0] * 8 + [1, 2])
        for attempt in range(failures + 1):
            (message,) = await channel.take()
            assert (int(message.body), message.redelivered) == (number, attempt > 0)
            await asyncio.sleep(0.001)
            if attempt < failures:
                requeue(channel, message)
        channel.ack(message.delivery_tag)
        requeues += failures
    return requeues


@pytest.mark.exhaustive
@pytest.mark.parametrize("arguments", ARGUMENTS)
@with_amqp
async def test_a_requeued_message_comes_next_while_the_queue_changes(cluster, *, arguments):
    async def publish():
        for number in range(150, 300):
            publisher.publish("q", b"%d" % number)
            await asyncio.sleep(0.005)

    async def move_leader():
        await asyncio.sleep(0.3)
        await lead_on(cluster, leader_of(cluster).raft.group_id, leader_id_of(cluster) % 3 + 1)

    publisher, worker = await cluster.channel(1), await cluster.channel(2)
    await fill(publisher, "q", 150, arguments=arguments, durable=True)
    await qos(worker, 1)
    await worker.consume("q")
    requeues, _, _ = await asyncio.gather(
        work_in_order(cluster, worker, range(300)), publish(), move_leader()
    )
    assert requeues > 30
    assert not await received(worker)
    assert queue_of(cluster).done_below == 300
    assert queue_of(cluster).dropped.attempt_limit == 0


@pytest.mark.exhaustive
@with_amqp
async def test_a_requeue_survives_the_death_of_the_leader_at_any_moment(cluster):
    channel = await cluster.channel(1)
    await fill(channel, "q", 900, size=20, arguments=QUORUM, durable=True)
    done = 0
    for pause_s in (0, 0.001, 0.003):
        leader_id = leader_id_of(cluster)
        worker = await cluster.channel(leader_id % 3 + 1)
        await qos(worker, 1)
        await worker.consume("q")
        done += len(await hurry(cluster, worker, leader_id % 3 + 1))
        requeue(worker, *await worker.take())
        await asyncio.sleep(pause_s)
        await cluster.nodes[leader_id].crash()
        messages = await work(worker, 20)
        assert numbers(messages) == list(range(done, done + 20))
        assert [message.redelivered for message in messages] == [True] + [False] * 19
        done += 20
        tag = (await worker.take())[0].consumer_tag
        await worker.call(m.BasicCancel(consumer_tag=tag))
        worker.ack(0, multiple=True)
        done += 1
        await worker.close()
        cluster.nodes[leader_id].start()
        await asyncio.sleep(2)


@with_amqp
async def test_several_requeues_return_in_the_order_of_the_queue(cluster):
    worker = await cluster.channel(1)
    await fill(worker, "q", 20)
    await qos(worker, 5)
    await worker.consume("q")
    held = await worker.take(5)
    for index in (3, 0, 4):
        requeue(worker, held[index])
    worker.ack(held[1].delivery_tag)
    assert numbers(await received(worker)) == [0, 3, 4, 5]


@pytest.mark.exhaustive
@with_amqp
async def test_workers_on_all_nodes_use_no_more_attempts_than_they_requeue(cluster):
    async def serve(channel):
        await qos(channel, 1)
        await channel.consume("q")
        while True:
            (message,) = await channel.take()
            number = int(message.body)
            deliveries[number] += 1
            await asyncio.sleep(0.001)
            if number % 10 == 0 and deliveries[number] < 4:
                requeue(channel, message)
            else:
                channel.ack(message.delivery_tag)

    deliveries = [0] * 600
    channels = [await cluster.channel(node_id) for node_id in (1, 1, 2, 3)]
    await fill(channels[0], "q", 600, arguments={"x-delivery-limit": 3})
    workers = [asyncio.create_task(serve(channel)) for channel in channels]
    await cluster.until(lambda: queue_of(cluster).done_below == 600, "drained queue")
    assert deliveries == [1 if number % 10 else 4 for number in range(600)]
    assert [buffered_bytes(cluster, node_id) for node_id in cluster.nodes] == [0, 0, 0]
    for worker in workers:
        worker.cancel()
    await asyncio.wait(workers)


@pytest.mark.longer
@with_amqp
async def test_requeues_of_many_workers_share_entries(cluster):
    async def bounce(channel):
        for _ in range(10):
            requeue(channel, *await channel.take())

    channels = [await cluster.channel(number % 3 + 1) for number in range(30)]
    await fill(channels[0], "q", 300)
    for channel in channels:
        await qos(channel, 1)
        await channel.consume("q")
    first_index = leader_of(cluster).group.last_index
    await asyncio.gather(*map(bounce, channels))
    assert leader_of(cluster).group.last_index - first_index < 300 / 3

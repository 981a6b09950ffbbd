"""Tests that exclusive use, a single active consumer and idleness bind every way of consuming."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import ANYONE
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.pushed import SharedSession
from tests.simulation.sqs.harness import Sqs, bodies


async def consume_one_at_a_time(cluster, node_id, **flags):
    channel = await cluster.channel(node_id)
    await channel.call(m.BasicQos(prefetch_count=1))
    await channel.consume("q", **flags)
    return channel


async def others_get_nothing(queue):
    cluster = queue.cluster
    for node_id in (n for n, node in cluster.nodes.items() if node.is_up):
        queue.via = node_id
        assert await queue.get(10) == []
        assert await Sqs(cluster, node_id).receive("q", WaitTimeSeconds=1) == []
        assert await (await cluster.channel(node_id)).get("q") is None


async def grow(queue, partitions):
    request = admin.AlterTopicRequest(name="q", config={"partitions": partitions})
    await queue.api.admin.alter_topic(request, ANYONE)


@pytest.mark.longer
@pytest.mark.parametrize("is_exclusive", [True, False], ids=["exclusive", "single active"])
@with_amqp
async def test_no_other_way_of_consuming_gets_a_message_until_the_consumer_leaves(
    cluster, *, is_exclusive
):
    queue = await declared(cluster, single_active_consumer=not is_exclusive)
    leader = queue.avoid_leader()
    poll = asyncio.create_task(queue.get(10, wait_ms=60_000))
    await asyncio.sleep(1)
    consumer = await consume_one_at_a_time(cluster, queue.via, exclusive=is_exclusive)
    await leader.crash()
    await queue.publish(*numbers(5))
    await others_get_nothing(queue)
    assert [one.body for one in await consumer.take()] == [b"0"]
    assert not poll.done()
    await consumer.close()
    async with asyncio.timeout(1):
        assert len(await poll) >= 4


@pytest.mark.longer
@with_amqp
async def test_exclusive_use_covers_a_partition_that_the_consumer_has_not_reached(cluster):
    queue = await declared(cluster)
    queue.avoid_leader()
    # Unlike a node's session, this one never attaches to added partitions.
    assert await SharedSession(queue, "owner").attach(1, is_exclusive=True)
    poll = asyncio.create_task(queue.get(10, wait_ms=60_000))
    async with queue.consumer() as values:
        await grow(queue, 3)
        await queue.publish(*(Record(key=key, value=key) for key in numbers(20)))
        await others_get_nothing(queue)
        assert (values, poll.done()) == ([], False)
    poll.cancel()


@pytest.mark.longer
@with_amqp
async def test_an_exclusive_consumer_gets_the_messages_of_added_partitions(cluster):
    queue = await declared(cluster)
    await grow(queue, 2)
    consumer = await cluster.channel(2)
    await consumer.consume("q", exclusive=True)
    poll = asyncio.create_task(queue.get(10, wait_ms=5_000))
    await grow(queue, 4)
    await queue.publish(*(Record(key=key, value=key) for key in numbers(20)))
    assert sorted(one.body for one in await consumer.take(20)) == sorted(numbers(20))
    assert await poll == []
    await consumer.close()
    assert sorted(await queue.values()) == sorted(numbers(20))


@pytest.mark.longer
@with_amqp
async def test_basic_get_waits_for_partitions_that_are_being_added(cluster):
    queue, channel = await declared(cluster), await cluster.channel(2)
    growing = asyncio.create_task(grow(queue, 4))
    while not growing.done():
        assert await channel.get("q") is None
    await growing


@with_amqp
async def test_exclusive_use_is_confirmed_only_when_it_would_survive_the_leader(cluster):
    queue = await declared(cluster)
    queue.avoid_leader()
    await consume_one_at_a_time(cluster, queue.via, exclusive=True)
    (state,) = cluster.leader(queue.group_id).store.machine.queues
    assert list(state.presence.values()) == [(1, True)]


@pytest.mark.longer
@with_amqp
async def test_exclusive_use_outlasts_a_seek_unless_the_consumer_stays_away(cluster):
    queue = await declared(cluster)
    seek = admin.SeekRequest(topic="q", subscription="queue", start={"earliest": {}})
    consumer = await consume_one_at_a_time(cluster, 2, exclusive=True)
    await queue.publish(*numbers(3))
    poll = asyncio.create_task(queue.get(10, wait_ms=5_000))
    await asyncio.sleep(1)
    await queue.api.admin.seek(seek, ANYONE)
    assert await poll == []
    assert (await queue.info()).consumers == 1
    await consumer.close()
    assert await SharedSession(queue, "gone").attach(1, is_exclusive=True)
    await queue.api.admin.seek(seek, ANYONE)
    assert len(await queue.get(10, wait_ms=3_000)) == 3


@pytest.mark.longer
@with_amqp
async def test_the_end_of_a_single_active_pull_wakes_the_next_one(cluster):
    queue = await declared(cluster, single_active_consumer=True)
    await queue.publish(*numbers(2))
    held = await queue.get()
    poll = asyncio.create_task(Sqs(cluster, 2).receive("q", WaitTimeSeconds=20))
    await asyncio.sleep(3)
    assert not poll.done()
    await queue.settle(held, ack={})
    async with asyncio.timeout(1):
        assert bodies(await poll) == ["1"]


@pytest.mark.longer
@with_amqp
async def test_the_single_active_consumer_stays_active_under_a_new_leader(cluster):
    queue = await declared(cluster, single_active_consumer=True)
    leader = queue.avoid_leader()
    channel = await cluster.channel(queue.via)
    assert await channel.get("q") is None  # This opens the node's session first.
    async with queue.consumer() as values:
        await channel.consume("q")
        await queue.publish(b"0")
        await asyncio.sleep(0.5)
        await leader.crash()
        await queue.publish(b"1")
        await asyncio.sleep(2)
        assert (values, channel.pending()) == (numbers(2), [])


@pytest.mark.longer
@with_amqp
async def test_a_waiting_poll_and_a_held_message_keep_a_queue_from_expiring(cluster):
    queue = await declared(cluster, idle_expiry_ms=1_000)
    queue.avoid_leader()
    sqs = Sqs(cluster, queue.via)
    assert await sqs.receive("q", WaitTimeSeconds=7) == []
    await sqs.send("q", "job")
    (message,) = await sqs.receive("q", WaitTimeSeconds=5)
    await asyncio.sleep(5)
    await sqs.delete("q", message)
    assert await queue.exists()
    await asyncio.sleep(2)
    assert not await queue.exists()

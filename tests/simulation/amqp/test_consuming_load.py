"""Checks AMQP consumers that are fast, slow or cut off."""

import asyncio

import pytest

from node.api.auth.options import AuthMode
from node.delivery.queue.scheduling import lease_ahead
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.consumers import (
    QUIET_S,
    buffered_bytes,
    fill,
    hurry,
    numbers,
    qos,
    received,
    work,
)
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.api.declared import Declared
from tests.simulation.api.secured import Secured
from tests.simulation.harness import ROOT_TOKEN


@pytest.mark.longer
@with_amqp
async def test_records_leased_ahead_are_never_hidden_counted_or_reordered(cluster):
    worker, local, remote = [await cluster.channel(node_id) for node_id in (1, 1, 2)]
    await fill(worker, "q", 600)
    await qos(worker, 1)
    await worker.consume("q")
    seen = await hurry(cluster, worker, 1)
    await asyncio.sleep(4 * lease_ahead.TICK_S)
    assert await remote.count("q") == 600 - len(seen) - 1
    seen += await hurry(cluster, worker, 1)
    await worker.until(worker.pending)
    assert await local.count("q") == 600 - len(seen) - 1
    seen += await hurry(cluster, worker, 1)
    assert numbers(seen) == list(range(len(seen)))
    assert not any(message.redelivered for message in seen)

    (held,) = await worker.take()
    worker.send(m.BasicReject(delivery_tag=held.delivery_tag, requeue=True))
    assert numbers(await work(worker, 1)) == [len(seen)]

    await hurry(cluster, worker, 1)
    await remote.call(m.QueuePurge(queue="q"))
    await asyncio.sleep(QUIET_S)
    assert await remote.count("q") == 0


@pytest.mark.longer
@with_amqp
async def test_nothing_is_leased_ahead_where_a_setting_would_notice(cluster):
    cases = {"attempt": ({"x-delivery-limit": 0}, {}), "priority": ({}, {"x-priority": 1})}
    for name, (of_queue, of_consumer) in cases.items():
        worker, remote = await cluster.channel(1), await cluster.channel(2)
        await fill(worker, name, 60, arguments=of_queue)
        await qos(worker, 1)
        await worker.consume(name, arguments=of_consumer)
        began = asyncio.get_running_loop().time()
        await work(worker, 40, job_s=0.002)
        assert 3 * lease_ahead.TICK_S < asyncio.get_running_loop().time() - began < 0.5
        await worker.until(worker.pending)
        assert await remote.count(name) == 19


@pytest.mark.longer
@pytest.mark.parametrize("no_ack", [pytest.param(False, marks=pytest.mark.longer), True])
@with_amqp
async def test_a_consumer_that_does_not_read_takes_little(cluster, *, no_ack):
    stuck, other = await cluster.channel(1), await cluster.channel(2)
    await fill(other, "q", 40, size=150_000)
    stuck.client.stop_reading()
    stuck.send(m.BasicConsume(queue="q", no_ack=no_ack, nowait=True))
    await asyncio.sleep(2)
    assert buffered_bytes(cluster, 1) == 0
    assert len(stuck.client.socket.unread) < 400_000
    assert await other.count("q") >= 38
    stuck.client.resume_reading()
    messages = await stuck.take(40)
    assert numbers(messages) == list(range(40))
    assert not any(message.redelivered for message in messages)


@with_amqp
async def test_messages_return_when_a_socket_or_a_node_is_lost(cluster):
    first, second, last = [await cluster.channel(node_id) for node_id in (1, 2, 3)]
    await fill(last, "q", 3)
    await first.consume("q")
    await first.take(3)
    await second.consume("q")
    first.client.drop()
    assert [one.redelivered for one in await received(second)] == [True] * 3
    await last.consume("q")
    await cluster.nodes[2].crash()
    async with asyncio.timeout(15):
        assert numbers(await last.take(3)) == [0, 1, 2]


@pytest.mark.longer
@with_amqp
async def test_messages_return_at_once_when_a_node_stops(cluster):
    leaving, staying = await cluster.channel(1), await cluster.channel(2)
    await fill(staying, "q", 300)
    await qos(leaving, 1)
    await leaving.consume("q", exclusive=True)
    done = len(await hurry(cluster, leaving, 1))
    await leaving.until(leaving.pending)
    await cluster.nodes[1].stop()
    async with asyncio.timeout(2):
        await staying.consume("q")
        rest = await staying.take(300 - done)
    assert numbers(rest) == list(range(done, 300))
    assert [one.redelivered for one in rest] == [True] + [False] * (299 - done)


@pytest.mark.longer
@with_amqp
async def test_a_consumer_outlives_its_session_and_leaves_none_behind(cluster):
    channel, api = await cluster.channel(2), api_of(cluster, 1)
    await fill(channel, "q", 1)
    tag = await channel.consume("q")
    await channel.take()
    await api.admin.purge(admin.PurgeRequest(topic="q", subscription="queue"), ANYONE)
    channel.publish("q", b"1")
    assert numbers(await channel.take()) == [1]
    channel.ack(2, multiple=True)
    assert (await channel.declare("q")).consumer_count == 1
    await channel.call(m.BasicCancel(consumer_tag=tag))
    await asyncio.sleep(5)
    (queue,) = cluster.leader(Declared(cluster, "q").group_id).store.machine.queues
    assert queue.sessions == queue.leases == queue.waiting == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 3))
@with_amqp
async def test_consumers_of_several_partitions_survive_the_loss_of_leaders(cluster, *, seed):
    total = 300

    async def run_worker(channel, random, acknowledged):
        while True:
            (message,) = await channel.take()
            await asyncio.sleep(random.choice([0.001] * 30 + [0.3]))
            if random.random() < 0.03:
                channel.send(m.BasicNack(delivery_tag=message.delivery_tag, requeue=True))
            else:
                channel.ack(message.delivery_tag)
                acknowledged.append(int(message.body))

    api, random, acknowledged = api_of(cluster, 1), cluster.random, []
    await cluster.create_topic("default/q", partitions=3)
    config = {"kind": admin.SUBSCRIPTION_KIND_QUEUE}
    request = admin.CreateSubscriptionRequest(topic="q", name="queue", config=config)
    await api.admin.create_subscription(request, ANYONE)
    records = [Record(key=b"%d" % n, value=b"%d" % n) for n in range(total)]
    await api.publisher.publish("q", records, ANYONE)
    channels = [await cluster.channel(1) for _ in range(3)]
    assert (await channels[0].get("q")).message_count == total - 1
    await channels[0].call(m.BasicRecover(requeue=True))
    async with asyncio.TaskGroup() as tasks:
        workers = [tasks.create_task(run_worker(one, random, acknowledged)) for one in channels]
        for channel, prefetch in zip(channels, (1, 1, 7), strict=True):
            await qos(channel, prefetch)
            await channel.consume("q")
        for node_id, progress in ((2, total // 5), (3, total // 2)):
            await cluster.until(lambda due=progress: len(acknowledged) >= due, "progress")
            await cluster.nodes[node_id].crash()
            await asyncio.sleep(random.uniform(0.1, 1))
            cluster.nodes[node_id].start()
        await cluster.until(lambda: len(acknowledged) >= total, "all are acknowledged")
        for worker in workers:
            worker.cancel()
    for channel in channels:
        await channel.close()
    assert sorted(acknowledged) == list(range(total))
    assert await (await cluster.channel(1)).count("q") == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(1, 3))
@with_amqp
async def test_one_consumer_keeps_its_order_through_pauses_counts_and_transfers(cluster, *, seed):
    total = 500
    random, seen = cluster.random, []
    worker, local = await cluster.channel(1), await cluster.channel(1)
    await fill(worker, "q", total)
    await qos(worker, 1)
    await worker.consume("q")
    group_id = Declared(cluster, "q").group_id
    while len(seen) < total:
        count = min(random.randrange(1, 90), total - len(seen))
        seen += await work(worker, count, job_s=0.002)
        match random.randrange(4):
            case 0:
                local.send(m.QueueDeclare(queue="q", passive=True))
            case 1:
                await qos(worker, random.choice([1, 2, 10]))
            case 2:
                await asyncio.sleep(random.uniform(0, 0.2))
                if (leader := cluster.leader(group_id)) is not None:
                    node = next(n for n in cluster.brokers() if n.router.local(group_id) is leader)
                    await node.hand_over_leaderships(within_s=0.01)
        await asyncio.sleep(random.choice([0, random.uniform(0, 0.2)]))
    assert numbers(seen) == list(range(total))
    assert not any(message.redelivered for message in seen)


@pytest.mark.longer
@with_amqp(auth=AuthMode.REQUIRED)
async def test_rights_and_quotas_apply_to_each_consumer_of_a_shared_session(cluster):
    setup = Secured(cluster)
    root = await cluster.channel(user=":token", password=ROOT_TOKEN)
    await fill(root, "q", 40, size=1_000)
    await setup.user("slow", "consume default/q")
    await setup.user("writer", "produce default/q")
    await setup.quota(principal="slow", consume_bytes_per_s=5_000)

    async def channel_of(user):
        return await cluster.channel(user=user, password=setup.tokens[user].secret)

    slow = await channel_of("slow")
    await slow.consume("q")
    await asyncio.sleep(2)
    assert 10 <= len(slow.pending()) <= 16
    for method in (m.BasicConsume(queue="q"), m.BasicGet(queue="q")):
        with closes("channel", 403):
            await (await channel_of("writer")).call(method)
    await root.consume("q")
    await setup.revoke("slow", "consume default/q")
    with closes("channel", 403):
        await slow.failure()
    assert sorted(numbers(await root.take(40))) == list(range(40))

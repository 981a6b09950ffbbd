"""Tests that bursts for queues in memory are paced instead of refused or copied all at once."""

import asyncio

import pytest

from node.messaging.live import link
from node.messaging.routing import slices
from node.protocols.amqp import methods as m
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.transient.harness import service_of

MESSAGES, QUEUES = 600, 20


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(link, "LINK_BYTES_MAX", 2 << 20)
    monkeypatch.setattr(slices, "SLICE_BYTES", 256 << 10)


async def bound_queues(cluster, count):
    owner = await cluster.channel(2)
    for number in range(count):
        await owner.declare(f"q{number}", exclusive=True)
        await owner.call(m.QueueBind(queue=f"q{number}", exchange="amq.fanout"))
    return service_of(cluster, 2).queues


async def with_confirms(cluster):
    publisher = await confirming(cluster)
    for _ in range(MESSAGES):
        publisher.publish("", exchange="amq.fanout")
    assert all(await confirmed(publisher, MESSAGES))


async def in_a_transaction(cluster):
    publisher = await cluster.channel(1)
    await publisher.call(m.TxSelect())
    for _ in range(MESSAGES):
        publisher.publish("", exchange="amq.fanout")
    await publisher.call(m.TxCommit())


async def as_dead_letters(cluster):
    channel = await cluster.channel(1)
    arguments = {"x-dead-letter-exchange": "amq.fanout", "x-max-length": 0}
    await channel.declare("source", arguments, exclusive=True)
    for _ in range(MESSAGES):
        channel.publish("source")
    await asyncio.sleep(1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("publish", [with_confirms, in_a_transaction, as_dead_letters])
@with_amqp
async def test_a_burst_reaches_every_queue_of_a_wide_fanout(cluster, *, publish):
    queues = await bound_queues(cluster, QUEUES)
    await publish(cluster)
    assert [queue.message_count for queue in queues] == [MESSAGES] * QUEUES


@with_amqp
async def test_publishers_share_the_link_to_a_healthy_node_without_refusals(cluster):
    (queue,) = await bound_queues(cluster, 1)
    publishers = [await confirming(cluster) for _ in range(10)]
    for publisher in publishers * 2:
        publisher.publish("q0", bytes(300_000))
    for publisher in publishers:
        assert all(await confirmed(publisher, 2))
    assert queue.message_count == 20


@pytest.mark.longer
def test_a_silent_node_pauses_only_the_publishers_of_its_queues(monkeypatch):
    monkeypatch.setattr(link, "LINK_BYTES_MAX", 8 << 20)

    async def scenario(cluster):
        await RoutingCaller(cluster).queues("other")
        leader = cluster.nodes[1].broker.controller.leader_node
        victim = leader % 3 + 1
        await (await cluster.channel(victim)).declare("q", exclusive=True)
        stalled, other = [await cluster.channel(leader) for _ in range(2)]
        for channel in (stalled, other):
            await channel.call(m.ConfirmSelect())
        cluster.network.isolate(victim, cluster.nodes)
        for _ in range(12):
            stalled.publish("q", bytes(1 << 20))
        await asyncio.sleep(2)
        other.publish("other")
        assert all(await confirmed(other, 1))
        assert not stalled.pending(m.BasicAck) + stalled.pending(m.BasicNack)
        assert all(await confirmed(stalled, 12))

    with_amqp.run(scenario)

"""Tests publishing through a healthy node while a majority of a queue's replicas is full."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.api.exchanges.publishing import RoutedMessage
from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.test_publishing import bodies, confirmed, confirming, outcomes
from tests.simulation.api.adapters import api_of
from tests.simulation.api.declared import numbers


async def set_full(cluster, is_full):
    for node_id in (2, 3):
        cluster.nodes[node_id].disk.full = is_full
        cluster.nodes[node_id].broker.cluster.set_disk_full(is_full)
    peers = cluster.nodes[1].broker.cluster.host.peers
    voters = next(iter(cluster.nodes[1].broker.cluster.host.groups.values())).configuration.voters
    await cluster.until(lambda: peers.need_full_disk(voters) == is_full, "the state of the disks")


@pytest.mark.longer
@pytest.mark.parametrize("has_confirms", [True, False])
@with_amqp
async def test_a_publisher_is_blocked_until_there_is_space_and_loses_nothing(
    cluster, *, has_confirms
):
    channel = await (confirming(cluster) if has_confirms else cluster.channel())
    await channel.declare("q")
    await set_full(cluster, True)
    for body in (sent := numbers(0, 10)):
        channel.publish("q", body)
        await asyncio.sleep(0.1)
    await channel.client.control.take(1, m.ConnectionBlocked)
    await asyncio.sleep(20)
    assert outcomes(channel) == {}
    await set_full(cluster, False)
    await channel.client.control.take(1, m.ConnectionUnblocked)
    if has_confirms:
        assert await confirmed(channel, 10) == [True] * 10
    await channel.close()
    assert await bodies(cluster, "q") == sent


@pytest.mark.longer
@with_amqp
async def test_a_message_that_has_waited_a_minute_is_refused_and_not_stored(cluster):
    channel, plain = await confirming(cluster), await cluster.channel()
    await channel.declare("q")
    await channel.declare("other")
    await set_full(cluster, True)
    channel.publish("q", b"late")
    plain.publish("other", b"late")
    await asyncio.sleep(58)
    assert outcomes(channel) == {}
    assert await confirmed(channel, 1) == [False]
    with closes("connection", 541, "disk room"):
        await plain.failure()
    await set_full(cluster, False)
    channel.publish("q", b"next")
    assert await confirmed(channel, 2) == [False, True]
    assert await bodies(cluster, "q") == [b"next"]


@with_amqp
async def test_a_caller_with_a_deadline_is_refused_at_once(cluster):
    await (await cluster.channel()).declare("q")
    await set_full(cluster, True)
    now = asyncio.get_running_loop().time
    publisher = await api_of(cluster, 1).routing.open_publisher(RequestContext(deadline=now() + 30))
    route, began = await publisher.resolve("", ("q",), list), now()
    (refusal,) = await publisher.store([RoutedMessage(route, b"")])
    publisher.close()
    assert (refusal.reason, now() - began < 1) == ("DISK_FULL", True)

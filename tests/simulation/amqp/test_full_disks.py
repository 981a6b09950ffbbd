"""Tests publishing and dead-lettering while the disks of a queue's replicas are full."""

import asyncio

import pytest

from node.api.context import RequestContext
from node.api.exchanges.publishing import RoutedMessage
from node.delivery.dead_letters import letters
from node.log.produce.disk_admission import DiskAdmission
from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import bodies, confirmed, confirming, outcomes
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


@pytest.mark.exhaustive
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


async def leave_reserves(cluster, *reserves):
    """Makes every disk full, and waits until the nodes know what each can still store."""
    wanted = dict(zip(cluster.nodes, reserves, strict=True))
    for node_id, node in cluster.nodes.items():
        node.disk.full = True
        node.broker.cluster.set_disk_full(True, wanted[node_id])
    views = [node.broker.cluster.host.peers.full for node in cluster.nodes.values()]
    await cluster.until(lambda: all(view == wanted for view in views), "the state of the disks")


async def with_backlog(cluster, name, **arguments):
    channel = await confirming(cluster)
    await channel.declare(name, **arguments)
    channel.publish(name, bytes(200_000))
    assert await confirmed(channel, 1) == [True]
    return channel


@pytest.mark.exhaustive
@with_amqp
async def test_an_abandoned_queue_blocks_only_its_own_publishers_and_they_lose_nothing(cluster):
    filler, other = await with_backlog(cluster, "abandoned"), await confirming(cluster)
    await other.declare("healthy")
    await leave_reserves(cluster, 1 << 20, 1 << 20, 1 << 20)
    filler.publish("abandoned", b"waits")
    await filler.client.control.take(1, m.ConnectionBlocked)
    await asyncio.sleep(70)  # An accepted message would be refused by now, and `healthy` is parked.
    other.publish("healthy", b"passes")
    assert await confirmed(other, 1) == [True]
    assert len(outcomes(filler)) == 1
    await other.call(m.QueuePurge(queue="abandoned"))
    assert await confirmed(filler, 2) == [True, True]
    assert await bodies(cluster, "abandoned") == [b"waits"]


@pytest.mark.longer
@with_amqp
async def test_a_small_queue_waits_unless_a_majority_has_a_reserve(cluster):
    channel = await confirming(cluster)
    await channel.declare("q")
    for reserves in (1 << 20, 0, 0), (0, 1 << 20, 0), (0, 0, 1 << 20):
        await leave_reserves(cluster, 0, 0, 0)  # No node may see two of these states at once.
        await leave_reserves(cluster, *reserves)
        channel.publish("q", b"waits")
        await asyncio.sleep(2)
        assert outcomes(channel) == {}
    await leave_reserves(cluster, 1 << 20, 1 << 20, 1 << 20)
    assert await confirmed(channel, 3) == [True] * 3


@pytest.mark.longer
@with_amqp(nodes=1)
async def test_dead_letters_use_only_the_first_part_of_the_reserve(cluster, *, monkeypatch):
    monkeypatch.setattr(letters, "SMALL_PARTITION_SHARE", 0.0)  # as if `dead` had a deep backlog
    channel = await cluster.channel()
    await channel.declare("dead")
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    await with_backlog(cluster, "work", arguments={"x-message-ttl": 1_000, **route})
    await leave_reserves(cluster, 50 << 20)
    await asyncio.sleep(10)
    assert await bodies(cluster, "dead") == []
    await leave_reserves(cluster, 200 << 20)
    await asyncio.sleep(20)
    assert len(await bodies(cluster, "dead")) == 1


@with_amqp(nodes=1)
async def test_a_binding_made_while_the_leaders_are_asked_applies(cluster, *, monkeypatch):
    channel = await confirming(cluster)
    operator = await cluster.channel()
    for name in "early", "late":
        await operator.declare(name)
    await operator.call(m.QueueBind(queue="early", exchange="amq.fanout"))
    admits = DiskAdmission.admits

    async def bind_meanwhile(admission, topic_ids):
        await operator.call(m.QueueBind(queue="late", exchange="amq.fanout"))
        return await admits(admission, topic_ids)

    monkeypatch.setattr(DiskAdmission, "admits", bind_meanwhile)
    await leave_reserves(cluster, 1 << 20)
    channel.publish("", b"job", exchange="amq.fanout")
    assert await confirmed(channel, 1) == [True]
    assert await bodies(cluster, "late") == [b"job"]

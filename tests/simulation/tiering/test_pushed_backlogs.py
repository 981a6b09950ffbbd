"""Tests what AMQP and STOMP clients see of a backlog that the remote store cannot supply."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.stomp.harness import StompCluster
from tests.simulation.tiering.history import offload, restart, send, with_history

pytestmark = pytest.mark.longer

ALL = list(range(30))


async def backlog(cluster, client, **settings):
    """Fills the queue `t`, and returns the names of its objects in their order."""
    declared = await client.routing.declare_queue("t", placement="dedicated", **settings)
    topic = declared.queue.topic.removeprefix("default/")
    await send(client, ALL, topic)
    await offload(cluster, topic)
    await restart(cluster)
    return sorted(cluster.remote.objects)


def numbers(messages):
    return [int(one.body) for one in messages]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("fault", "text"), [("lost", "is missing"), ("down", "store failed")])
@with_history(kind=AmqpCluster, nodes=3)
async def test_a_get_fails_instead_of_finding_the_queue_empty(cluster, client, *, fault, text):
    name, *_ = await backlog(cluster, client)
    intact, cluster.remote.is_down = cluster.remote.lose(name), fault == "down"
    for node_id in (1, 1, 1, 2, 3):
        channel = await cluster.channel(node_id)
        with closes("channel", 406, "queue 't' in vhost '/' cannot be read") as closed:
            await channel.get("t")
        assert text in closed.value.text
    cluster.remote.heal()
    cluster.remote.objects[name] = intact
    channel = await channel.client.channel()
    received = [await channel.get("t", no_ack=True) for _ in ALL]
    assert numbers(received) == ALL
    assert not any(one.redelivered for one in received)
    assert await channel.get("t") is None


@with_history(kind=AmqpCluster)
async def test_a_consumer_fails_at_a_missing_object_once_it_has_settled_the_earlier_messages(
    cluster, client
):
    _, name, *_ = await backlog(cluster, client)
    intact, first_lost = cluster.remote.lose(name), int(name.rpartition("/")[2])
    channel = await cluster.channel()
    await channel.consume("t")
    held = await channel.take(first_lost)
    await asyncio.sleep(5)  # The leader reports the object several times meanwhile.
    assert channel.closed is None
    channel.ack(held[-1].delivery_tag, multiple=True)
    for _ in range(2):
        with closes("channel", 406, name):
            await channel.failure()
        assert not channel.pending()
        channel = await channel.client.channel()
        await channel.consume("t")
    cluster.remote.objects[name] = intact
    assert numbers([*held, *await channel.take(len(ALL) - first_lost)]) == ALL


@pytest.mark.parametrize(
    ("is_down", "settings"),
    [(True, {}), (False, {"auto_delete": True}), (False, {"idle_expiry_ms": 8_000})],
)
@with_history(kind=AmqpCluster)
async def test_a_consumer_waits_for_an_outage_or_if_its_queue_would_be_deleted(
    cluster, client, *, is_down, settings
):
    name, *_ = await backlog(cluster, client, **settings)
    intact, cluster.remote.is_down = cluster.remote.lose(name), is_down
    channel = await cluster.channel()
    await channel.consume("t")
    await asyncio.sleep(15)  # This exceeds the session's timeout.
    assert channel.closed is None
    assert not channel.pending(m.BasicCancel)
    cluster.remote.objects[name] = intact
    cluster.remote.heal()
    assert numbers(await channel.take(len(ALL))) == ALL


@with_history(kind=StompCluster)
async def test_a_stomp_subscription_ends_with_the_name_of_the_missing_object(cluster, client):
    name, *_ = await backlog(cluster, client)
    intact = cluster.remote.lose(name)
    stomp = await cluster.connect()
    await stomp.subscribe("/queue/t")
    assert name in await stomp.closing()
    cluster.remote.objects[name] = intact
    stomp = await cluster.connect()
    await stomp.subscribe("/queue/t")
    assert numbers(await stomp.take(len(ALL))) == ALL

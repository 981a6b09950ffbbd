"""Tests that the TTL of a RabbitMQ policy applies only to the messages that arrive after it."""

import asyncio

import pytest

from tests.conformance.delivery_backends import with_client
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.backup.harness import with_backups
from tests.simulation.policies.test_queue_types import put


async def set_ttl(client, ttl_ms, name="ttl", **how):
    """Fails if the estimate expects a loss."""
    await client.policies.set_policy(name, "", matching="rabbitmq", message_ttl_ms=ttl_ms, **how)
    await asyncio.sleep(0.1)


async def send(client, value):
    await client.routing.publish("", value, routing_key="jobs")
    await asyncio.sleep(0.1)


async def ready_after(client, seconds):
    await asyncio.sleep(seconds)
    return (await client.routing.get_queue("jobs")).ready_messages


@pytest.mark.longer
@pytest.mark.parametrize(
    ("placement", "change"),
    [
        ("shared", {}),
        ("shared", {"is_operator": True}),
        ("dedicated", {"name": "b", "priority": 1}),
    ],
)
@with_client(nodes=1)
async def test_each_message_keeps_the_ttl_of_its_arrival(cluster, client, *, placement, change):
    await client.routing.declare_queue("jobs", placement=placement)
    await send(client, b"unlimited")
    await set_ttl(client, 10_000)
    await send(client, b"long")
    await set_ttl(client, 0, **change)
    await send(client, b"short")
    assert await ready_after(client, 3) == 2
    assert await ready_after(client, 10) == 1
    assert [one.record.value for one in await client.pull("jobs", "queue", 9)] == [b"unlimited"]


@pytest.mark.parametrize("change", ["delete", "narrow", "demote", "promote"])
@with_client(nodes=1)
async def test_a_policy_that_takes_over_a_queue_spares_only_that_backlog(
    cluster, client, *, change
):
    async def set_exemption(pattern, priority):
        await client.policies.set_policy(
            "exempt", pattern, matching="rabbitmq", priority=priority, length_max=9
        )

    await set_ttl(client, 2_000, priority=1)
    await set_exemption("jobs", priority=2)
    for name in ("jobs", "other"):
        await client.routing.declare_queue(name)
        await client.routing.publish("", b"earlier", routing_key=name)
    if change == "narrow":
        await set_exemption("nothing", priority=2)
    elif change == "demote":
        await set_exemption("jobs", priority=0)
    elif change == "promote":
        await set_ttl(client, 2_000, priority=3)
    await client.policies.delete_policy("exempt")
    await asyncio.sleep(0.1)
    await send(client, b"later")
    assert await ready_after(client, 5) == 1
    assert [one.record.value for one in await client.pull("jobs", "queue", 9)] == [b"earlier"]
    assert (await client.routing.get_queue("other")).ready_messages == 0


@pytest.mark.longer
@with_backups
async def test_a_message_outlasts_many_changes_and_a_restore(scene):
    await scene.client.routing.declare_queue("jobs")
    await send(scene.client, b"unlimited")
    for ttl_ms in range(40, 0, -1):
        await set_ttl(scene.client, ttl_ms)
    await scene.create()
    async with scene.restored() as client:
        assert await ready_after(client, 5) == 1


@pytest.mark.parametrize("is_exclusive", [False, True])
@with_amqp(nodes=1)
async def test_an_amqp_consumer_gets_the_earlier_message(cluster, *, is_exclusive):
    channel = await cluster.channel()
    await channel.declare("jobs", exclusive=is_exclusive)
    channel.publish("jobs", b"earlier")
    await asyncio.sleep(1)
    await put(cluster, {"message-ttl": 0})
    await asyncio.sleep(1)
    channel.publish("jobs", b"later")
    await asyncio.sleep(3)
    await channel.consume("jobs")
    assert [one.body for one in await channel.take()] == [b"earlier"]
    await asyncio.sleep(1)
    assert not channel.pending()

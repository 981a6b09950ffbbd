"""Checks RabbitMQ's headers for the settings of a queue that a frame creates or finds."""

import asyncio

import pytest

from node.protocols.amqp.arguments import declared_arguments
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.stomp.harness import with_stomp
from tests.simulation.stomp.test_messages import left_in


def exists(cluster, name):
    return cluster.brokers()[0].catalog.topic_by_name(f"default/{name}") is not None


@with_stomp
async def test_a_send_creates_a_queue_that_goes_when_it_is_unused(cluster):
    client = await cluster.connect()
    await client.publish("/queue/existing", b"first")
    for name in ("existing", "expiring"):
        await client.publish(f"/queue/{name}", b"late", **{"x-expires": 5_000})
    await client.publish("/queue/session", b"early", **{"auto-delete": "true"})
    assert exists(cluster, "expiring")
    await cluster.until(lambda: not exists(cluster, "expiring"), "expiry", within_s=30)
    assert await left_in(cluster, "/queue/session") == [b"early"]
    await cluster.until(lambda: not exists(cluster, "session"), "deletion", within_s=5)
    assert await left_in(cluster, "/queue/existing") == [b"first", b"late"]


@pytest.mark.longer
@with_stomp
async def test_a_subscription_creates_a_queue_with_limits_and_a_dead_letter_target(cluster):
    client, creator = await cluster.connect(), await cluster.connect()
    await client.publish("/queue/dead", b"first")
    target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    await creator.subscribe("/queue/q", **{"x-max-length": 1, "x-message-ttl": 9_000}, **target)
    await creator.call("DISCONNECT")
    await client.publish("/queue/q", b"evicted", b"expired")
    assert await left_in(cluster, "/queue/dead") == [b"first", b"evicted"]
    await asyncio.sleep(7)
    assert await left_in(cluster, "/queue/dead") == [b"expired"]


@with_stomp
async def test_the_headers_read_back_as_arguments(cluster):
    stomp = await cluster.connect()
    async with await ClusterBackend(cluster).connect() as client:
        for given in (
            {"x-queue-type": "classic", "x-max-priority": 3},
            {"x-queue-type": "quorum", "x-message-ttl": 9_000},
            {"x-queue-type": "stream", "x-max-age": "24h", "x-stream-filter-size-bytes": 32},
        ):
            name = given["x-queue-type"]
            await stomp.publish(f"/queue/{name}", b"first", **given)
            assert declared_arguments((await client.routing.get_queue(name)).config) == given
        assert not (await client.routing.get_queue("classic")).policy.HasField("priority_max")


@with_stomp
async def test_an_invalid_header_is_ignored_with_those_that_discard_messages(cluster):
    client = await cluster.connect()
    valid = {"x-max-length": 1, "x-max-priority": 3}
    await client.publish("/queue/q", b"a", b"b", x_expires="soon", **valid)
    await client.subscribe("/queue/q", x_expires=2**62, x_queue_type="lazy", **valid)
    assert [message["x-expires"] for message in await client.take(2)] == ["soon", "soon"]
    assert await cluster.ignored(queue="q") == ["x-expires", "x-max-length", "x-queue-type"]


@with_stomp(nodes=1)
async def test_a_send_reaches_a_queue_with_other_settings_and_does_not_change_it(cluster):
    client = await cluster.connect()
    await client.publish("/queue/q", b"m", b"m", x_message_ttl=60_000)
    assert await cluster.ignored() == []
    others = {"x-max-length": 1, "x-message-ttl": 0, "x-dead-letter-exchange": ""}
    others |= {"x-queue-type": "stream", "x-expires": 1, "auto-delete": "true"}
    for header, value in others.items():
        await client.publish("/queue/q", b"m", **{header: value})
    assert await cluster.ignored(queue="q") == sorted(others)
    assert await left_in(cluster, "/queue/q") == 8 * [b"m"]


@with_stomp(nodes=1)
async def test_a_time_to_live_that_the_queue_lacks_applies_to_the_message(cluster):
    creator, sender = await cluster.connect(), await cluster.connect()
    await creator.publish("/queue/q", b"plain")
    await sender.publish("/queue/q", b"short", b"short", **{"x-message-ttl": 1_000})
    await sender.publish("/queue/q", b"long", timestamp=1, **{"x-message-ttl": 60_000})
    await asyncio.sleep(2)
    assert await left_in(cluster, "/queue/q") == [b"plain", b"long"]


@with_stomp(nodes=1)
async def test_a_subscription_reports_the_settings_that_its_queue_lacks(cluster):
    client = await cluster.connect()
    for number, (created, wanted, missing) in enumerate(
        (
            ({}, {"x-max-priority": 10, "x-queue-type": "quorum"}, None),
            ({"x-max-priority": 3}, {"x-max-priority": 3}, None),
            ({"x-max-priority": 3}, {"x-max-priority": 4}, "x-max-priority"),
            ({"x-queue-type": "quorum"}, {"x-queue-type": "quorum"}, None),
            ({"x-queue-type": "classic"}, {"x-queue-type": "quorum"}, "x-queue-type"),
            ({"x-queue-type": "stream"}, {"x-queue-type": "quorum"}, "x-queue-type"),
            ({}, {"auto-delete": "true"}, "auto-delete"),
            ({}, {"x-expires": 9_000}, "x-expires"),
            ({"x-expires": 5_000}, {"x-expires": 9_000}, "x-expires"),
            ({"x-expires": 5_000}, {"auto-delete": "true"}, None),
        )
    ):
        queue = f"/queue/q{number}"
        await client.publish(queue, b"first", **created)
        await client.subscribe(queue, x_stream_offset="first", **wanted)
        assert await client.bodies(1) == [b"first"]
        assert await cluster.ignored(queue=f"q{number}") == ([missing] if missing else [])

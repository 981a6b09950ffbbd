"""Checks RabbitMQ's headers for the settings of a queue that a frame creates or finds."""

import asyncio

import pytest

from node.protocols.amqp.arguments import declared_arguments
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.stomp.client import StompFailure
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
async def test_an_invalid_setting_fails_a_subscription_but_is_only_a_property_of_a_message(cluster):
    for value in ("soon", -1, 0, 2**62):
        client = await cluster.connect()
        with pytest.raises(StompFailure, match="x-expires"):
            await client.subscribe("/queue/q", **{"x-expires": value})
    assert not exists(cluster, "q")
    await client.publish("/queue/q", b"kept", **{"x-expires": "soon"})
    await client.subscribe("/queue/q")
    assert (await client.take())[0]["x-expires"] == "soon"


@with_stomp(nodes=1)
async def test_a_connections_first_send_is_refused_if_its_queue_has_other_settings(cluster):
    creator, sender = await cluster.connect(), await cluster.connect()
    await creator.publish("/queue/q", b"first", **{"x-message-ttl": 60_000})
    for header, value, setting in (
        ("x-max-length", 1, "length_max"),
        ("x-message-ttl", 90_000, "message_ttl_ms"),
        ("x-message-ttl", 0, "message_ttl_ms"),
        ("x-dead-letter-exchange", "", "dead_letter_exchange"),
        ("x-queue-type", "stream", "stream"),
        ("x-queue-type", "quorum", "x-queue-type"),
        ("x-expires", 5_000, "idle_expiry_ms"),
        ("auto-delete", "true", "auto_delete"),
    ):
        with pytest.raises(StompFailure, match=f"another value of {setting}"):
            await sender.publish("/queue/q", b"refused", **{header: value})
    await sender.publish("/queue/q", b"equal", **{"x-message-ttl": 60_000, "auto-delete": "false"})
    await sender.publish("/queue/q", b"later", **{"x-max-length": 1})
    assert await left_in(cluster, "/queue/q") == [b"first", b"equal", b"later"]

    await creator.subscribe("/queue/session", **{"auto-delete": "true"})
    await sender.publish("/queue/session", b"reply", **{"x-expires": 5_000})
    await creator.publish("/queue/session", b"own", **{"x-max-length": 1})
    assert await creator.bodies(2) == [b"reply", b"own"]


@with_stomp(nodes=1)
async def test_a_time_to_live_that_the_queue_lacks_applies_to_the_message(cluster):
    creator, sender = await cluster.connect(), await cluster.connect()
    await creator.publish("/queue/q", b"plain")
    await sender.publish("/queue/q", b"short", b"short", **{"x-message-ttl": 1_000})
    await sender.publish("/queue/q", b"long", timestamp=1, **{"x-message-ttl": 60_000})
    await asyncio.sleep(2)
    assert await left_in(cluster, "/queue/q") == [b"plain", b"long"]


@with_stomp(nodes=1)
async def test_a_subscription_needs_a_queue_that_behaves_as_it_asks(cluster):
    client = await cluster.connect()
    for number, (created, wanted, missing) in enumerate(
        (
            ({}, {"x-max-priority": 10, "x-queue-type": "quorum"}, None),
            ({"x-max-priority": 3}, {"x-max-priority": 3}, None),
            ({"x-max-priority": 3}, {"x-max-priority": 4}, "priority_max"),
            ({"x-queue-type": "quorum"}, {"x-queue-type": "quorum"}, None),
            ({"x-queue-type": "classic"}, {"x-queue-type": "quorum"}, "x-queue-type"),
            ({"x-queue-type": "stream"}, {"x-queue-type": "quorum"}, "x-queue-type"),
            ({}, {"auto-delete": "true"}, "auto_delete"),
            ({}, {"x-expires": 9_000}, "idle_expiry_ms"),
            ({"x-expires": 5_000}, {"x-expires": 9_000}, "idle_expiry_ms"),
            ({"x-expires": 5_000}, {"auto-delete": "true"}, None),
        )
    ):
        queue = f"/queue/q{number}"
        await client.publish(queue, b"first", **created)
        if missing:
            with pytest.raises(StompFailure, match=f"another value of {missing}"):
                await client.subscribe(queue, **wanted)
        else:
            await client.subscribe(queue, **wanted)
            assert await client.bodies(1) == [b"first"]


@with_stomp(nodes=1)
async def test_an_invalid_header_fails_a_send_that_configures_a_queue(cluster):
    client = await cluster.connect()
    headers = {"x-max-length": 1, "x-expires": "soon"}
    await client.publish("/topic/t", b"accepted", **headers)
    with pytest.raises(StompFailure, match="x-expires"):
        await client.publish("/queue/q", b"refused", **headers)
    assert not exists(cluster, "q")

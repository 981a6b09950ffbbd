"""Checks that messages which a node holds for a reader are subject to its current rights."""

import asyncio

import pytest

from node.api.auth.forwards import index as forward_index
from node.protocols.activemq.destinations.errors import Problem
from quorumq.v1 import mqtt_pb2, routing_pb2
from tests.simulation.api.secured import root
from tests.simulation.destinations.users import with_users
from tests.simulation.mqtt.routed import queue, to_queue
from tests.simulation.mqtt.users import ALL, topics, with_mqtt_users


@with_users(nodes=1)
async def test_a_browser_ends_with_its_right(users):
    owner = await users.jms("owner", "admin default/*")
    await owner.send("pay", "1", "2", "3")
    clerk = await users.jms("clerk", "consume pay")
    browser = await clerk.subscribe("pay", is_browser=True, prefetch=1)
    (first,) = await browser.take()
    await users.revoke("clerk", "consume pay")
    await users.cluster.until(lambda: browser.error, "the revocation")
    assert browser.error.problem is Problem.SECURITY
    browser.subscription.settle(first.tag)
    await asyncio.sleep(1)
    assert not browser.received


@pytest.mark.parametrize("retain", [False, True])
@with_mqtt_users(nodes=1)
async def test_mqtt_messages_behind_a_full_window_are_checked_again(site, *, retain):
    await site.user("ann", f"consume {ALL}")
    ann = await site.connect("ann", "a", receive_max=1)
    ann.auto_ack = False
    device = await site.connect("root", "d")
    if not retain:
        await ann.subscribe("#")
    for topic in "key/1", "key/2", "key/3", "open":
        await device.publish(topic, b"x", retain=retain)
    if retain:
        await ann.subscribe("#")
    await asyncio.sleep(1)
    await site.grant("ann", "deny consume mqtt-topic:default/key/#")
    ann.ack((await ann.take())[0])
    assert await topics(ann) == ["open"]


@pytest.mark.longer
@with_mqtt_users(nodes=1)
async def test_mqtt_deliveries_wait_until_the_node_has_followed_the_deny_entries(
    site, *, monkeypatch
):
    await site.user("ann", "consume default/*", "deny consume pay")
    await queue(site, "dead")
    mapping = {"topic_filter": "dead", "topic": "dead", "direction": mqtt_pb2.MQTT_DIRECTION_BOTH}
    request = mqtt_pb2.SetMqttMappingRequest(mapping=mapping)
    await site.manage.mqtt_admin.set_mqtt_mapping(request, root())
    ann = await site.connect("ann", "a")
    device = await site.connect("root", "d")
    for client in ann, device:
        await client.subscribe("#")
    with monkeypatch.context() as stalled:
        stalled.setattr(forward_index, "_STEPS_PER_TURN", 0)
        site.cluster.brokers()[0].catalog.route_index = None  # Loading a checkpoint does that.
        await queue(site, "pay", message_ttl_ms=1, **to_queue("dead"))
        request = routing_pb2.PublishRequest(records=[{"subject": "pay"}])
        await site.manage.routing.publish(request, root())
        await device.publish("open")
        await asyncio.sleep(2)
        assert sorted(await topics(device)) == ["dead", "open"]
        assert await topics(ann) == []
    assert await topics(ann) == ["open"]

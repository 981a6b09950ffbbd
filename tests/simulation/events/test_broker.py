"""Checks the events of what the broker removes by itself."""

import asyncio
import logging

import pytest

from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.api.declared import Declared, declared
from tests.simulation.api.letters import AT_MOST_ONCE
from tests.simulation.destinations.harness import with_destinations
from tests.simulation.events.harness import events, history, native, why_missing
from tests.simulation.matrix import senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.creators import Queue
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.policies.harness import set_policy


def test_an_unused_queue_leaves_its_reason_behind(caplog):
    async def scenario(cluster):
        api = api_of(cluster)
        await set_policy(cluster, "^idle", name="tidy", idle_expiry_ms=5_000)
        idle = await declared(cluster, "idle")
        await idle.publish(*[b"job"] * 47)
        brief = await declared(cluster, "brief", auto_delete=True)
        config = {"kind": admin.SUBSCRIPTION_KIND_STREAM, "idle_expiry_ms": 10_000}
        request = admin.CreateSubscriptionRequest(topic="brief", name="reader", config=config)
        await api.admin.create_subscription(request, native())
        await brief.publish(b"1", b"2")
        async with brief.consumer():
            pass
        await asyncio.sleep(30)

        assert (await why_missing(api, "idle")).endswith(
            "with 47 messages: it was unused for its idle expiry of 5 s, under policy tidy"
        )
        assert "its last consumer left" in await why_missing(api, "brief")
        assert await history(api, topic="brief") == [("AutoDelete", 2), ("IdleExpiry", 2)]

    with caplog.at_level(logging.INFO):
        with_api.run(scenario, nodes=1)
    assert "deleted 'default/idle' with 47 messages" in caplog.text


@pytest.mark.longer
@with_mqtt
async def test_an_mqtt_session_says_why_it_ended(cluster):
    await set_policy(cluster, "capped", idle_expiry_ms=10_000)
    for name, expiry_s in (("brief", 5), ("capped", 900), ("clean", 900)):
        device = await cluster.resume(name, session_expiry=expiry_s)
        await device.subscribe("news", 1)
        await device.disconnect()
    await (await cluster.connect("sender")).publish("news")
    await cluster.connect("clean")
    await asyncio.sleep(20)
    found = await events(api_of(cluster), scope="EVENT_SCOPE_QUEUE")
    assert [(one.operation, one.messages, one.policy) for one in found] == [
        ("CleanStart", 1, ""),
        ("SessionExpiry", 1, ""),
        ("IdleExpiry", 1, "rules"),
    ]


@pytest.mark.longer
@with_api(nodes=1)
async def test_drops_name_their_limit_and_its_policy(cluster):
    api = api_of(cluster)
    await set_policy(cluster, "^capped", name="cap", is_operator=True, length_max=10)
    await set_policy(cluster, "^(brief|log)", message_ttl_ms=9_000, retention_ms=1_000)
    capped = await declared(cluster, "capped")
    brief = await declared(cluster, "brief", message_ttl_ms=1_000)
    lossy = await declared(
        cluster, "lossy", length_max=40, dead_letter_exchange="amq.direct", **AT_MOST_ONCE
    )
    await api.admin.create_topic(admin.CreateTopicRequest(name="log"), native())
    for count in (20, 27):
        for queue in (capped, brief, lossy, Declared(cluster, "log")):
            await queue.publish(*[b"job"] * count)
        await asyncio.sleep(12)
    await capped.drain()
    await asyncio.sleep(3)
    found = [one for one in await events(api) if one.messages]
    assert sorted((one.name, one.messages, one.policy, one.detail) for one in found) == [
        ("amq.direct", 7, "", "no queue matched"),
        ("brief", 47, "", "they expired (message_ttl_ms=1000)"),
        ("capped", 37, "cap", "the queue was full (length_max=10)"),
        ("log", 47, "rules", "the topic no longer kept them (retention_ms=1000)"),
        ("lossy", 7, "", "the queue was full (length_max=40)"),
    ]
    assert await events(api, only_losses=True) == [one for one in found if one.name != "log"]
    assert await events(api, only_deletions=True) == []


@pytest.mark.longer
@with_every_client
async def test_exclusive_queues_and_capped_streams_report_their_losses(clients):
    owner = await clients.cluster.channel()
    for name, arguments in (("a", {"x-max-length": 2}), ("b", {"x-expires": 2_000}), ("c", {})):
        await owner.declare(name, arguments, exclusive=True)
        for _ in range(3):
            await senders.amqp(clients, Queue(name, name), "job")
        await clients.redis.call("XADD", "s", "MAXLEN", 1, "*", 1, 1)
    await asyncio.sleep(3)
    await owner.get("c")
    assert (await owner.call(m.QueueDelete(queue="c"))).message_count == 2
    await owner.client.close()
    assert [await history(clients.api, queue=name) for name in "abcs"] == [
        [("LengthLimit", 1), ("ConnectionClosed", 2)],
        [("IdleExpiry", 3)],
        [("DeleteExclusiveQueue", 3)],
        [("TrimEntries", 2)],
    ]


@with_api(nodes=1)
async def test_failed_and_rejected_messages_have_events_of_their_own(cluster):
    await set_policy(cluster, "^q", delivery_limit=1)
    queue = await declared(cluster, **AT_MOST_ONCE)
    await queue.publish(*[b"job"] * 3)
    await queue.settle(await queue.get(), dead_letter={})
    for _ in range(2):
        await queue.settle(await queue.get(2, wait_ms=1_000), retry={})
    await asyncio.sleep(1)
    found = await events(api_of(cluster), queue="q")
    assert sorted((one.operation, one.messages, one.policy) for one in found) == [
        ("DeliveryLimit", 2, "rules"),
        ("Rejection", 1, ""),
    ]


@with_mqtt
async def test_an_ended_mqtt_session_counts_what_its_client_had_not_acknowledged(cluster):
    device = await cluster.resume("device", auto_ack=False)
    await device.subscribe("news", 2)
    sender = await cluster.connect("sender")
    for qos in (1, 2):
        await sender.publish("news", qos=qos)
    await device.take(2)
    await device.disconnect()
    await cluster.connect("device")
    await asyncio.sleep(1)
    assert await history(api_of(cluster)) == [("CleanStart", 2)]


@pytest.mark.longer
@with_destinations
async def test_a_temporary_jms_queue_reports_damage_and_its_end(cluster):
    jms, name = cluster.jms(), "temp-queue://ID:a:1"
    await jms.client.create_temporary(parse_destination(name))
    for _ in range(56):
        await jms.send(name, bytes(1 << 20))
    await asyncio.sleep(1)
    cluster.nodes[1].spill_files.files.popitem()
    await jms.subscribe(name)
    await asyncio.sleep(3)
    await jms.client.close()
    await asyncio.sleep(1)
    counts = dict(await history(cluster.api()))
    assert list(counts) == ["Damage", "ConnectionClosed"]
    assert sum(counts.values()) == 56

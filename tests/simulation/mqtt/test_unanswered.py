"""Checks messages that are refused, late or held up between their publisher and their copies."""

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from node.base.rpc.errors import RequestRefused
from node.messaging.live import forwarding, link
from node.messaging.live.forwarding import SILENCE_S_MAX
from node.messaging.mqtt.owners.lease import HANDOVER_S
from node.messaging.mqtt.sessions.session import PersistentSession
from node.messaging.mqtt.sessions.writer import ProgressWriter
from node.messaging.routing.publisher import PATIENCE_S
from node.store.metadata.catalog_access import CatalogAccess
from tests.simulation.mqtt.administered import administered, records_of
from tests.simulation.mqtt.harness import with_mqtt

SERVER_BUSY, QUOTA_EXCEEDED = 0x89, 0x97


async def seen(client, within_s=1.0):
    return [one.payload for one in await client.take_within(within_s)]


@pytest.mark.longer
@pytest.mark.parametrize("sent_after_s", [0, 4], ids=["routed", "waiting for the controller"])
@with_mqtt(nodes=3)
async def test_a_node_that_was_cut_off_stores_nothing_for_its_closed_connections(
    cluster, *, sent_after_s
):
    watcher, old = await cluster.resume("watcher", 2), await cluster.resume("device", 1)
    await watcher.subscribe("state")
    await old.publish("state", b"0", retain=True)
    await asyncio.sleep(1)
    cluster.network.isolate(1, cluster.nodes)
    await asyncio.sleep(sent_after_s)
    old.send_publish("state", b"1", retain=True)
    new = await cluster.resume("device", 3)
    watcher = await cluster.resume("watcher", 2)
    for payload in (b"1", b"2"):
        await new.publish("state", payload, retain=True)
    await asyncio.sleep(2)
    cluster.network.heal()
    assert await seen(watcher, 8) == [b"1", b"2"]
    await watcher.subscribe("state")
    assert await watcher.payloads(1) == [b"2"]


@pytest.mark.parametrize("qos", [1, 2])
@with_mqtt
async def test_no_message_overtakes_one_that_has_to_be_sent_again(cluster, *, monkeypatch, qos):
    watcher, device = await cluster.resume("watcher"), await cluster.resume("device")
    await watcher.subscribe("a", 2)

    async def time_out(*_):
        await asyncio.sleep(0.1)
        raise RequestRefused("NO_LEADER", f"{PATIENCE_S} s have passed")

    with monkeypatch.context() as patch:
        patch.setattr("node.messaging.mqtt.retained.service.RetainedMessages.copy", time_out)
        device.send_publish("a", b"1", qos, retain=True)
        device.send_publish("a", b"2", qos)
        await device.closing()
    device = await cluster.resume("device")
    for packet_id in (1, 2):
        await device.publish("a", b"%d" % packet_id, qos, packet_id=packet_id, dup=True)
    assert await seen(watcher) == [b"1", b"2"]


@administered
async def test_a_refused_qos_2_message_spares_those_in_its_transaction(cluster, client):
    await client.admin.create_topic("small", record_bytes_max=1_000)
    await client.routing.declare_queue("full", length_max=0, overflow="reject-publish")
    for topic in ("small", "full"):
        await client.mqtt.set_mapping(topic, topic=topic, direction="in")
    device = await cluster.resume("device")
    await device.publish("small", b"0")
    sent = (("small", b"1"), ("small", bytes(2_000)), ("full", b""), ("small", b"2"))
    packet_ids = [device.send_publish(*one, 2) for one in sent]
    reasons = [(await device.answer(p.PUBREC, one)).reason for one in packet_ids]
    assert reasons == [0, QUOTA_EXCEEDED, QUOTA_EXCEEDED, 0]
    await asyncio.sleep(0.1)
    assert [one.value for one in await records_of(client, "small")] == [b"0", b"1", b"2"]


@pytest.mark.longer
@administered
async def test_a_device_hears_that_a_bound_queue_has_refused_its_message(cluster, client):
    await client.routing.declare_queue("small")
    await client.admin.alter_topic("small", record_bytes_max=1_000)
    await client.routing.bind("amq.fanout", queue="small")
    await client.mqtt.set_mapping("a", exchange="amq.fanout", direction="in")
    watcher, device = await cluster.connect("watcher"), await cluster.resume("device")
    await watcher.subscribe("a")
    assert [await device.publish("a", bytes(2_000), qos) for qos in (1, 2)] == [QUOTA_EXCEEDED] * 2
    assert await device.publish("a", b"fits") == 0
    assert await seen(watcher) == [b"fits"]


@pytest.mark.longer
def test_messages_that_are_stored_together_wait_for_room_on_the_live_link(monkeypatch):
    monkeypatch.setattr(link, "LINK_BYTES_MAX", 64 << 10)

    async def scenario(cluster):
        watcher, device = await cluster.connect("watcher", 2), await cluster.connect("device")
        await watcher.subscribe("a")
        await device.publish("a", b"x", retain=True)
        for packet_id in [device.send_publish("a", bytes(8_000), retain=True) for _ in range(30)]:
            await device.answer(p.PUBACK, packet_id)
        assert len(await seen(watcher)) == 31

    with_mqtt.run(scenario, nodes=3)


@with_mqtt
async def test_a_withdrawn_will_is_not_published_when_a_slow_closing_is_overtaken(
    cluster, *, monkeypatch
):
    watcher = await cluster.connect("watcher")
    await watcher.subscribe("state")
    old = await cluster.resume("device", will=p.message("state", b"offline", 1))
    monkeypatch.setattr(ProgressWriter, "close", lambda *_: None)
    old.send(p.DISCONNECT)
    await cluster.resume("device")
    assert await seen(watcher, HANDOVER_S) == []


@with_mqtt
async def test_a_session_ends_up_with_a_retained_message_that_changes_while_it_subscribes(
    cluster, *, monkeypatch
):
    watcher, device = await cluster.resume("watcher"), await cluster.connect("device")
    for topic in ("s/a", "s/b"):
        await device.publish(topic, b"old", retain=True)
    enqueue = PersistentSession.enqueue

    async def overtaken(session, messages):
        monkeypatch.undo()
        await device.publish("s/a", b"new", retain=True)
        await enqueue(session, messages)

    monkeypatch.setattr(PersistentSession, "enqueue", overtaken)
    await watcher.subscribe("s/+")
    found = [(one.topic, one.payload) for one in await watcher.take_within(1)]
    assert dict(found) == {"s/a": b"new", "s/b": b"old"}
    assert found.count(("s/b", b"old")) == 1


@pytest.mark.parametrize("late", [p.SUBSCRIBE, p.UNSUBSCRIBE], ids=["subscribe", "unsubscribe"])
@with_mqtt
async def test_a_late_change_of_subscriptions_cannot_undo_that_of_a_successor(
    cluster, *, monkeypatch, late
):
    old, publisher = await cluster.resume("device"), await cluster.connect("publisher")
    await old.subscribe("a" if late == p.UNSUBSCRIBE else "other")
    propose, may_arrive = CatalogAccess._propose_all, asyncio.Event()
    on_its_way = []

    async def arrive(access, wanted):
        await may_arrive.wait()
        return await propose(access, wanted)

    async def delay(access, command, deadline):
        monkeypatch.undo()
        on_its_way.append(asyncio.create_task(arrive(access, [(command, deadline)])))
        return (await asyncio.shield(on_its_way[0]))[0]

    monkeypatch.setattr(CatalogAccess, "_propose_in_turn", delay)
    old.send(late, 9, topic="a", payload=b"\x01" * (late == p.SUBSCRIBE))
    await cluster.until(lambda: on_its_way, "a proposal")
    await (await cluster.resume("device")).disconnect()
    new = await cluster.resume("device")
    await (new.subscribe if late == p.UNSUBSCRIBE else new.unsubscribe)("a")
    may_arrive.set()
    await on_its_way[0]
    await publisher.publish("a", b"x")
    assert await seen(new) == [b"x"] * (late == p.UNSUBSCRIBE)
    version = (catalog := cluster.brokers()[0].catalog).version
    await new.unsubscribe("unknown")
    assert catalog.version == version, "one write fences all earlier connections"


@pytest.mark.longer
@pytest.mark.parametrize(
    ("sent_after_s", "topics_max"), [(0, 9), (SILENCE_S_MAX + 1, 0)], ids=["dropped", "skipped"]
)
def test_a_live_subscriber_that_has_missed_a_message_is_disconnected(
    monkeypatch, sent_after_s, topics_max
):
    monkeypatch.setattr(forwarding, "TOPICS_MAX", topics_max)

    async def scenario(cluster):
        publisher = await cluster.connect("publisher", 1)
        strict, lossy, other, late = [await cluster.connect(name, 2) for name in "abcd"]
        for client, topic, qos in (strict, "a/+", 1), (lossy, "a/+", 0), (other, "b", 2):
            await client.subscribe(topic, qos)
        await publisher.publish("a/b", b"1")
        cluster.network.partition([1], [2])
        await asyncio.sleep(sent_after_s)
        assert await publisher.publish("a/b", b"2") == 0
        await asyncio.sleep(0.05)
        await late.subscribe("a/+")
        assert await strict.closing() == SERVER_BUSY
        assert await strict.payloads(len(strict.messages)) == [b"1"]
        await asyncio.sleep(2)
        assert (lossy.is_closed, late.is_closed, other.is_closed) == (False, False, not topics_max)

    with_mqtt.run(scenario, nodes=3)

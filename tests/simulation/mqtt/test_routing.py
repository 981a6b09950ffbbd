"""Persistent sessions and shares get the copies that their subscriptions ask for."""

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from node.api.mqtt.parts import SubscriptionLimits
from node.messaging.mqtt import publisher as publishing
from node.messaging.mqtt.routing import matching
from node.messaging.mqtt.routing.shares import share_name
from node.store.metadata.routing.filter_index import FilterKind
from node.store.metadata.topics.names import escape
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.mqtt.offline_sessions import offline

QUOTA_EXCEEDED = 0x97
SHARE = "$share/workers/jobs/#"


def catalog_of(cluster):
    return cluster.brokers()[0].cluster.catalog


def has_share(cluster):
    return catalog_of(cluster).topic_by_name(f"default/{escape(share_name(SHARE))}") is not None


@pytest.mark.longer
@with_mqtt
async def test_overlapping_subscriptions_get_one_copy_with_all_their_options(cluster):
    device = await cluster.resume("device")
    await device.subscribe("a/#", 0, subscription_ids=[1])
    await device.subscribe("a/+", 2, as_published=True, subscription_ids=[2])
    await device.subscribe("a/b", 1, subscription_ids=[9])
    await device.subscribe("a/b", 1, subscription_ids=[3])
    await device.disconnect()
    await offline(cluster, "plain", "+/b")
    sender = await cluster.connect("sender")
    await sender.publish("a/b", b"all", 2, retain=True)
    await sender.publish("a/b/c", b"only at QoS 0")
    await sender.publish("$a/b", b"hidden from wildcards")
    await sender.publish("a/b", b"last")

    first, last = await (await cluster.resume("device")).take(2)
    assert (first.payload, first.qos, first.retain) == (b"all", 2, True)
    assert first.properties["subscription_ids"] == [1, 2, 3]
    assert (last.payload, last.qos, last.retain) == (b"last", 1, False)
    first, last = await (await cluster.resume("plain")).take(2)
    assert (first.payload, first.qos, first.retain, first.properties) == (b"all", 1, False, {})
    assert last.payload == b"last"


@with_mqtt
async def test_no_local_spares_only_the_publishers_own_subscription(cluster):
    clients = [await cluster.resume(name) for name in "ab"]
    for client in clients:
        await client.subscribe("chat/#", no_local=True)
    await clients[0].subscribe("chat/echo")
    await clients[0].publish("chat/room", b"1")
    await clients[0].publish("chat/echo", b"2")
    assert await clients[0].payloads(1) == [b"2"]
    assert await clients[1].payloads(2) == [b"1", b"2"]


@with_mqtt
async def test_subscriptions_end_with_an_unsubscribe_or_their_session(cluster):
    await offline(cluster, "kept", "a/#")
    await offline(cluster, "cleaned", "a/#")
    await offline(cluster, "expiring", "a/+", session_expiry=1)
    kept = await cluster.resume("kept")
    version = catalog_of(cluster).version
    await kept.subscribe("a/#")
    assert catalog_of(cluster).version == version, "a repeated subscription writes nothing"
    await kept.unsubscribe("a/#")
    await cluster.connect("cleaned")
    pages = catalog_of(cluster).pages
    await cluster.until(
        lambda: all(name[1:2] == FilterKind.OWNER.value for name, _ in pages.scan(b"f", b"h")),
        "an index without filters",
    )
    assert catalog_of(cluster).filters.count_sessions(None) == 1
    await kept.publish("a/b", b"unwanted")
    assert await kept.take_within(0.2) == []


@with_mqtt(services={"mqtt": SubscriptionLimits(count_max=2)})
async def test_a_subscription_beyond_a_limit_is_refused_alone(cluster):
    client = await cluster.resume("device")
    codes = [await client.subscribe(one) for one in ("+/+", "a/#", "b", "c", "b")]
    assert codes == [1, QUOTA_EXCEEDED, 1, QUOTA_EXCEEDED, 1]
    await client.publish("c", b"refused")
    await client.publish("b", b"granted")
    assert await client.payloads(1) == [b"granted"]


@pytest.mark.longer
@pytest.mark.parametrize("qos", [1, 2])
def test_a_broadcast_in_slices_keeps_its_place_among_other_messages(monkeypatch, qos):
    monkeypatch.setattr(matching, "SLICE_QUEUES", 2)

    async def scenario(cluster):
        names = [f"d{number}" for number in range(6)]
        await asyncio.gather(*(offline(cluster, name, "all", "+", f"to/{name}") for name in names))
        sender = await cluster.resume("sender")
        topics = ["to/d5", "all", "to/d5", "all", "to/d0"]
        sent = [sender.send_publish(topic, b"%d" % n, qos) for n, topic in enumerate(topics)]
        for packet_id in sent:
            assert (await sender.answer(p.PUBACK if qos == 1 else p.PUBREC, packet_id)).reason == 0
        for name in names:
            wanted = [b"%d" % n for n, one in enumerate(topics) if one in ("all", f"to/{name}")]
            assert await (await cluster.resume(name)).payloads(len(wanted)) == wanted

    with_mqtt.run(scenario)


@pytest.mark.longer
def test_large_variants_of_a_message_are_stored_in_parts(monkeypatch):
    monkeypatch.setattr(publishing, "SLICE_BYTES", 1_000)
    monkeypatch.setattr(publishing, "HELD_BYTES_MAX", 1_000)
    monkeypatch.setattr("node.messaging.routing.publisher.HELD_BYTES_MAX", 1_000)
    monkeypatch.setattr(publishing, "VARIANT_BYTES_MAX", 8_000)

    async def scenario(cluster):
        devices = {number: await cluster.resume(f"d{number}") for number in range(1, 6)}
        for number, device in devices.items():
            await device.subscribe("all", subscription_ids=[number])
        sender = await cluster.resume("sender")
        assert await sender.publish("all", b"a" * 2_000, 2) >= p.FAILURE
        assert await sender.publish("all", b"b" * 2_000, 1) == 0
        assert await sender.publish("all", b"c" * 1_000, 2) == 0
        for number, device in devices.items():
            got = [(m.payload[:1], m.properties["subscription_ids"]) for m in await device.take(2)]
            assert got == [(b"b", [number]), (b"c", [number])]

    with_mqtt.run(scenario)


@pytest.mark.longer
@with_mqtt(nodes=3)
async def test_a_subscription_applies_on_every_node_at_once_and_survives_their_crash(cluster):
    senders = [await cluster.connect(f"sender{n}", n) for n in (1, 2, 3)]
    for sender in senders:
        await sender.publish("a/0", b"too early")
    device = await cluster.resume("device", 3)
    for number, sender in enumerate(senders):
        await device.subscribe(f"a/{number}/#")
        await sender.publish(f"a/{number}", b"%d" % number)
    assert await device.payloads(3) == [b"0", b"1", b"2"]
    await device.disconnect()
    await asyncio.sleep(1)  # The acknowledgements are stored after the connection has closed.
    for node in cluster.nodes.values():
        await node.crash()
    for node in cluster.nodes.values():
        node.start()
    await cluster.until(lambda: all(node.mqtt for node in cluster.nodes.values()), "restart")
    await (await cluster.connect("late", 2)).publish("a/1/x", b"later")
    assert await (await cluster.resume("device", 1)).payloads(1) == [b"later"]


@with_mqtt
async def test_the_members_of_a_share_compete_and_take_over_unacknowledged_messages(cluster):
    stuck = await cluster.connect("stuck", auto_ack=False, receive_max=2)
    worker, other = await cluster.resume("worker"), await cluster.connect("other")
    assert await stuck.subscribe(SHARE, 2) == 1
    await worker.subscribe(SHARE, subscription_ids=[7])
    await other.subscribe("$share/others/jobs/#")
    sender, jobs = await cluster.connect("sender"), [b"%d" % n for n in range(8)]
    for job in jobs:
        await sender.publish("jobs/a", job)
    held, done = await stuck.payloads(2), await worker.take(6)
    assert sorted(held + [one.payload for one in done]) == jobs
    assert done[0].properties["subscription_ids"] == [7]
    stuck.drop()
    assert await worker.payloads(2) == held
    assert await other.payloads(8) == jobs
    await sender.publish("jobs/a", b"fleeting", 0)
    assert [(one.payload, one.qos) for one in await worker.take()] == [(b"fleeting", 0)]


@pytest.mark.longer
@with_mqtt
async def test_a_share_lasts_while_any_session_has_it(cluster):
    sender, visitor = await cluster.connect("sender"), await cluster.connect("visitor")
    await visitor.subscribe(SHARE)
    await visitor.unsubscribe(SHARE)
    assert not has_share(cluster)
    await sender.publish("jobs/a", b"for nobody")

    await offline(cluster, "worker", SHARE)
    await sender.publish("jobs/a", b"kept")
    await asyncio.sleep(5)
    worker = await cluster.resume("worker")
    assert await worker.payloads(1) == [b"kept"]
    await worker.disconnect(session_expiry=1)
    assert has_share(cluster)
    await cluster.until(lambda: not has_share(cluster), "end of the share")


@pytest.mark.exhaustive
@with_mqtt
async def test_a_parked_share_ends_with_its_last_offline_member(cluster):
    await offline(cluster, "worker", SHARE)
    await (await cluster.connect("sender")).publish("jobs/a", b"kept")
    await asyncio.sleep(150)
    assert has_share(cluster)
    await cluster.connect("worker")
    await cluster.until(lambda: not has_share(cluster), "end of the share")

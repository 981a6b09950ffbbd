"""Tests what hubs, bridges, old libraries and dashboards expect from a broker."""

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from node.api.mqtt import system_topics
from node.api.mqtt.parts import SubscriptionLimits
from node.store.metadata.routing.filter_index import FilterKind
from tests.simulation.mqtt.administered import administered
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import with_mqtt

SYS = system_topics.PREFIX


@pytest.mark.longer
@pytest.mark.parametrize("expiry", [0, 600])
def test_a_hub_subscribes_to_thousands_of_topics_in_one_packet(expiry):
    topics = [f"house/device{number // 5}/entity{number}/state" for number in range(2_500)]

    async def scenario(cluster):
        device = await cluster.connect("device")
        await asyncio.gather(*(device.publish(one, b"on", retain=True) for one in topics[::50]))
        hub = await cluster.resume("hub", session_expiry=expiry)
        codes = await hub.change_many(p.SUBSCRIBE, [*topics, "beyond"])
        assert codes == [1] * len(topics) + [0x97]
        assert sorted(one.topic for one in await hub.take_within(2)) == sorted(topics[::50])
        assert await hub.change_many(p.UNSUBSCRIBE, topics[1:1_200]) == [0] * 1_199
        if expiry:
            await hub.disconnect()
            hub = await cluster.resume("hub")
        for one in (topics[0], topics[1_199], topics[-1]):
            await device.publish(one)
        assert [one.topic for one in await hub.take_within(1)] == [topics[0], topics[-1]]
        await cluster.connect("hub")
        assert not cluster.brokers()[0].catalog.filters.has_any("default", FilterKind.SESSION)

    with_mqtt.run(scenario, services={"mqtt": SubscriptionLimits(count_max=len(topics))})


@with_mqtt
async def test_subscribe_packets_that_arrive_together_share_their_writes(cluster):
    hub, catalog = await cluster.resume("hub"), cluster.brokers()[0].catalog
    await hub.change_many(p.SUBSCRIBE, [f"old/{number}" for number in range(50)])
    version = catalog.version
    codes = await asyncio.gather(*(hub.subscribe(f"new/{n}", n % 3) for n in range(90)))
    assert codes == [0, 1, 2] * 30
    assert catalog.version - version <= 3
    await hub.publish("new/89", b"on")
    assert await hub.payloads(1) == [b"on"]


@pytest.mark.longer
@with_mqtt(settings={"mqtt_packet_bytes_max": 4 << 20})
async def test_a_message_of_megabytes_reaches_every_kind_of_subscriber(cluster):
    clients = [
        await cluster.connect("a"),
        await cluster.resume("b"),
        await cluster.connect("c"),
    ]
    for client, topic_filter in zip(clients, ["t", "t", "$share/g/t"], strict=True):
        await client.subscribe(topic_filter)
    sender = await cluster.resume("sender")
    assert await sender.publish("t", payload := bytes(3 << 20), 2, retain=True) == 0
    await sender.subscribe("t")
    for client in (*clients, sender):
        assert await client.payloads(1) == [payload]
    sender.send_publish("t", bytes(4 << 20))
    assert await sender.closing() == 0x95


@with_mqtt
async def test_mqtt_3_1_may_set_the_flags_that_later_versions_reserve(cluster):
    for _ in range(2):
        client = cluster.socket(version=3)
        # It has the QoS of a will, and the flag of a user name, but neither of the two.
        client.write(b"\x10\x0f\x00\x06MQIsdp\x03\x88\x00\x00\x00\x01c")
        connack = await client.answer(p.CONNACK)
        assert (connack.reason, connack.session_present) == (0, False)
    client.write(b"\x8a\x06\x00\x09\x00\x01t\x01")
    await client.answer(p.SUBACK, 9)
    client.send_publish("t", b"on", 2, packet_id=7)
    client.write(b"\x6a\x02\x00\x07")
    await client.answer(p.PUBCOMP, 7)
    assert await client.payloads(1) == [b"on"]
    with pytest.raises(MqttFailure, match="0x2"):
        await cluster.connect("", version=3)


@with_mqtt
async def test_a_bridge_sees_retain_flags_but_not_its_own_messages(cluster):
    centre = await cluster.connect("centre")
    for version, is_clean in ((3, True), (4, False)):
        topic = f"site{version}"
        bridge = await cluster.connect(topic, version=version, clean_start=is_clean, is_bridge=True)
        assert await bridge.change_many(p.SUBSCRIBE, [topic, "$share/g/x"]) == [1, 1]
        for qos in (0, 1):
            await bridge.publish(topic, b"own", qos)
            await centre.publish(topic, b"set", qos, retain=True)
        received = await bridge.take_within(0.5)
        assert [(one.payload, one.retain) for one in received] == [(b"set", True)] * 2


@with_mqtt
async def test_no_answer_exceeds_the_maximum_packet_size(cluster):
    for size, properties in ((16, 3), (15, 2), (12, 1), (5, 0)):
        client = await cluster.connect("c", packet_size_max=size)
        assert len(client.connack.properties) == properties
    for client_id, size, reason in (("", 20, 0x95), ("c", 4, None)):
        with pytest.raises(MqttFailure) as failure:
            await cluster.connect(client_id, packet_size_max=size)
        assert failure.value.reason == reason
    with pytest.raises(MqttFailure, match="0x95"):
        await client.subscribe("t")


@pytest.mark.parametrize("newest", ["retained at QoS 0", "subscribed at QoS 0", "live"])
@with_mqtt
async def test_a_resumed_session_gets_the_values_of_a_topic_in_order(cluster, *, newest):
    sensor, hub = await cluster.connect("sensor"), await cluster.resume("hub")
    await hub.subscribe("t")
    await hub.disconnect()
    for number in range(4):
        await sensor.publish("t", b"%d" % number, retain=True)
    if newest == "retained at QoS 0":
        await sensor.publish("t", b"4", 0, retain=True)
        await asyncio.sleep(0.2)
    hub = await cluster.resume("hub", receive_max=1, auto_ack=False)
    if newest != "live":
        await hub.subscribe("t", qos=int(newest != "subscribed at QoS 0"))
    for number, qos in ((5, 1), (6, 0), (7, 1), (8, 0)):
        await sensor.publish("t", b"%d" % number, qos)
        await asyncio.sleep(0.1)
    hub.auto_ack = True
    hub.ack(hub.messages[0])
    retained = {"retained at QoS 0": [4], "subscribed at QoS 0": [3], "live": []}[newest]
    values = [int(one.payload) for one in await hub.take_within(1)]
    assert values == [0, 1, 2, 3, *retained, 5, 6, 7, 8]


@administered
async def test_an_operator_sees_why_a_connection_gets_nothing(cluster, client):
    full = await cluster.resume("full", receive_max=1, auto_ack=False)
    small = await cluster.connect("small", packet_size_max=30)
    refused, fine = await cluster.connect("refused"), await cluster.connect("fine")
    for one in (full, small, fine):
        await one.subscribe("t")
    await refused.subscribe("t" * 1_001)
    await fine.publish("t", bytes(100))
    await asyncio.sleep(0.2)
    found = await client.admin.list_connections(protocol="mqtt")
    reasons = {one.client_name: one.wait_reason for one in found.connections}
    assert "window of 1 " in reasons["full"]
    assert "Maximum Packet Size" in reasons["small"]
    assert "1000 bytes" in reasons["refused"]
    assert not reasons["fine"]


@pytest.mark.exhaustive
@with_mqtt(nodes=3)
async def test_the_figures_cover_all_nodes_and_are_collected_only_for_subscribers(cluster):
    async def figures(client, within_s):
        received = await client.take_within(within_s)
        return {one.topic.removeprefix(SYS): one.payload.decode() for one in received}

    await (await cluster.resume("offline", 2)).disconnect()
    device, dashboard = await cluster.resume("device", 3), await cluster.connect("dashboard")
    await device.publish("t", b"on", retain=True)
    await device.subscribe("#", retain_handling=2)
    assert await device.publish(f"{SYS}uptime", b"forged") == 0x87
    await dashboard.subscribe("$SYS/#")
    first = await figures(dashboard, 1)
    assert dashboard.packets[-1].retain
    assert {SYS + name for name in first} == system_topics.TOPICS
    names = (
        "clients/connected",
        "clients/total",
        "subscriptions/count",
        "retained messages/count",
    )
    assert [first[name] for name in names] == ["2", "3", "2", "1"]
    assert not device.messages
    await device.publish("t")
    await device.disconnect()
    later = await figures(dashboard, system_topics.INTERVAL_S)
    assert [later.get(name) for name in names] == ["1", None, "1", None]
    assert later["publish/messages/received"] == "2"
    assert float(later["load/publish/received/1min"]) == pytest.approx(6, abs=0.5)
    await dashboard.unsubscribe("$SYS/#")
    assert not any("mqtt figures" in task.get_name() for task in asyncio.all_tasks())

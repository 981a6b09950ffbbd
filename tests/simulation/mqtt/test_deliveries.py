"""Tests what connected clients receive: QoS, options, properties, aliases and flow control."""

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from node.api.mqtt import deliveries, filter_memory
from node.api.mqtt.parts import SubscriptionLimits
from node.protocols.mqtt.handshake import RECEIVE_MAX
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import with_mqtt

both_sessions = pytest.mark.parametrize("expiry", [0, 60], ids=["transient", "persistent"])


@pytest.mark.longer
@both_sessions
@with_mqtt(nodes=3)
async def test_each_message_arrives_once_and_in_order_at_the_lower_qos(cluster, *, expiry):
    subscribers = []
    for qos in range(3):
        subscribers.append(await cluster.connect(f"s{qos}", qos + 1, session_expiry=expiry))
        assert await subscribers[qos].subscribe("a/+", qos) == qos
    publisher = await cluster.connect("p", version=4, clean_start=not expiry)
    for qos in range(3):
        payloads = [b"%d" % number for number in range(5)]
        await asyncio.gather(*(publisher.publish("a/b", one, qos) for one in payloads))
        for granted, subscriber in enumerate(subscribers):
            found = [(one.payload, one.qos) for one in await subscriber.take_within(0.5)]
            assert found == [(one, min(qos, granted)) for one in payloads]


@both_sessions
@with_mqtt
async def test_overlapping_subscriptions_share_one_copy_and_keep_their_options(cluster, *, expiry):
    client = await cluster.connect("c", session_expiry=expiry)
    other = await cluster.connect("other")
    await client.subscribe("a/#", 2, no_local=True, subscription_ids=[7])
    await client.subscribe("a/+", 0, as_published=True, subscription_ids=[3])

    async def seen(publisher, topic):
        await publisher.publish(topic, b"x", 2, retain=True)
        found = await client.take_within(0.5)
        return [(one.qos, one.retain, one.properties["subscription_ids"]) for one in found]

    assert await seen(other, "a/b") == [(2, True, [3, 7])]
    assert await seen(other, "a") == [(2, False, [7])]
    assert await seen(client, "a/b") == [(0, True, [3])]
    assert await seen(client, "a") == []
    assert [await client.unsubscribe("a/#") for _ in range(2)] == [0, 0x11]
    assert await seen(other, "a/b") == [(0, True, [3])]


@pytest.mark.longer
@both_sessions
@with_mqtt
async def test_retained_messages_follow_suback_as_the_option_asks(cluster, *, expiry):
    client = await cluster.connect("c", session_expiry=expiry, receive_max=5)
    for number in range(450):
        client.send_publish(f"many/{number:03}", b"x", number % 3 > 0, retain=True)
    client.send_publish("one", b"x", 0, retain=True)
    for handling, count in (1, 1), (1, 0), (0, 1), (2, 0):
        await client.subscribe("one", retain_handling=handling)
        assert client.packets[-1 - len(client.messages)].kind == p.SUBACK
        assert [one.retain for one in await client.take_within(0.2)] == [True] * count
    await client.subscribe("many/+")
    assert len({one.topic for one in await client.take(450)}) == 450
    assert not await client.take_within(0.5)


@pytest.mark.longer
@both_sessions
@with_mqtt(nodes=3)
async def test_properties_arrive_unchanged(cluster, *, expiry):
    client = await cluster.connect("c", 2, session_expiry=expiry)
    old = await cluster.connect("old", 2, version=4)
    publisher = await cluster.connect("p")
    for one in (client, old):
        await one.subscribe("a")
    plain = [("b", "1"), ("a", ""), ("b", "ü")]
    for pairs in (plain, [*plain, ("", "x"), ("reply-to", "y"), ("quorumq-a", "z")]):
        properties = {"user_properties": pairs, "payload_format": 1, "message_expiry": 30}
        properties |= {"content_type": "", "response_topic": "r", "correlation_data": b"\xff"}
        await publisher.publish("a", b"x", **properties)
        assert (await client.take())[0].properties == properties
        assert await old.payloads(1) == [b"x"]


@with_mqtt
async def test_a_subscription_gets_the_message_that_follows_it_on_its_node(cluster):
    client, publisher = await cluster.connect("c"), await cluster.connect("p")
    await publisher.publish("first")
    client.send(p.SUBSCRIBE, 1, topic="a", payload=b"\x00")
    publisher.send_publish("a", b"at once", 0)
    assert await client.payloads(1) == [b"at once"]
    assert client.packets[-2].kind == p.SUBACK


@pytest.mark.exhaustive
def test_a_session_has_a_limited_number_of_filters_and_levels():
    async def scenario(cluster):
        wide, deep = await cluster.connect("wide"), await cluster.connect("deep")
        codes = [await wide.subscribe(f"a/{number}") for number in (*range(1_001), 0)]
        assert codes == [*[1] * 1_000, 0x97, 1]
        await wide.disconnect()
        codes = [await deep.subscribe(f"{number:03}" + "/+" * 99) for number in range(101)]
        assert codes == [*[1] * 100, 0x97]
        await deep.unsubscribe("000" + "/+" * 99)
        assert await deep.subscribe("#") == 1
        await deep.disconnect()
        await asyncio.sleep(0.1)
        assert not cluster.nodes[1].services.mqtt.counters.live_subscriptions_now

    size = 100 * filter_memory.memory_of("000" + "/+" * 99)
    with_mqtt.run(
        scenario, services={"mqtt": SubscriptionLimits(count_max=1_000, user_bytes_max=size)}
    )


@with_mqtt
async def test_aliases_work_in_both_directions_and_large_packets_are_skipped(cluster):
    client = await cluster.connect("c", topic_alias_max=1, packet_size_max=60, receive_max=1)
    await client.subscribe("#", 2)
    for qos in range(3):
        await client.publish("large", bytes(60), qos)
    await client.publish("a", topic_alias=5)
    await client.publish("", topic_alias=5)
    await client.publish("b", topic_alias=5)
    await client.publish("", topic_alias=5)
    found = [(one.topic, one.properties.get("topic_alias")) for one in await client.take(4)]
    assert found == [("a", 1), ("", 1), ("b", None), ("b", None)]


@both_sessions
@with_mqtt
async def test_receive_maximum_binds_the_node_and_waiting_messages_expire(cluster, *, expiry):
    client = await cluster.connect("c", session_expiry=expiry, receive_max=2, auto_ack=False)
    await client.subscribe("a", 2)
    await client.publish("a", b"1", 2)
    await client.publish("a", b"2")
    await client.publish("a", b"short", message_expiry=1)
    await client.publish("a", b"long", message_expiry=100)
    first, _ = await client.take_within(2)
    await client.call(p.PUBREC, p.PUBREL, first.packet_id)
    assert not await client.take_within(1)
    client.send(p.PUBCOMP, first.packet_id)
    (last,) = await client.take_within(1)
    assert (last.payload, last.properties["message_expiry"]) == (b"long", 97)
    assert (await client.call(p.PUBREC, p.PUBREL, 40_000)).reason == 0x92


@both_sessions
@with_mqtt
async def test_a_packet_id_of_qos_2_is_published_once_until_it_is_released(cluster, *, expiry):
    client = await cluster.connect("c", session_expiry=expiry)
    await client.subscribe("a")
    for is_duplicate in (False, True):
        client.send_publish("a", b"1", 2, packet_id=9, dup=is_duplicate)
    await client.answer(p.PUBREC, 9)
    await client.answer(p.PUBREC, 9)
    client.send_publish("a", b"1", 2, packet_id=9, dup=True)
    assert [(await client.call(p.PUBREL, p.PUBCOMP, 9)).reason for _ in "12"] == [0, 0x92]
    client.send_publish("a", b"2", 2, packet_id=9)
    assert not (await client.call(p.PUBREL, p.PUBCOMP, 9)).reason
    assert [one.payload for one in await client.take_within(1)] == [b"1", b"2"]


@pytest.mark.longer
@with_mqtt
async def test_receive_maximum_binds_a_client_that_does_not_release(cluster):
    client = await cluster.connect("c")
    for _ in range(RECEIVE_MAX + 1):
        client.send_publish("a", qos=2)
    assert await client.closing() == 0x93
    assert sum(one.kind == p.PUBREC for one in client.packets) == RECEIVE_MAX


@pytest.mark.longer
def test_a_client_that_does_not_read_holds_bounded_memory(monkeypatch):
    async def scenario(cluster):
        parts = cluster.nodes[1].services.mqtt
        lossy, strict, fast, publisher = [await cluster.connect(name) for name in "abcd"]
        stored = await cluster.resume("stored")
        for client, qos in (lossy, 0), (strict, 1), (stored, 1), (fast, 1):
            await client.subscribe("a", qos)
        for client in (lossy, strict, stored):
            client.stop_reading()
        for _ in range(30):
            await publisher.publish("a", bytes(200_000))
        assert len(await fast.take(30)) == 30
        await asyncio.sleep(2)
        assert parts.waiting.total < 1_300_000
        for client in (lossy, strict, stored):
            assert len(client.socket.unread) < 500_000
        assert strict.is_closed
        for client in (lossy, stored):
            client.resume_reading()
        assert len(await lossy.take_within(1)) + parts.counters.live_dropped_messages - 1 == 30
        assert len(await stored.take(30)) == 30
        assert parts.waiting.total == 0

    monkeypatch.setattr(deliveries, "WAITING_BYTES_MAX", 1 << 20)
    with_mqtt.run(scenario)


def test_the_subscriptions_of_a_user_share_a_bound(monkeypatch):
    each = filter_memory.memory_of("0/+")
    monkeypatch.setattr(filter_memory, "FREE_BYTES", each)

    async def scenario(cluster):
        async def codes(client, count):
            return [await client.subscribe(f"{number}/+") for number in range(count)]

        stored, greedy = await cluster.resume("stored"), await cluster.connect("greedy")
        assert await codes(stored, 2) == [1, 1]
        assert await codes(greedy, 4) == [1, 1, 1, 0x97]
        await stored.disconnect()
        assert await codes(greedy, 5) == [1, 1, 1, 1, 0x97]
        assert await codes(await cluster.connect("modest"), 2) == [1, 0x97]
        with pytest.raises(MqttFailure, match="0x97"):
            await cluster.resume("stored")
        await greedy.unsubscribe("0/+")
        stored = await cluster.resume("stored")
        assert stored.connack.session_present
        await asyncio.gather(stored.disconnect(), greedy.disconnect())
        await asyncio.sleep(0.1)
        assert not cluster.nodes[1].services.mqtt.filter_memory.held

    with_mqtt.run(scenario, services={"mqtt": SubscriptionLimits(user_bytes_max=3 * each)})


@pytest.mark.longer
@both_sessions
def test_retained_messages_that_a_client_does_not_read_are_read_again(monkeypatch, expiry):
    monkeypatch.setattr(deliveries, "NODE_WAITING_BYTES_MAX", 700_000)

    async def scenario(cluster):
        waiting, publisher = cluster.nodes[1].services.mqtt.waiting, await cluster.connect("p")
        topics = [f"a/{number:02}" for number in range(15)]
        for number, topic in enumerate(topics):
            await publisher.publish(topic, bytes(40_000), int(number % 5 == 4), retain=True)
        clients = [await cluster.connect(name, session_expiry=expiry) for name in "abc"]
        for client in clients:
            client.stop_reading()
            client.send(p.SUBSCRIBE, 1, topic="a/+", payload=b"\x01")
        await asyncio.sleep(3)
        assert 0 < waiting.total < 700_000
        for client in clients:
            client.resume_reading()
        await asyncio.sleep(3)
        for client in clients:
            assert sorted(one.topic for one in client.messages) == topics
        assert waiting.total == 0

    with_mqtt.run(scenario)


@pytest.mark.longer
@both_sessions
@with_mqtt(nodes=3)
async def test_a_new_subscriber_gets_the_next_message_of_a_busy_topic(cluster, *, expiry):
    await (await cluster.resume("early")).subscribe("a/+", 1)
    late = await cluster.connect("late", 2, session_expiry=expiry)
    publisher = await cluster.connect("p")
    for _ in range(3):
        await publisher.publish("a/b", b"before")
    await late.subscribe("a/#", 1)
    await publisher.publish("a/b", b"after")
    assert [one.payload for one in await late.take_within(0.5)] == [b"after"]

"""Tests that messages cross mappings in both directions, once and in order."""

import asyncio
from operator import itemgetter

import pytest

from jepsen.clients import mqtt_packets
from node.messaging.mqtt.mappings import outbound, service
from quorumq import RecordOptions, errors
from quorumq.partitioner import kafka_partition_of
from quorumq.v1 import mqtt_pb2 as pb
from tests.simulation.mqtt.administered import administered, leader_of, records_of


async def received(device, within_s=2):
    return [(one.topic, one.payload) for one in await device.take_within(within_s)]


async def pulled(client, queue):
    found = await client.pull(queue, "queue", 100, wait_ms=500)
    return [(one.record.subject, one.record.key, one.record.value) for one in found]


@pytest.mark.longer
@pytest.mark.parametrize("placement", ["dedicated", "shared"])
@administered
async def test_a_topic_gets_each_message_once_and_none_returns(cluster, client, *, placement):
    await client.admin.create_topic("data", placement=placement)
    await client.send("data", b"earlier", key=b"d/1")
    for topic_filter in ("d/#", "+/1"):
        await client.mqtt.set_mapping(topic_filter, topic="data")
    listeners = [await cluster.connect("clean"), await cluster.resume("kept")]
    for one in listeners:
        await one.subscribe("#")
    device = await cluster.resume("device")
    for qos in (0, 1, 2):
        await device.publish("d/1", b"%d" % qos, qos)
    await device.publish("unmapped", b"3")
    await client.send("data", b"4", key=b"d/2")
    await client.send("data", b"5", key=b"d/2", options=RecordOptions(subject="x/1"))
    for key in (b"other", b"d/+", b"d/\xff", None):
        await client.send("data", b"skipped", key=key)
    await client.send("data", b"late", key=b"d/2", options=RecordOptions(expires_at_ms=1))
    for one in listeners:
        topics = ["d/1", "d/1", "d/1", "unmapped", "d/2", "x/1"]
        assert sorted(await received(one), key=itemgetter(1)) == [
            (topic, b"%d" % number) for number, topic in enumerate(topics)
        ]
    stored = [(one.subject, one.key, one.value) for one in await records_of(client, "data")]
    assert stored[1:4] == [("d/1", b"d/1", b"%d" % qos) for qos in (0, 1, 2)]
    assert len(stored) == 11
    counters = cluster.brokers()[0].counters
    assert counters.mqtt_mapping_published_messages == 2
    assert counters.mqtt_mapping_skipped_records == 5

    await client.admin.seek("data", service.SUBSCRIPTION, start=4)
    assert await received(listeners[1]) == [("d/2", b"4"), ("x/1", b"5")]
    for topic_filter in ("d/#", "+/1"):
        assert await client.mqtt.delete_mapping(topic_filter, topic="data")
    assert not await client.admin.list_subscriptions("data")
    await device.publish("d/1", b"6")
    assert len(await records_of(client, "data")) == 11


@pytest.mark.longer
@administered
async def test_an_exchange_routes_both_ways_by_translated_keys(cluster, client):
    routing = client.routing
    await routing.declare_exchange("rest", "fanout")
    await routing.declare_exchange("iot", "topic", alternate_exchange="rest")
    for queue, exchange in (("heat", "iot"), ("others", "rest")):
        await routing.declare_queue(queue)
        await routing.bind(exchange, queue=queue, routing_key="d.*.heat")
    await client.mqtt.set_mapping("d/#", exchange="iot", swap_dots=True, qos=2)
    device = await cluster.resume("device")
    await device.subscribe("d/#", 2)
    await device.publish("d/1.5/heat", b"20")
    await device.publish("d/1/light", b"on")
    assert await pulled(client, "heat") == [("d.1/5.heat", b"d/1.5/heat", b"20")]
    assert await pulled(client, "others") == [("d.1.light", b"d/1/light", b"on")]
    assert len(await received(device)) == 2

    await routing.publish("iot", b"off", routing_key="d.1.set", headers={"by": "me"})
    await routing.publish("iot", b"no", routing_key="e.1.set")
    (command,) = await device.take_within(2)
    assert (command.topic, command.qos) == ("d/1/set", 2)
    assert command.properties["user_properties"] == [("by", "me")]

    await routing.delete_exchange("iot")
    assert await device.publish("d/1/heat", b"21") < 0x80
    (mapping,) = await client.mqtt.list_mappings()
    assert mapping.is_target_missing
    assert await client.mqtt.delete_mapping("d/#", exchange="iot")
    names = [one.name for one in await client.admin.list_topics()]
    assert mapping.outbound_topic not in names


def test_mappings_are_replaced_checked_and_deleted_with_their_topic(monkeypatch):
    monkeypatch.setattr(service, "FILTERS_PER_TARGET_MAX", 3)

    async def scenario(_cluster, client):
        mqtt = client.mqtt
        await client.admin.create_topic("shop/data")
        await asyncio.gather(*(mqtt.set_mapping(f"{n}/#", topic="shop/data") for n in range(3)))
        with pytest.raises(errors.QuorumqError, match="3 MQTT mappings"):
            await mqtt.set_mapping("3/#", topic="shop/data")
        await mqtt.set_mapping("0/#", topic="shop/data", direction="in")
        await mqtt.set_mapping("1/#", topic="shop/data", direction="out", qos=0)
        assert [(one.direction, one.qos) for one in await mqtt.list_mappings()] == [
            (pb.MQTT_DIRECTION_IN, 0),
            (pb.MQTT_DIRECTION_OUT, 0),
            (pb.MQTT_DIRECTION_BOTH, 1),
        ]
        assert not await mqtt.list_mappings(namespace="default")
        for topic_filter in ("", "a#", "$share/g/a"):
            with pytest.raises(errors.InvalidRequest):
                await mqtt.set_mapping(topic_filter, topic="shop/data")
        for target in ({"topic": "missing"}, {"exchange": "missing"}):
            with pytest.raises(errors.NotFound):
                await mqtt.set_mapping("#", **target)
            assert not await mqtt.delete_mapping("#", **target)
        await client.admin.delete_topic("shop/data")
        assert not await mqtt.list_mappings()

    administered.run(scenario)


@pytest.mark.longer
@administered
async def test_added_partitions_keep_the_order_of_each_key(cluster, client):
    await client.admin.create_topic("data")
    await client.mqtt.set_mapping("#", topic="data", direction="out")
    device = await cluster.resume("device")
    await device.subscribe("#")
    for number in range(4):
        if number == 2:
            await client.admin.alter_topic("data", partitions=3)
        sends = (client.send("data", b"%d" % number, key=b"%d" % key) for key in range(8))
        await asyncio.gather(*sends)
    found = await received(device, 5)
    for key in range(8):
        assert [data for topic, data in found if topic == str(key)] == [b"0", b"1", b"2", b"3"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("placement", ["dedicated", "shared"])
def test_a_new_leader_repeats_a_batch_without_duplicates(monkeypatch, placement):
    commit, is_stuck = outbound._Forwarder._commit, True

    async def commit_unless_stuck(forwarder, position):
        await (asyncio.Event().wait() if is_stuck else commit(forwarder, position))

    monkeypatch.setattr(outbound._Forwarder, "_commit", commit_unless_stuck)

    async def scenario(cluster, client):
        nonlocal is_stuck
        await client.admin.create_topic("data", placement=placement)
        await client.mqtt.set_mapping("#", topic="data", qos=2)
        lost = leader_of(cluster, "data")
        device = await cluster.resume("device", lost.node_id % 3 + 1)
        await device.subscribe("#", 2)
        values = [b"%d" % number for number in range(600)]
        await client.send("data", values[0], key=b"k")
        assert await device.payloads(1) == values[:1]
        await asyncio.gather(*(client.send("data", value, key=b"k") for value in values[1:]))
        await lost.crash()
        is_stuck = False
        assert await device.payloads(599) == values[1:]
        assert not await device.take_within(1)

    administered.run(scenario, nodes=3)


@pytest.mark.longer
@administered
async def test_kafkas_hash_and_the_client_id_apply_to_every_qos_and_to_wills(cluster, client):
    await client.admin.create_topic("data", partitions=3)
    assert (await client.mqtt.set_mapping("#", topic="data", kafka_key_hash=True)).kafka_key_hash
    with pytest.raises(errors.QuorumqError, match="into a topic"):
        await client.mqtt.set_mapping("#", exchange="amq.topic", kafka_key_hash=True)
    forged = [("mqtt-client-id", "boss"), ("MQTT-User", "boss"), ("unit", "C")]
    will = mqtt_packets.message("will", user_properties=forged)
    device = await cluster.resume("device", will=will)
    await asyncio.gather(
        *(device.publish(f"d/{n}", qos=n % 3, user_properties=forged) for n in range(12))
    )
    device.drop()
    await asyncio.sleep(1)
    records = await records_of(client, "data")
    assert len(records) == 13
    for one in records:
        assert one.partition == kafka_partition_of(one.key, 3)
        assert [header[:2] for header in one.headers] == [
            ("unit", "C"),
            ("mqtt-client-id", "device"),
        ]


@pytest.mark.longer
@administered
async def test_a_mapping_obeys_a_pause_and_refuses_to_skip_a_record(cluster, client):
    mapping = "data", service.SUBSCRIPTION
    await client.admin.create_topic("data")
    await client.mqtt.set_mapping("d/#", topic="data")
    listener = await cluster.connect("listener")
    await listener.subscribe("#")
    await client.admin.alter_subscription(*mapping, paused=True)
    await client.send("data", b"held", key=b"d/1")
    assert await received(listener, within_s=5) == []
    with pytest.raises(errors.InvalidRequest, match="an MQTT mapping"):
        await client.admin.cancel_records(*mapping, [(0, 0)])
    with pytest.raises(errors.InvalidRequest, match="an MQTT mapping"):
        await client.admin.alter_subscription(*mapping, dead_letter_topic="failed")
    await client.admin.alter_subscription(*mapping, paused=False)
    assert await received(listener) == [("d/1", b"held")]

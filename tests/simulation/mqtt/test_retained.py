"""Tests that new subscribers and operators find exactly the last message of each topic."""

import asyncio

import pytest

from node.base.background.timing import every
from node.log.redis_streams import pages
from node.messaging.mqtt.retained import leader, service
from quorumq import RecordOptions, errors
from tests.simulation.mqtt.administered import administered, leader_of, records_of

QUOTA_EXCEEDED = 0x97
NAMES = ["$SYS/x", "/", "/a", "a", "a-b", "a.b", "a/", "a/b", "a/b/c", "a/é", "ab", "b/b"]
MATCHES = {
    "": NAMES,
    "#": NAMES[1:],
    "a": ["a"],
    "a/#": ["a", "a/", "a/b", "a/b/c", "a/é"],
    "a/+": ["a/", "a/b", "a/é"],
    "+/b": ["a/b", "b/b"],
    "/#": ["/", "/a"],
    "$SYS/#": ["$SYS/x"],
    "a/b/c/d": [],
}


async def listed(client, topic_filter=""):
    return {one.topic: one.payload for one in await client.mqtt.list_retained(topic_filter)}


@pytest.mark.longer
def test_filters_match_across_pages_that_end_anywhere(monkeypatch):
    monkeypatch.setattr(leader, "_SCANNED_MAX", 1)

    async def scenario(cluster, client):
        device = await cluster.connect("device")
        await device.subscribe("nothing/#")
        assert await listed(client) == {}
        assert not await client.admin.list_topics()
        for name in reversed(NAMES):
            await device.publish(name, name.encode(), retain=True)
        for topic_filter, names in MATCHES.items():
            assert list(await listed(client, topic_filter)) == names, topic_filter
        await device.subscribe("a/+")
        found = [(one.topic, one.retain) for one in await device.take_within(1)]
        assert found == [(name, True) for name in MATCHES["a/+"]]

    administered.run(scenario)


def test_pages_shrink_for_large_messages_and_scattered_batches(monkeypatch):
    monkeypatch.setattr(leader, "_PAGE_BYTES", 2_000)
    monkeypatch.setattr(leader, "_READS_MAX", 2)
    monkeypatch.setattr(pages, "_PAGE_ROWS", 1)

    async def scenario(cluster, client):
        device = await cluster.connect("device")
        payloads = {name: b"x" * (3_000 if "b" in name else 1) for name in NAMES}
        for name in reversed(NAMES):
            await device.publish(name, payloads[name], retain=True)
        found = await client.mqtt.list_retained()
        assert [(one.topic, one.payload) for one in found] == list(payloads.items())

    administered.run(scenario)


@pytest.mark.longer
@administered
async def test_a_message_is_replaced_deleted_or_expires(cluster, client):
    device = await cluster.connect("device")
    for name, qos in (("kept", 0), ("cleared", 1), ("brief", 2), ("doomed/1", 1)):
        await device.publish(name, b"old", qos, retain=True)
    await device.publish("kept", b"new", retain=True, content_type="text/plain")
    await device.publish("kept", b"not retained")
    await device.publish("cleared", b"", retain=True)
    await device.publish("brief", b"new", retain=True, message_expiry=3)
    # Other producers need only a key.
    await client.send("mqtt.retained", b"native", key=b"set", options=RecordOptions(ttl_ms=3_000))
    await client.send("mqtt.retained", b"ignored", key=b"no/#/topic")
    assert await client.mqtt.delete_retained("doomed/#") == 1
    assert await listed(client) == {"brief": b"new", "kept": b"new", "set": b"native"}
    await asyncio.sleep(4)
    (kept,) = await client.mqtt.list_retained(payload_bytes_max=1)
    assert (kept.payload, kept.payload_bytes, kept.qos) == (b"n", 3, 1)
    assert (kept.client_id, kept.content_type) == ("device", "text/plain")
    with pytest.raises(errors.InvalidRequest, match="retained"):
        await client.admin.alter_topic("mqtt.retained", partitions=2)


@pytest.mark.longer
@administered
async def test_the_index_follows_compaction_trims_and_a_new_topic(cluster, client):
    device = await cluster.connect("device")
    for number in range(100):
        device.send_publish(f"t/{number}", b"0", retain=True)
    await device.publish("gone", b"0", retain=True)
    assert len(await listed(client)) == 101
    # The index never sees this deletion, because compaction removes its tombstone.
    await client.admin.alter_topic("mqtt.retained", tombstone_retention_ms=1)
    await device.publish("gone", b"", retain=True)
    for number in range(1, 100, 2):
        await device.publish(f"t/{number}", b"1", retain=True)
    async for _ in every(2):
        if len(await records_of(client, "mqtt.retained")) == 100:
            break
    assert await listed(client) == {f"t/{n}": b"%d" % (n % 2) for n in range(100)}
    await client.admin.delete_topic("mqtt.retained")
    assert await listed(client) == {}
    await device.publish("again", b"2", retain=True)
    assert await listed(client) == {"again": b"2"}


@pytest.mark.longer
@administered
async def test_a_read_waits_for_the_transaction_before_an_acknowledged_message(cluster, client):
    device = await cluster.resume("device")
    await device.publish("a", b"1", 2, retain=True)
    async with client.transaction() as transaction:
        transaction.send("mqtt.retained", b"2", key=b"b")
        await transaction.flush()
        await device.publish("a", b"3", retain=True)
        subscribing = asyncio.ensure_future(device.subscribe("+"))
        await asyncio.sleep(2)
    await subscribing
    assert await device.payloads(2) == [b"3", b"2"]


def test_a_full_namespace_refuses_only_new_topics(monkeypatch):
    monkeypatch.setattr(leader, "INDEX_BYTES_MAX", 50)
    monkeypatch.setattr(service, "_UNCHECKED_BYTES_MAX", 1)

    async def scenario(cluster, client):
        device = await cluster.connect("device")
        reasons = [await device.publish(f"t/{n}", b"0", retain=True) for n in range(8)]
        assert max(reasons[:3]) < 0x80
        assert reasons[-1] == QUOTA_EXCEEDED
        assert await device.publish("t/0", b"1", retain=True) < 0x80
        assert (await listed(client))["t/0"] == b"1"
        await client.mqtt.delete_retained("#")
        assert await device.publish("t/7", b"2", retain=True) < 0x80

    administered.run(scenario)


@pytest.mark.longer
@administered(nodes=3)
async def test_a_new_leader_has_every_acknowledged_message(cluster, _client):
    device = await cluster.connect("device", 1)
    for number in range(450):
        device.send_publish(f"t/{number:03}", b"old", retain=True)
    await device.publish("t/000", b"new", retain=True)
    lost = leader_of(cluster, "mqtt.retained")
    reader = await cluster.connect("reader", lost.node_id % 3 + 1)
    await reader.subscribe("t/000")
    assert await reader.payloads(1) == [b"new"]
    await lost.crash()
    await reader.subscribe("t/+")
    assert await reader.payloads(450) == [b"new"] + [b"old"] * 449

"""Uses sessions, retained messages and mappings in a restored cluster and in a promoted standby."""

import asyncio
from random import Random

import pytest

from jepsen.clients import mqtt_packets as p
from node.cli.backup import small_topics
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.backup.harness import BackupScene, drain
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mqtt.administered import records_of
from tests.simulation.mqtt.device import describe, queue_of
from tests.simulation.mqtt.harness import MqttCluster, with_mqtt

pytestmark = pytest.mark.exhaustive

BOTH = [b"old", b"new"]


async def interrupt_exchanges(cluster):
    """Leaves each kind of exchange unfinished, and returns the packets that the device has."""
    await cluster.resume("brief", session_expiry=5)
    device = await cluster.resume("device", auto_ack=False, receive_max=3)
    await device.subscribe("t", 2)
    publisher = await cluster.resume("publisher")
    for payload, qos in (b"released", 2), (b"acknowledged", 1), (b"sent", 2):
        await publisher.publish("t", payload, qos)
    released, acknowledged, sent = await device.take(3)
    device.ack(acknowledged)
    await device.call(p.PUBREC, p.PUBREL, released.packet_id)
    await device.disconnect()
    for packet_id, payload in (7, b"repeated"), (8, b"completed"):
        await publisher.answer(
            p.PUBREC, publisher.send_publish("t", payload, 2, packet_id=packet_id)
        )
    return released, sent


async def finish_exchanges(cluster, released, sent):
    publisher = await cluster.resume("publisher")
    await publisher.publish("t", b"repeated", 2, packet_id=7, dup=True)
    # The publisher has finished this id in the old cluster, later than the copy knows.
    await publisher.publish("t", b"new", 2, packet_id=8)
    device = await cluster.resume("device")
    assert device.connack.session_present
    messages = await device.take(4)
    assert [one.payload for one in messages] == [b"sent", b"repeated", b"completed", b"new"]
    assert (messages[0].packet_id, messages[0].dup) == (sent.packet_id, True)
    assert (device.packets[1].kind, device.packets[1].packet_id) == (p.PUBREL, released.packet_id)
    await cluster.until(lambda: queue_of(cluster, "brief") is None, "an expiry", within_s=15)
    assert device.messages == []


async def leave_backlog(cluster, client):
    """Fills a session and a share through wildcards, from MQTT and from both kinds of mapping."""
    await client.admin.create_topic("data", placement="shared")
    await client.mqtt.set_mapping("a/#", topic="data")
    await client.mqtt.set_mapping("b/#", exchange="amq.topic")
    await client.routing.declare_queue("bound")
    await client.routing.bind("amq.topic", queue="bound", routing_key="b/in")
    lamp = await cluster.resume("lamp")
    for topic_filter in ("+/set", "$share/g/jobs/#"):
        await lamp.subscribe(topic_filter)
    await lamp.disconnect()
    await send_on_every_path(cluster, client, b"old")
    await asyncio.sleep(2)  # A mapping forwards and commits in the background.


async def send_on_every_path(cluster, client, value):
    publisher = await cluster.connect("switch")
    for topic in ("c/set", "jobs/1", "a/in", "b/in"):
        await publisher.publish(topic, value)
    await publisher.publish(f"state/{value.decode()}", value, retain=True)
    await client.send("data", value, key=b"a/set")
    await client.routing.publish("amq.topic", value, routing_key="b/set")


async def collect_backlog(cluster, client):
    """The subscriptions must apply before their device has returned."""
    await send_on_every_path(cluster, client, b"new")
    lamp = await cluster.resume("lamp")
    assert lamp.connack.session_present
    await lamp.subscribe("state/+")
    received = {}
    for one in await lamp.take_within(3):
        received.setdefault(one.topic, []).append(one.payload)
    assert received == {
        **dict.fromkeys(("a/set", "b/set", "c/set", "jobs/1"), BOTH),
        **{"state/old": [b"old"], "state/new": [b"new"]},
    }
    assert [one.value for one in await records_of(client, "data") if one.key == b"a/in"] == BOTH
    assert await drain(client, "bound") == BOTH


@pytest.mark.parametrize("listed_max", [0, 64], ids=["packed", "listed"])
def test_a_backup_restores_sessions(monkeypatch, listed_max):
    monkeypatch.setattr(small_topics, "LISTED_MAX", listed_max)

    async def scenario(cluster):
        async with await ClusterBackend(cluster).connect() as client:
            await leave_backlog(cluster, client)
            packets = await interrupt_exchanges(cluster)
            await (scene := BackupScene(cluster, client)).create()
        restored = MqttCluster(Random(2), nodes=1)
        try:
            await restored.start()
            async with await ClusterBackend(restored).connect() as client:
                await scene.restore(client)
                await finish_exchanges(restored, *packets)
                await collect_backlog(restored, client)
        finally:
            await restored.close()

    with_mqtt.run(scenario)


@pytest.mark.parametrize("is_copied", [False, True], ids=["followed", "copied"])
@two_sites(nodes=1, kind=MqttCluster)
async def test_a_promoted_standby_has_the_sessions(source, standby, *, is_copied):
    if not is_copied:
        await standby.mirror()
    await leave_backlog(source.cluster, source.client)
    packets = await interrupt_exchanges(source.cluster)
    if is_copied:
        await standby.mirror()
    await standby.caught_up()
    view = await describe(standby.cluster, "device")
    assert (view.ready, view.in_flight) == (2, 2)
    assert [one.payload for one in await standby.client.mqtt.list_retained()] == [b"old"]
    assert len(await standby.client.mqtt.list_sessions(prefix="lamp")) == 1
    await standby.promote(force=is_copied)
    await finish_exchanges(standby.cluster, *packets)
    await collect_backlog(standby.cluster, standby.client)

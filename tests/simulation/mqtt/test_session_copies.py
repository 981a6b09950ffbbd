"""Resumes persistent sessions in a restored cluster and in a promoted standby."""

import asyncio
from random import Random

import pytest

from jepsen.clients import mqtt_packets as p
from node.cli.backup import small_topics
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.backup.harness import BackupScene, inline
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mqtt.device import describe, queue_of
from tests.simulation.mqtt.harness import MqttCluster, simulate

pytestmark = pytest.mark.longer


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


@pytest.mark.parametrize("listed_max", [0, 64], ids=["packed", "listed"])
def test_a_backup_restores_sessions(monkeypatch, listed_max):
    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr(small_topics, "LISTED_MAX", listed_max)

    async def scenario(cluster):
        packets = await interrupt_exchanges(cluster)
        async with await ClusterBackend(cluster).connect() as client:
            await (scene := BackupScene(cluster, client)).create()
        restored = MqttCluster(Random(2), nodes=1)
        try:
            await restored.start()
            async with await ClusterBackend(restored).connect() as client:
                await scene.restore(client)
            await finish_exchanges(restored, *packets)
        finally:
            await restored.close()

    simulate(scenario)


@pytest.mark.parametrize("is_copied", [False, True], ids=["followed", "copied"])
def test_a_promoted_standby_has_the_sessions(is_copied):
    async def scenario(source, standby):
        if not is_copied:
            await standby.mirror()
        packets = await interrupt_exchanges(source.cluster)
        if is_copied:
            await standby.mirror()
        await standby.caught_up()
        view = await describe(standby.cluster, "device")
        assert (view.ready, view.in_flight) == (2, 2)
        await standby.promote(force=is_copied)
        await finish_exchanges(standby.cluster, *packets)

    two_sites(scenario, nodes=(1, 1), cluster=MqttCluster)

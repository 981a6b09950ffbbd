"""Checks takeovers and wills as MQTT clients see them."""

import asyncio

import pytest

from jepsen.clients.mqtt_packets import message
from node.messaging.mqtt.owners.duties import Duties
from node.messaging.mqtt.owners.lease import LEASE_S
from node.store.metadata.topics.model import MQTT_OWNERS_TOPIC
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.groups.test_cluster_changes import set_factor
from tests.simulation.mqtt.harness import with_mqtt

TAKEN_OVER, WITH_WILL = 0x8E, 0x04


def will(payload=b"offline", qos=1, **options):
    return message("status/a", payload, qos, **options)


async def watching(cluster, node_id=1):
    watcher = await cluster.resume("watcher", node_id)
    await watcher.subscribe("status/#", 2)
    return watcher


async def seen(watcher, within_s=1.0):
    return [one.payload for one in await watcher.take_within(within_s)]


@with_mqtt
async def test_the_will_of_a_replaced_connection_precedes_the_messages_of_the_new_one(cluster):
    watcher = await watching(cluster)
    old = await cluster.connect("a", will=will(retain=True))
    new = await cluster.connect("a", version=4)
    await new.publish("status/a", b"online", retain=True)
    assert await old.closing() == TAKEN_OVER
    assert await watcher.payloads(2) == [b"offline", b"online"]
    await new.subscribe("status/a")
    assert await new.payloads(1) == [b"online"]


@pytest.mark.longer
@with_mqtt
async def test_the_end_of_a_connection_and_of_its_session_decide_on_its_will(cluster):
    watcher = await watching(cluster)
    await (await cluster.connect("a", will=will(b"withdrawn"))).disconnect()
    await (await cluster.connect("b", will=will(b"asked"))).disconnect(WITH_WILL)
    (await cluster.resume("c", will=will(b"resumed", will_delay=2))).drop()
    await cluster.resume("c")
    (await cluster.resume("d", will=will(b"expired", will_delay=60), session_expiry=2)).drop()
    assert await seen(watcher) == [b"asked"]
    assert await seen(watcher, 2) == [b"expired"]


@pytest.mark.longer
def test_a_will_that_is_repeated_after_a_crash_is_stored_once(monkeypatch):
    publish = Duties.publish_will

    async def publish_and_hang(duties, *arguments, is_repeat):
        await publish(duties, *arguments, is_repeat=is_repeat)
        attempts.append(is_repeat)
        if not is_repeat:
            await asyncio.Event().wait()

    async def scenario(cluster):
        await (await watching(cluster)).disconnect()
        (await cluster.connect("a", will=will(qos=2))).drop()
        await cluster.until(lambda: attempts, "the will")
        await cluster.nodes[1].crash()
        cluster.nodes[1].start()
        await cluster.until(lambda: attempts == [False, True], "its repeat")
        assert await seen(await cluster.resume("watcher")) == [b"offline"]

    attempts = []
    monkeypatch.setattr(Duties, "publish_will", publish_and_hang)
    with_mqtt.run(scenario)


@pytest.mark.exhaustive
@with_mqtt(nodes=3)
async def test_the_will_is_published_and_the_session_expires_after_the_node_has_died(cluster):
    watcher = await watching(cluster, 2)
    await cluster.resume("a", 1, will=will(will_delay=1), session_expiry=2)
    await cluster.nodes[1].crash()
    assert await seen(watcher, LEASE_S + 10) == [b"offline"]
    assert not (await cluster.resume("a", 3)).connack.session_present


@pytest.mark.exhaustive
@with_mqtt(nodes=3)
async def test_deleting_lost_coordinators_closes_the_connections_and_keeps_the_sessions(cluster):
    old, api = await cluster.resume("a"), api_of(cluster).admin
    await set_factor(cluster, MQTT_OWNERS_TOPIC, 1)
    coordinators = cluster.brokers()[0].catalog.internal_topic(MQTT_OWNERS_TOPIC).group_ids
    await cluster.until(
        lambda: all(len(cluster.replicas(coordinator)) == 1 for coordinator in coordinators),
        "shrinking",
        within_s=300,
    )
    await asyncio.sleep(5)
    await old.ping()
    await cluster.nodes[3].crash()
    await api.remove_node(admin.RemoveNodeRequest(node_id=3, force=True), ANYONE)
    await asyncio.sleep(5)
    await api.delete_topic(admin.DeleteTopicRequest(name=MQTT_OWNERS_TOPIC), ANYONE)
    await old.closing()
    assert (await cluster.resume("a")).connack.session_present

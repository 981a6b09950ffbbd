"""Tests how operators see and delete sessions, and that MQTT's topics survive a move."""

import asyncio
import logging

import pytest

from jepsen.clients.mqtt_packets import message
from quorumq import errors, methods
from quorumq.v1 import mqtt_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.api.secured import refused, root, secured
from tests.simulation.backup.harness import with_backups
from tests.simulation.mqtt.administered import administered

TAKEN_OVER = 0x8E


@pytest.mark.longer
def test_sessions_are_listed_in_pages_with_their_backlogs_and_deleted(caplog):
    caplog.set_level(logging.DEBUG, "node.protocols.connection.client")

    async def scenario(cluster, client):
        await client.policies.set_policy("short", "^mqtt-session-", length_max=2)
        await client.routing.declare_queue("mqtt-session-impostor")
        online = await cluster.resume("a/online", auto_ack=False)
        offline = await cluster.resume("a-offline", session_expiry=60)
        await online.subscribe("t", 2, no_local=True, subscription_ids=[7])
        for number in range(12):
            await offline.subscribe(f"t/{number:02}" if number else "t")
        await offline.disconnect()
        await cluster.resume("b")
        sender = await cluster.connect("clean")
        for _ in range(5):
            await sender.publish("t", b"x")
            await online.take()
        await asyncio.sleep(1)  # The leader trims a backlog in the background.

        request, pages = pb.ListMqttSessionsRequest(prefix="a", page_size=1), []
        while not pages or request.page_token:
            pages.append(await ask(cluster, 1, methods.LIST_MQTT_SESSIONS, request))
            request.page_token = pages[-1].next_page_token
        ((away,), (there,)) = (page.sessions for page in pages)
        assert (away.client_id, away.node_id, away.expiry_ms) == ("a-offline", 0, 60_000)
        assert (away.ready_messages, away.dropped_messages) == (2, 3)
        assert (away.subscription_count, len(away.subscriptions)) == (12, 10)
        assert away.expires_at_ms
        assert len((await client.mqtt.describe_session("a-offline")).subscriptions) == 12
        assert (there.client_id, there.node_id, there.unacknowledged_messages) == ("a/online", 1, 5)
        assert list(there.subscriptions) == [
            pb.MqttSubscription(topic_filter="t", qos=2, no_local=True, subscription_identifier=7)
        ]

        assert await client.mqtt.delete_session("a/online")
        await online.closing()
        assert "client id a/online: " in caplog.text
        for client_id in ("a/online", "impostor", "clean"):
            assert not await client.mqtt.delete_session(client_id)
            with pytest.raises(errors.NotFound):
                await client.mqtt.describe_session(client_id)
        assert [one.client_id for one in await client.mqtt.list_sessions()] == ["a-offline", "b"]
        assert not (await cluster.resume("a/online")).connack.session_present

    administered.run(scenario)


@pytest.mark.longer
@administered(workers=2)
async def test_sessions_move_between_workers_and_outlast_one_that_retires(cluster, client):
    first, second = cluster.nodes
    clean = await cluster.connect("clean", second, will=message("t", b"will", 1))
    former, publisher = await cluster.resume("kept", first), await cluster.connect("p", first)
    for one in (clean, former):
        await one.subscribe("t", 2)
    kept = await cluster.resume("kept", second)
    assert (await former.closing(), kept.connack.session_present) == (TAKEN_OVER, True)
    assert (await client.mqtt.describe_session("kept")).node_id == 1
    for qos in (0, 1, 2):
        await publisher.publish("t", b"%d" % qos, qos)
        assert await clean.payloads(1) == await kept.payloads(1) == [b"%d" % qos]
    await kept.disconnect()
    await publisher.publish("t", b"stored")

    await cluster.machines[1].stop()
    cluster.machines[1].start(1)
    await cluster.until(cluster.are_workers_settled, "a single worker")
    kept = await cluster.resume("kept", first)
    assert await kept.payloads(2) == [b"stored", b"will"]


@pytest.mark.longer
@secured
async def test_mappings_need_the_whole_namespace_and_show_only_visible_targets(setup):
    api = setup.api.mqtt_admin
    owner = await setup.user("owner", "admin shop/*")
    tenant = await setup.user("tenant", "admin shop/j*")
    for target in ({"topic": "jobs"}, {"exchange": "amq.topic"}):
        mapping = pb.MqttMapping(namespace="shop", topic_filter="#", **target)
        with refused("PERMISSION_DENIED"):
            await api.set_mqtt_mapping(pb.SetMqttMappingRequest(mapping=mapping), tenant())
        await api.set_mqtt_mapping(pb.SetMqttMappingRequest(mapping=mapping), owner())
    everything = pb.ListMqttMappingsRequest(all_namespaces=True)
    for who, count in ((root, 2), (owner, 2), (tenant, 1)):
        assert len((await api.list_mqtt_mappings(everything, who())).mappings) == count


@pytest.mark.longer
@with_backups
async def test_a_backup_has_mappings_and_retained_messages(scene):
    await scene.client.admin.create_topic("mqtt.retained", compaction=True)
    await scene.client.send("mqtt.retained", b"on", key=b"lamp")
    await scene.client.admin.create_topic("data")
    await scene.client.mqtt.set_mapping("a/#", topic="data")
    await scene.client.mqtt.set_mapping("b/#", exchange="amq.topic")
    mappings = await scene.client.mqtt.list_mappings()
    await scene.create()
    async with scene.restored() as client:
        assert await client.mqtt.list_mappings() == mappings
        assert [one.payload for one in await client.mqtt.list_retained()] == [b"on"]
        assert await client.mqtt.delete_mapping("a/#", topic="data")
    await scene.restore(scene.client, {"data": "copy"})
    assert await scene.client.mqtt.list_mappings() == mappings


@administered
async def test_all_views_show_a_connected_device_and_what_it_holds(cluster, client):
    lamp = await cluster.resume("lamp", auto_ack=False, receive_max=2)
    await lamp.subscribe("t")
    sender = await cluster.connect("sender")
    for _ in range(3):
        await sender.publish("t", b"on")
    topic = "mqtt-session-lamp"

    async def check(consumers, reason):
        await asyncio.sleep(2)
        queue = await client.routing.get_queue(topic)
        (sums,) = (await client.admin.get_statistics(topic)).subscriptions
        (lag,) = (await client.admin.describe_subscription(topic, sums.name)).partitions
        assert queue.consumers == sums.consumers == consumers
        assert queue.unacknowledged_messages == sums.leased_records == lag.leased_records == 2
        assert "state: TRACE_STATE_LEASED" in str(await client.admin.trace(topic, 0, 0))
        assert reason in str(await client.admin.trace(topic, 0, 2))

    await check(1, "WAIT_REASON_IN_LINE")
    await lamp.disconnect()
    await check(0, "WAIT_REASON_NO_CONSUMER")

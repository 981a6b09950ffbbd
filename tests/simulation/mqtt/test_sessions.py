"""Checks what a persistent session keeps, for how long, and what it costs while it is idle."""

import asyncio

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from jepsen.clients import mqtt_packets as p
from node.delivery.queue.leader.dispatcher import Dispatcher
from node.messaging.mqtt.sessions import feed, leader, names, receipts
from node.messaging.transactions.participants import Participants
from node.partition import mqtt_session
from node.store.metadata import instances
from quorumq import QuorumqError, methods
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED, AlterTopicRequest, TopicConfig
from tests.accounts import terms
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.admin_harness import ask
from tests.simulation.api.declared import Declared
from tests.simulation.mqtt.device import describe, queue_of, state_of
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.shared.harness import (
    lead_on,
    restart_all,
    shared_replicas,
    stop_catalog,
    until_parked,
)


@pytest.fixture(autouse=True)
def quick_parking(monkeypatch):
    monkeypatch.setattr(instances, "IDLE_S", 0.5)


async def subscriber(cluster, client_id="device", node_id=1, **options):
    client = await cluster.resume(client_id, node_id, **options)
    assert await client.subscribe("t", 2) == 2
    return client


async def publish(cluster, *payloads, qos=1, node_id=1, **properties):
    client = await cluster.connect("publisher", node_id)
    for payload in payloads:
        assert await client.publish("t", payload, qos, **properties) < p.FAILURE
    await client.disconnect()


def numbers(count):
    return [b"%d" % number for number in range(count)]


@pytest.mark.parametrize("version", [5, 4])
@with_mqtt
async def test_unacknowledged_packets_are_repeated_in_order_with_their_ids(cluster, *, version):
    client = await subscriber(cluster, version=version, auto_ack=False)
    assert not client.connack.session_present
    for payload, qos in (b"a", 1), (b"b", 2), (b"c", 1), (b"d", 2):
        await publish(cluster, payload, qos=qos)
    a, b, c, d = await client.take(4)
    client.ack(c)
    await client.call(p.PUBREC, p.PUBREL, b.packet_id)
    await client.disconnect()
    await publish(cluster, b"e")
    client = await cluster.resume("device", version=version)
    assert client.connack.session_present
    again = await client.take(3)
    assert (client.packets[1].kind, client.packets[1].packet_id) == (p.PUBREL, b.packet_id)
    assert [(one.payload, one.dup) for one in again] == [(b"a", 1), (b"d", 1), (b"e", 0)]
    assert [one.packet_id for one in again[:2]] == [a.packet_id, d.packet_id]
    await asyncio.sleep(0.5)
    view = await describe(cluster, "device")
    assert (view.ready, view.in_flight, view.node_id) == (0, 0, 1)


@with_mqtt
async def test_a_pubrec_that_precedes_the_repeat_causes_no_second_delivery(cluster):
    client = await subscriber(cluster, auto_ack=False)
    await publish(cluster, b"a", b"b", qos=2)
    _, b = await client.take(2)
    await client.disconnect()
    client = await cluster.resume("device", auto_ack=False, receive_max=1)
    (a,) = await client.take()
    for message in (b, a):
        assert not (await client.call(p.PUBREC, p.PUBREL, message.packet_id)).reason
        client.send(p.PUBCOMP, message.packet_id)
    await publish(cluster, b"c")
    assert await client.payloads(1) == [b"c"]


@pytest.mark.parametrize("qos", [1, 2])
def test_a_packet_id_is_not_reused_while_it_is_in_flight(monkeypatch, qos):
    monkeypatch.setattr(mqtt_session, "PACKET_IDS", 4)

    async def scenario(cluster):
        client = await subscriber(cluster, auto_ack=False)
        await publish(cluster, *numbers(10), qos=qos)
        sent = await client.take(10)
        assert [one.payload for one in sent] == numbers(10)
        assert len({one.packet_id for one in sent}) == 10
        client.auto_ack = True
        for message in sent[1:5]:
            client.ack(message)
        await asyncio.sleep(0.5)
        await client.disconnect()
        client = await cluster.resume("device")
        repeats = [(one.packet_id, one.payload) for one in await client.take_within(0.5)]
        assert repeats == [(one.packet_id, one.payload) for one in (sent[0], *sent[5:])]
        await client.disconnect()
        assert not await (await cluster.resume("device")).take_within(0.5)

    with_mqtt.run(scenario)


@pytest.mark.longer
@with_mqtt
async def test_a_clean_start_or_an_expiry_of_zero_ends_a_session(cluster):
    await (await subscriber(cluster)).disconnect()
    await publish(cluster, b"old")
    client = await cluster.resume("device", clean_start=True)
    await publish(cluster, b"unsubscribed")
    assert (client.connack.session_present, await client.take_within(0.3)) == (False, [])
    await client.disconnect()
    client = await cluster.resume("device", session_expiry=0)
    assert client.connack.session_present
    await client.disconnect()
    assert not (await subscriber(cluster)).connack.session_present
    await cluster.connect("device", version=4)
    assert queue_of(cluster, "device") is None
    await (await subscriber(cluster)).disconnect(session_expiry=0)
    await cluster.until(lambda: queue_of(cluster, "device") is None, "a deletion", within_s=3)


@pytest.mark.longer
@with_mqtt
async def test_a_session_expires_only_while_it_is_offline_even_if_it_is_parked(cluster):
    client = await subscriber(cluster, session_expiry=8)
    await asyncio.sleep(10)
    await client.disconnect()
    await until_parked(cluster)
    await asyncio.sleep(5)
    client = await cluster.resume("device", session_expiry=1)
    assert client.connack.session_present
    await client.disconnect(session_expiry=8)
    await asyncio.sleep(7.5)
    assert queue_of(cluster, "device") is not None
    await cluster.until(lambda: queue_of(cluster, "device") is None, "an expiry", within_s=1)


@pytest.mark.longer
@with_mqtt
async def test_messages_neither_load_an_offline_session_nor_delay_its_expiry(cluster):
    await (await subscriber(cluster, session_expiry=20)).disconnect()
    now = asyncio.get_running_loop().time
    expires_at = now() + 20
    await until_parked(cluster)
    for payload in numbers(6):
        await asyncio.sleep(1)
        await publish(cluster, payload)
        assert not any(one.store.cache.held for one in shared_replicas(cluster))
    await cluster.until(lambda: queue_of(cluster, "device") is None, "an expiry")
    assert now() == pytest.approx(expires_at, abs=0.5)


@pytest.mark.exhaustive
@with_mqtt(nodes=3)
async def test_the_session_of_a_dead_node_expires(cluster):
    await subscriber(cluster, node_id=2, session_expiry=5)
    await cluster.nodes[2].crash()
    await cluster.until(lambda: queue_of(cluster, "device") is None, "an expiry", within_s=25)


@pytest.mark.longer
def test_the_leader_notices_a_connection_whose_end_nobody_has_reported(monkeypatch):
    monkeypatch.setattr(leader, "CHECK_S", 6.0)

    async def scenario(cluster):
        await subscriber(cluster, session_expiry=1)
        await until_parked(cluster)
        (served,) = cluster.nodes[1].services.mqtt.sessions._served.values()
        next(iter(served.values())).end(None)
        await cluster.until(lambda: queue_of(cluster, "device") is None, "an expiry", within_s=10)

    with_mqtt.run(scenario)


async def limit_sessions(cluster, length):
    async with await ClusterBackend(cluster).connect() as native:
        await native.policies.set_policy("short", "^mqtt-session-", length_max=length)


def test_a_full_backlog_drops_its_oldest_messages_but_none_in_flight():
    async def scenario(cluster):
        await limit_sessions(cluster, 3)
        client = await subscriber(cluster, auto_ack=False)
        await publish(cluster, b"sent", qos=2, message_expiry=1)
        await client.take()
        await client.disconnect()
        await publish(cluster, *numbers(7))
        await publish(cluster, b"brief", message_expiry=1)
        await asyncio.sleep(2)
        view = await describe(cluster, "device")
        assert (view.ready, view.in_flight, view.dropped, view.expired) == (2, 1, 5, 1)
        assert await counted(cluster) == dict(
            received=9, waiting=2, in_flight=1, length_limit=5, ttl=1
        )
        client = await cluster.resume("device")
        assert await client.payloads(3) == [b"sent", b"5", b"6"]

    with_mqtt.run(scenario)


@pytest.mark.longer
def test_a_message_that_is_delivered_from_the_buffer_does_not_count_as_dropped():
    async def scenario(cluster):
        await limit_sessions(cluster, 3)
        client = await subscriber(cluster, auto_ack=False, receive_max=1)
        await publish(cluster, *numbers(10))
        await asyncio.sleep(1)
        client.auto_ack = True
        client.ack(client.messages[0])
        received = await client.take_within(1)
        assert len(received) + (await describe(cluster, "device")).dropped == 10
        await asyncio.sleep(1)
        assert (await counted(cluster))["acknowledged"] == len(received)

    with_mqtt.run(scenario)


async def counted(cluster):
    return terms((await Declared(cluster, "mqtt-session-device").info()).account)


@pytest.mark.longer
@with_mqtt
async def test_discarded_and_purged_messages_do_not_count_as_acknowledged(cluster):
    client = await subscriber(cluster, auto_ack=False)
    await Declared(cluster, "mqtt-session-device").publish(b"", subject="no/+/name")
    await publish(cluster, b"held")
    await client.take()
    await client.disconnect()
    async with await ClusterBackend(cluster).connect() as native:
        await native.admin.purge("mqtt-session-device", "queue")
    assert await counted(cluster) == dict(received=2, rejection=1, purge=1)


@pytest.mark.longer
@with_mqtt
async def test_policies_set_the_length_and_the_longest_time_offline(cluster):
    async with await ClusterBackend(cluster).connect() as native:
        await native.policies.set_policy(
            "devices", "^mqtt-session-", apply_to="queues", length_max=2, idle_expiry_ms=3_000
        )
        client = await subscriber(cluster, version=4)
        await asyncio.sleep(5)
        assert (await native.routing.get_queue("mqtt-session-device")).consumers == 1
    await client.disconnect()
    await publish(cluster, *numbers(4))
    await asyncio.sleep(1)
    assert (await describe(cluster, "device")).dropped == 2
    await cluster.until(lambda: queue_of(cluster, "device") is None, "an expiry", within_s=3)


@pytest.mark.longer
@with_mqtt
async def test_an_operator_can_purge_move_and_delete_the_queue_of_a_connected_session(cluster):
    await (await subscriber(cluster)).disconnect()
    await publish(cluster, b"purged")
    async with await ClusterBackend(cluster).connect() as native:
        await native.routing.purge_queue("mqtt-session-device")
        client = await cluster.resume("device")
        with pytest.raises(QuorumqError, match="must be 1 for an MQTT session"):
            await native.admin.alter_topic("mqtt-session-device", partitions=2)
        request = AlterTopicRequest(
            name="mqtt-session-device", config=TopicConfig(placement=PLACEMENT_DEDICATED)
        )
        request.update_mask.paths.append("placement")
        await ask(cluster, 1, methods.ALTER_TOPIC, request)
        await publish(cluster, b"moved")
        assert await client.payloads(1) == [b"moved"]
        await native.routing.delete_queue("mqtt-session-device")
    await client.closing()
    assert client.farewell.reason == 0x98
    assert not (await cluster.resume("device")).connack.session_present


def test_a_session_without_a_backlog_needs_no_dispatcher(monkeypatch):
    created, construct = [], Dispatcher.__init__
    monkeypatch.setattr(Dispatcher, "__init__", lambda *given: created.append(construct(*given)))

    async def scenario(cluster):
        await (await subscriber(cluster)).disconnect()
        await until_parked(cluster)
        client = await cluster.resume("device")
        await until_parked(cluster)
        assert not created
        await publish(cluster, b"x")
        assert await client.payloads(1) == [b"x"]

    with_mqtt.run(scenario)


@pytest.mark.longer
@with_mqtt(nodes=3)
async def test_an_idle_connection_is_parked_and_is_woken_by_any_leader(cluster):
    client = await subscriber(cluster, node_id=2)
    host_id = shared_replicas(cluster)[0].group_id
    for node_id in (1, 3):
        await until_parked(cluster)
        await lead_on(cluster, host_id, node_id)
        await publish(cluster, b"%d" % node_id)
        assert await client.payloads(1) == [b"%d" % node_id]


@pytest.mark.longer
@pytest.mark.parametrize("node_bytes", [1 << 20, 0])
def test_a_slow_client_gets_a_long_backlog_through_a_bounded_buffer(monkeypatch, node_bytes):
    monkeypatch.setattr(feed, "BUFFER_BYTES_MAX", 4_000)
    payloads = [number.ljust(1_000) for number in numbers(40)]

    async def scenario(cluster):
        budget = cluster.nodes[1].services.mqtt.read_ahead
        budget.bytes_max = node_bytes
        client = await subscriber(cluster, auto_ack=False, receive_max=2)
        await publish(cluster, *payloads)
        await until_parked(cluster)
        assert budget.counters.read_ahead_bytes_now <= min(node_bytes, 6_000)
        client.auto_ack = True
        for message in client.messages:
            client.ack(message)
        assert await client.payloads(40) == payloads
        assert budget.counters.read_ahead_bytes_now == 0

    with_mqtt.run(scenario)


@pytest.mark.longer
def test_a_wide_qos_2_message_is_stored_once_although_its_mark_was_lost(monkeypatch):
    monkeypatch.setattr(receipts, "TRANSACTION_QUEUES_MAX", 1)
    store = receipts.ReceiptStore.store_deduplicated

    async def scenario(cluster):
        async def store_and_hang(self, messages):
            await store(self, messages)
            stored.set()
            await asyncio.Event().wait()

        stored = asyncio.Event()
        for client_id in "ab":
            await (await subscriber(cluster, client_id)).disconnect()
        with monkeypatch.context() as patch:
            patch.setattr(receipts.ReceiptStore, "store_deduplicated", store_and_hang)
            (await cluster.resume("publisher")).send_publish("t", b"x", 2, packet_id=7)
            await stored.wait()
            await restart_all(cluster)
        client = await cluster.resume("publisher")
        await client.publish("t", b"x", 2, packet_id=7, dup=True)
        await client.publish("t", b"x", 2, packet_id=7)
        assert [(await describe(cluster, one)).ready for one in "ab"] == [2, 2]

    with_mqtt.run(scenario)


@pytest.mark.longer
@with_mqtt
async def test_a_new_connection_waits_for_the_outcome_of_its_predecessors_transaction(
    cluster, *, monkeypatch
):
    end = Participants.end

    async def end_late(*arguments, **options):
        await may_end.wait()
        return await end(*arguments, **options)

    await (await subscriber(cluster)).disconnect()
    asyncio.get_running_loop().call_later(4, (may_end := asyncio.Event()).set)
    monkeypatch.setattr(Participants, "end", end_late)
    (await cluster.resume("publisher")).send_publish("t", b"x", 2, packet_id=7)
    await cluster.until(lambda: state_of(cluster, "publisher").staged, "a staged receipt")
    await (await cluster.resume("publisher")).publish("t", b"x", 2, packet_id=7, dup=True)
    await cluster.until(lambda: not state_of(cluster, "publisher").staged, "all outcomes")
    assert (await describe(cluster, "device")).ready == 1


@pytest.mark.longer
@with_mqtt
async def test_a_qos_2_message_without_subscribers_is_remembered_until_its_pubrel(cluster):
    client = await cluster.resume("publisher")
    await client.answer(p.PUBREC, client.send_publish("t", b"early", 2, packet_id=7))
    assert state_of(cluster, "publisher").received == [7]
    listener, client = await subscriber(cluster), await cluster.resume("publisher")
    await client.publish("t", b"early", 2, packet_id=7, dup=True)
    await client.publish("t", b"late", 2, packet_id=7)
    assert await listener.payloads(1) == [b"late"]


@pytest.mark.longer
@with_mqtt
async def test_a_live_subscriber_gets_a_qos_2_message_once_whenever_its_publisher_is_cut_off(
    cluster,
):
    await subscriber(cluster)
    await (listener := await cluster.connect("listener")).subscribe("t", 2)
    for delay_ms, payload in enumerate(numbers(8)):
        client = await cluster.resume("publisher")
        client.send_publish("t", payload, 2, packet_id=7)
        await asyncio.sleep(delay_ms / 1000)
        client = await cluster.resume("publisher")
        await client.publish("t", payload, 2, packet_id=7, dup=True)
    assert [one.payload for one in await listener.take_within(0.2)] == numbers(8)


@pytest.mark.longer
@with_mqtt(nodes=3)
async def test_a_node_with_an_outdated_catalog_resumes_the_latest_subscriptions(cluster):
    client = await cluster.resume("device")
    leader_id, _ = cluster.brokers()[0].cluster.leader_of(CONTROLLER_GROUP_ID)
    late = 2 if leader_id == 3 else 3
    await cluster.until(
        lambda: cluster.nodes[late].broker.catalog.topic_by_name("default/mqtt-session-device"),
        "the session's queue",
    )
    catch_up = stop_catalog(cluster, late)
    await client.subscribe("t", 0)
    asyncio.get_running_loop().call_later(0.2, catch_up)
    client = await cluster.resume("device", late)
    await publish(cluster, b"live", qos=0)
    assert await client.payloads(1) == [b"live"]


@pytest.mark.parametrize("client_id", ["a/b::c é", "x" * 3_000], ids=["odd", "long"])
def test_any_client_id_can_have_a_session(client_id):
    name = names.queue_name(client_id)
    assert names.session_key("default", client_id) != names.session_key("default", client_id + "y")
    assert name.startswith(names.SESSION_PREFIX + client_id[:8])

"""A backlog that nobody consumes stops its own publishers, while the disks have room for others."""

import asyncio
from random import Random

import pytest

from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.cli.nodes import findings
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.harness import simulated
from tests.simulation.matrix import creators, receivers, senders
from tests.simulation.matrix.clients import Clients
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.whole import small_disks
from tests.simulation.whole.environment import WholeCluster

pytestmark = pytest.mark.longer
ROOM_BYTES = 16 << 20
BODY = Random(0).randbytes(100_000).hex().encode()
BODIES_MAX = ROOM_BYTES // len(BODY)


@simulated(kind=WholeCluster, prepare=small_disks.install, nodes=1, until_s=900).extend
async def with_little_room(cluster):
    clients = Clients(cluster)
    await clients.open()
    for disk in cluster.small_disks.values():
        disk.leave_free(small_disks.FREE_BYTES_MIN + ROOM_BYTES)
    async with await ClusterBackend(cluster).connect() as clients.native:
        yield clients


async def publish(clients, topic):
    """Returns the refusal, if there is one."""
    await asyncio.sleep(0.1)
    (outcome,) = await clients.api.publisher.publish(topic, [Record(value=BODY)], RequestContext())
    return outcome if isinstance(outcome, RequestRefused) else None


async def fill(clients, topic):
    """Returns the first refusal."""
    for _ in range(2 * BODIES_MAX):
        if refusal := await publish(clients, topic):
            assert refusal.reason == "DISK_FULL"
            return refusal.error.message
    raise AssertionError("nothing was refused")


async def warnings(clients):
    await asyncio.sleep(15)  # for a new sample
    return findings.lines(await findings.of_resources(clients.native), pb.PROBLEM_SEVERITY_WARNING)


async def assert_only_backlog_is_stopped(clients, label):
    assert not any(node.disk_full for node in (await clients.native.admin.get_cluster()).nodes)
    summary = f"disk space is short, so the publishers of {label} are stopped"
    assert any(line.startswith(summary) for line in await warnings(clients))
    other = await creators.declared(clients, "other")
    for send in senders.SENDERS:
        await send(clients, other, "accepted")


async def session(clients, name):
    device = MqttClient(clients.node.mqtt, clients.cluster.new_peer())
    await device.open(name, clean_start=False, session_expiry=3_600)
    return device


@pytest.mark.parametrize(
    ("nodes", "count"), [(1, 5), pytest.param(3, 1, marks=pytest.mark.exhaustive)]
)
@with_little_room
async def test_offline_mqtt_sessions_stop_their_publishers_until_they_return(
    clients, *, nodes, count
):
    await clients.kafka.create_topic("payments")
    for _ in range(BODIES_MAX // 4):
        assert not await publish(clients, "payments")
    for number in range(count):
        visitor = await session(clients, f"laptop{number}")
        await visitor.subscribe("cameras/#")
        await visitor.disconnect()
    assert not await warnings(clients)
    camera = await session(clients, "camera")
    for sent in range(1, BODIES_MAX):  # noqa: B007
        packet_id = camera.send_publish("cameras/gate", BODY)
        await asyncio.sleep(1)
        if camera.packets[-1].packet_id != packet_id:
            break
    await assert_only_backlog_is_stopped(clients, "MQTT session default/laptop0")
    assert not await publish(clients, "payments")
    for visitor in [await session(clients, f"laptop{number}") for number in range(count)]:
        assert len(await visitor.payloads(sent)) == sent
    await camera.until(lambda: camera.packets[-1].packet_id == packet_id)
    assert not await warnings(clients)


@pytest.mark.parametrize(
    "placement", ["shared", pytest.param("dedicated", marks=pytest.mark.exhaustive)]
)
@with_little_room
async def test_a_queue_without_consumers_is_stopped_until_it_is_purged(clients, *, placement):
    await clients.native.routing.declare_queue("jobs", placement=placement)
    assert (await fill(clients, "jobs")).endswith("of queue default/jobs")
    await assert_only_backlog_is_stopped(clients, "queue default/jobs")
    unconfirmed = await clients.cluster.channel()
    unconfirmed.publish("jobs", b"waits")
    await asyncio.sleep(100)  # A message that had been accepted would be given up meanwhile.
    await clients.amqp.call(m.QueuePurge(queue="jobs"))
    assert not await warnings(clients)
    assert await clients.amqp.count("jobs") == 1
    assert not await publish(clients, "jobs")


@pytest.mark.exhaustive
@with_little_room
async def test_a_dead_letter_queue_without_consumers_stops_the_publishers_of_its_source(clients):
    await creators.declared(clients, "failed")
    await creators.declared(
        clients, "jobs", dead_letter_exchange="", dead_letter_routing_key="failed"
    )
    async with clients.native.consumer("jobs", "queue") as consumer:
        while not await publish(clients, "jobs"):
            (await anext(aiter(consumer))).dead_letter(reason="broken")
        await assert_only_backlog_is_stopped(clients, "queue default/failed")


@with_little_room
async def test_kept_dead_letters_stop_a_queue_that_has_a_consumer(clients):
    await creators.declared(clients, "jobs")
    async with clients.native.consumer("jobs", "queue") as consumer:
        while not (refusal := await publish(clients, "jobs")):
            (await anext(aiter(consumer))).dead_letter(reason="broken")
        assert refusal.error.message.endswith("of queue default/jobs")
        await assert_only_backlog_is_stopped(clients, "queue default/jobs")
        await clients.native.admin.discard_waiting_dead_letters("jobs", "queue")
        assert not await publish(clients, "jobs")


@with_little_room
async def test_an_offline_durable_subscriber_stops_its_topic(clients):
    await clients.native.admin.create_topic(
        "news", retention_ms=60_000, retention_keeps_backlog=True
    )
    await clients.native.admin.create_subscription("news", "archive", kind="queue")
    assert (await fill(clients, "news")).endswith("subscription archive of default/news")


@with_little_room
async def test_a_slow_consumer_and_an_idle_reader_of_a_history_stop_nobody_early(clients):
    queue = await creators.declared(clients, "jobs")
    await clients.native.admin.create_topic("history")
    await clients.native.admin.create_subscription("history", "idle", kind="stream")
    async with receivers.Amqp(clients, queue):
        for _ in range(BODIES_MAX // 2):
            assert not await publish(clients, "history")
        for _ in range(BODIES_MAX * 4 // 10):
            assert not await publish(clients, "jobs")
        assert clients.node.broker.cluster.space.is_short
        assert not await publish(clients, "history")
        assert not await warnings(clients)

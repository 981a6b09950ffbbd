"""Removes backlogs through every protocol, with clients that connect once all disks are full."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
from kafka.protocol.admin import DeleteTopicsRequest

from node.delivery.kafka_groups.model import GroupRefused
from node.protocols.activemq.openwire import commands as jms
from node.protocols.amqp10 import performatives
from quorumq.v1.errors_pb2 import REASON_DISK_FULL
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.declared import Declared
from tests.simulation.consume.move_harness import finished, move_request
from tests.simulation.groups.harness import coordinator_for, has_coordinators
from tests.simulation.groups.wire_members import ClassicConsumer, EpochConsumer, settle
from tests.simulation.harness import simulated
from tests.simulation.kafka import admin, records, shares
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.offsets import delete_before
from tests.simulation.kafka.share_admin import ShareAdmin
from tests.simulation.matrix import creators, receivers
from tests.simulation.matrix.clients import Clients
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.whole import remedies, small_disks
from tests.simulation.whole.environment import WholeCluster

pytestmark = [
    pytest.mark.longer,
    pytest.mark.parametrize("nodes", [pytest.param(1, marks=pytest.mark.exhaustive), 3]),
]
with_small_disks = simulated(kind=WholeCluster, prepare=small_disks.install, until_s=240)
BODIES = [b"a", b"b", b"c"]


@asynccontextmanager
async def on_full_disks(cluster):
    """Leaves no reserve, so that not even an empty queue accepts a message. Yields new clients."""
    for disk in cluster.small_disks.values():
        disk.leave_free(small_disks.FREE_BYTES_MIN // 8)
    await asyncio.sleep(2)
    clients = Clients(cluster)
    await clients.open()
    async with await ClusterBackend(cluster).connect() as clients.native:
        yield clients
    await creators.declared(clients, "empty")
    assert await Declared(cluster, "empty").publish(b"refused") == ["DISK_FULL"]


class Amqp10Rejecter(receivers.Amqp10):
    async def _acknowledge(self, delivery):
        self.link.settle(delivery, performatives.Rejected())


async def reject_through_stomp(clients, queue):
    await clients.stomp.subscribe(f"/queue/{queue.name}", "client-individual")
    for message in await clients.stomp.take(len(BODIES)):
        await clients.stomp.nack(message, requeue="false")
    await discard_letters(clients, queue)


async def reject_through_openwire(clients, queue):
    consumer = await clients.jms.consume(jms.WireQueue(queue.name))
    consumer.ack(await consumer.take(len(BODIES)), jms.AckType.POISON)
    await discard_letters(clients, queue)


async def discard_letters(clients, queue):
    """Without a reserve, they find no room in ActiveMQ.DLQ."""
    await asyncio.sleep(1)
    discard = clients.native.admin.discard_waiting_dead_letters
    assert await discard(queue.topic, queue.subscription) == len(BODIES)


def delete_through_openwire(clients, queue):
    destination = jms.WireQueue(queue.name)
    removal = jms.DestinationInfo(clients.jms.id, destination, jms.DestinationChange.REMOVE)
    return clients.jms.call(removal)


def through_redis(command, *arguments):
    return lambda clients, queue: clients.redis.call(command, queue.topic, *arguments)


def limit(**limits):
    return lambda clients, queue: clients.native.policies.set_policy(
        queue.name, f"^{queue.name}$", allow_data_loss=True, **limits
    )


async def remove_backlogs(cluster, create, ways):
    before = Clients(cluster)
    await before.open()
    queues = [await create(before, f"q{number}") for number in range(len(ways))]
    for queue in queues:
        assert await Declared(cluster, queue.topic).publish(*BODIES) == [True] * len(BODIES)
    async with on_full_disks(cluster) as clients:
        for queue, remedy in zip(queues, ways, strict=True):
            await asyncio.wait_for(remedy(clients, queue), 10)
        for queue in queues:
            await until_stored(cluster, queue.topic, 0)


async def until_stored(cluster, name, count):
    """Waits until every replica has that many records. A deleted topic has none."""

    def has_count(broker):
        if (topic := broker.catalog.topic_by_name(f"default/{name}")) is None:
            return count == 0
        host = broker.replicas.of_raft_group(broker.catalog.host_of(topic.group_ids[0]))
        machine = (
            host.store.cache.machine_of(topic.number) if topic.is_shared else host.store.machine
        )
        return machine.count_records() == count

    await cluster.until(lambda: all(map(has_count, cluster.brokers())), name, within_s=90)


@pytest.mark.exhaustive
@with_small_disks
async def test_queues(cluster, *, nodes):
    kinds = "consume", "reject", "purge", "delete"
    ways = [way for kind in kinds for way in remedies.REMEDIES[kind].values()]
    ways += [partial(remedies.consume, Amqp10Rejecter), reject_through_stomp]
    ways += [reject_through_openwire, delete_through_openwire]
    ways += [limit(message_ttl_ms=1), limit(length_max=0), limit(length_bytes_max=0)]
    await remove_backlogs(cluster, creators.declared, ways)


def after_a_failed_move(remedy):
    async def move_and_remedy(clients, queue):
        request = move_request(queue.topic, queue.subscription, to=("held", "queue"))
        assert (await finished(clients.native, request)).error.reason == REASON_DISK_FULL
        await remedy(clients, queue)

    return move_and_remedy


def cancel_all(clients, queue):
    positions = [(0, offset) for offset in range(len(BODIES))]
    return clients.native.admin.cancel_records(queue.topic, queue.subscription, positions)


@pytest.mark.exhaustive
@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@with_small_disks
async def test_queues_whose_move_has_failed(cluster, *, nodes, placement):
    async def create(clients, name):
        async with await ClusterBackend(cluster).connect() as client:
            for one in name, "held":
                await client.routing.declare_queue(one, placement=placement)
        return creators.Queue(name, name)

    ways = [way for kind in ("consume", "purge") for way in remedies.REMEDIES[kind].values()]
    await remove_backlogs(cluster, create, list(map(after_a_failed_move, [*ways, cancel_all])))


@pytest.mark.exhaustive
@with_small_disks
async def test_the_retention_period_of_sqs(cluster, *, nodes):
    def shorten(clients, queue):
        return clients.sqs.set(queue.name, MessageRetentionPeriod="60")

    await remove_backlogs(cluster, creators.sqs_standard, [shorten])


@with_small_disks
async def test_redis_streams(cluster, *, nodes):
    async def create(clients, name):
        await clients.redis.call("XGROUP", "CREATE", name, "old", "$", "MKSTREAM")
        return creators.Queue(name, name, "new")

    async def consume_and_delete(clients, queue):
        await clients.redis.call("XGROUP", "CREATE", queue.topic, queue.subscription, "0")
        assert await receivers.Redis(clients, queue).drain() == ["a", "b", "c"]
        for entry_id, _ in await clients.redis.call("XRANGE", queue.topic, "-", "+"):
            await clients.redis.call("XDEL", queue.topic, entry_id)

    ways = [consume_and_delete, through_redis("DEL"), through_redis("EXPIRE", 1)]
    await remove_backlogs(cluster, create, ways)


@with_small_disks
async def test_kafka_topics(cluster, *, nodes):
    topic = records.TOPIC
    before = Clients(cluster)
    await before.open()
    await before.kafka.create_topic(topic)
    for body in BODIES:
        await Declared(cluster, topic).publish(body)
    async with on_full_disks(cluster) as clients:
        with suppress(GroupRefused):  # It creates the coordinators, whose election takes longer.
            await coordinator_for(cluster)
        await cluster.until(lambda: has_coordinators(cluster), "coordinators", within_s=15)
        classic = ClassicConsumer(cluster, "classic", [topic])
        for member in classic, EpochConsumer(cluster, "member", "epochs", [topic]):
            await settle(member)
            assert member.owned == {(topic, 0)}
            assert await member.commit({(topic, 0): 1}) == "NONE"
        assert len(await records.read_all(clients.kafka)) == 3

        group = ShareAdmin(cluster)
        assert await group.configure(share_auto_offset_reset="earliest") == "NONE"
        assert await group.beat() == [0]
        at_leader = KafkaCluster.connect(cluster, Declared(cluster, topic).leader_node.node_id)
        member = shares.ShareMember(cluster, at_leader)
        assert len(await member.fetch()) == 3
        assert await member.acknowledge((0, 1, shares.ACCEPT), (2, 2, shares.REJECT)) == "NONE"

        assert await delete_before(clients.kafka, 1) == 1
        await until_stored(cluster, topic, 2)
        await admin.alter(clients.kafka, ("retention.ms", admin.SET, "1000"))
        await until_stored(cluster, topic, 0)
        deleted = await clients.kafka.call(DeleteTopicsRequest(topic_names=[topic]), 5)
        assert not deleted.responses[0].error_code


@with_small_disks
async def test_mqtt_sessions(cluster, *, nodes):
    async def connect(name, **options):
        device = MqttClient(cluster.nodes[1].mqtt, cluster.new_peer())
        await device.open(name, **{"clean_start": False, "session_expiry": 3_600, **options})
        assert await device.subscribe("readings", 2) == 2
        return device

    for name in "resumed", "cleaned":
        await (await connect(name)).disconnect()
    sensor = await connect("sensor")
    for qos, body in zip((1, 2, 1), BODIES, strict=True):
        await sensor.publish("readings", body, qos)
    async with on_full_disks(cluster):
        resumed = await connect("resumed")
        assert await resumed.payloads(3) == BODIES
        await asyncio.sleep(1)
        await resumed.disconnect()
        await (await connect("cleaned", clean_start=True)).disconnect()
        for name in "resumed", "cleaned", "new":
            assert not await (await connect(name)).take_within(1)

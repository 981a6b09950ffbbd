"""Tests that clients lose nothing while all nodes are paused, since nobody else could take it."""

import asyncio

import pytest

from jepsen.clients.mqtt_packets import message
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import with_api
from tests.simulation.groups.harness import SimulatedMember, filled_topic
from tests.simulation.harness import simulated
from tests.simulation.interruptions.harness import now, with_protocols
from tests.simulation.kafka.records import TOPIC
from tests.simulation.kafka.shares import ACCEPT
from tests.simulation.kafka.test_shares import with_scene
from tests.simulation.kafka.transactions import SimulatedProducer, succeed
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.sqs.harness import with_sqs

pytestmark = pytest.mark.longer


def pause(duration_s=3_000):
    """Stops the nodes and their clients, as the pause of a virtual machine does."""
    asyncio.get_running_loop().spend(duration_s)


@pytest.mark.parametrize(("nodes", "duration_s"), [(1, 3_000), (3, 5.5), (3, 3_000)])
@with_mqtt
async def test_mqtt_clients_stay_connected(cluster, *, nodes, duration_s):
    watcher = await cluster.resume("watcher", nodes, keep_alive_s=2)
    listener = await cluster.connect("listener")
    device = await cluster.connect("device", keep_alive_s=2, will=message("status", b"offline", 1))
    for subscriber in (watcher, listener):
        await subscriber.subscribe("#")
    await asyncio.sleep(0.9)
    pause(duration_s)
    began = now()
    await device.publish("data", b"after the pause")
    assert now() - began < 0.5
    for _ in range(10):
        await asyncio.sleep(1)
        await asyncio.gather(device.ping(), watcher.ping())
    for subscriber in (watcher, listener):
        assert [one.payload for one in subscriber.messages] == [b"after the pause"]
    await asyncio.sleep(3.1)
    assert device.is_closed, "silence still counts while the node runs"


@with_mqtt(nodes=3)
async def test_an_mqtt_client_stands_still_until_its_lease_is_confirmed(cluster):
    """The node cannot know that the others were paused too."""
    watcher = await cluster.connect("watcher", 1)
    await watcher.subscribe("#")
    device = await cluster.connect("device", 3)
    await device.subscribe("commands")
    cluster.network.isolate(3, cluster.nodes)
    pause()
    publishing = asyncio.create_task(device.publish("commands", b"late", qos=0))
    await asyncio.sleep(1)
    assert (device.is_closed, device.messages) == (False, [])
    cluster.network.heal()
    await publishing
    assert await device.payloads(1) == await watcher.payloads(1) == [b"late"]


@with_mqtt(nodes=3)
async def test_an_mqtt_lease_in_doubt_ends_without_a_confirmation(cluster):
    device = await cluster.connect("device", 3)
    await device.subscribe("commands")
    cluster.network.isolate(3, cluster.nodes)
    pause()
    await device.publish("commands", b"late", qos=0)
    await cluster.connect("device", 1)
    assert (device.is_closed, device.messages) == (True, [])


@pytest.mark.parametrize("nodes", [1, 3])
@with_protocols
async def test_amqp_clients_keep_their_queues_and_messages(cluster, *, nodes):
    channel = await cluster.amqp(nodes, heartbeat=60)
    await channel.declare("own", exclusive=True)
    await channel.declare("own-unused", {"x-expires": 60_000}, exclusive=True)
    await channel.declare("unused", {"x-expires": 60_000}, durable=True)
    await channel.declare("jobs", {"x-consumer-timeout": 60_000}, durable=True)
    await channel.consume("jobs")
    for name in ("own", "own-unused", "unused", "jobs"):
        channel.publish(name, b"message")
    (job,) = await channel.take()
    await asyncio.sleep(1)
    pause()
    await asyncio.sleep(20)
    channel.ack(job.delivery_tag)
    counts = [await channel.count(name) for name in ("own", "own-unused", "unused", "jobs")]
    assert (counts, channel.pending()) == ([1, 1, 1, 0], [])


@with_mqtt
async def test_a_login_that_has_begun_can_finish(cluster):
    client = cluster.socket()
    pause()
    await asyncio.sleep(1)
    await client.open("device")


@pytest.mark.parametrize("kind", ["queue", "stream"])
@pytest.mark.parametrize("nodes", [1, 3])
@simulated
async def test_a_native_consumer_keeps_its_session(cluster, *, kind, nodes):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic("t")
        await client.admin.create_subscription("t", "s", kind=kind)
        await client.send("t", b"held")
        async with client.consumer("t", "s", session_timeout_ms=5_000) as consumer:
            await anext(consumer)
            await asyncio.sleep(0.9)
            pause()
            assert not await consumer.getmany(timeout_ms=10_000), "it came again"


@with_sqs
async def test_an_sqs_message_stays_invisible(sqs):
    await sqs.create("jobs")
    await sqs.send("jobs", "job")
    (job,) = await sqs.receive("jobs")
    pause()
    assert await sqs.receive("jobs", WaitTimeSeconds=5) == []
    await sqs.delete("jobs", job)
    assert await sqs.counts("jobs") == (0, 0, 0)


@with_api
async def test_a_kafka_member_stays_in_its_group(cluster):
    await filled_topic(cluster)
    member = SimulatedMember(cluster)
    await member.enter()
    pause()
    await member.stay(4)
    await member.commit(1)


@with_scene
async def test_a_kafka_share_member_acknowledges_and_a_transaction_commits(scene):
    member, _ = await scene.filled(1)
    assert await member.counts() == {0: 1}
    producer = SimulatedProducer(scene.cluster.connect())
    await succeed(producer.init())
    await succeed(producer.produce(b"value", topic=TOPIC))
    pause()
    await asyncio.sleep(2)
    assert await member.acknowledge((0, 0, ACCEPT)) == "NONE"
    assert await producer.end(commit=True) == "NONE"

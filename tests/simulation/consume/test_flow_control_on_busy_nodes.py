"""Flow control covers consumers that wait only for their node's event loop."""

import asyncio

import pytest

from node.delivery.queue.flow_control import PAUSE_S_MAX
from node.protocols.amqp import methods as m
from tests.simulation.consume.test_flow_control import WINDOW, delayed, flood, running
from tests.simulation.harness import simulated
from tests.simulation.message_cost.clients import Amqp, Mqtt, Native, QueueCluster
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.network import NetworkFaults

with_cluster = simulated(
    kind=QueueCluster, faults=NetworkFaults.fixed_delay(1), checkpoint_entries_max=10_000
)


async def keep_busy():
    """Gives each iteration of the event loop a duration."""
    while True:
        asyncio.get_running_loop().spend(0.01)
        await asyncio.sleep(0)


class Load:
    published = 0
    consumed = 0
    burst = 200

    async def send_burst(self):
        await asyncio.gather(*(self.send(b"x") for _ in range(self.burst)))

    async def publish(self):
        while True:
            await self.send_burst()
            self.published += self.burst

    async def work(self, job_s=0):
        while True:
            await self.consume()
            self.consumed += 1
            if job_s:
                await asyncio.sleep(job_s)


class Exclusive(Load, Amqp):
    async def declare(self):
        await self.consumer.declare(self.name, exclusive=True)

    async def open(self, node_id):
        self.consumer = await self.cluster.channel(node_id)
        await self.declare()
        await self.consumer.call(m.BasicQos(prefetch_count=self.window))
        await self.consumer.consume(self.name)
        self.producer = await self.cluster.channel(1)
        await self.producer.call(m.ConfirmSelect())


class StreamQueue(Exclusive):
    async def declare(self):
        await self.consumer.declare(self.name, {"x-queue-type": "stream"}, durable=True)


class CleanSession(Load, Mqtt):
    async def open(self, node_id):
        nodes = self.cluster.nodes
        self.consumer = MqttClient(nodes[node_id].mqtt, self.cluster.new_peer(), auto_ack=False)
        await self.consumer.open("worker", receive_max=self.window)
        await self.consumer.subscribe(self.name)
        self.producer = MqttClient(nodes[1].mqtt, self.cluster.new_peer())
        await self.producer.open("sensor")

    async def consume(self):
        self.consumer.ack(*await self.consumer.take())


class StreamGroup(Load, Native):
    burst = 100

    async def open(self, node_id):
        async with await self.connect(1) as client:
            await client.admin.create_topic(self.name)
            await client.admin.create_subscription(self.name, "q", kind="stream", start="earliest")
        await super().open(node_id)
        self.producer = await self.client.producer(self.name).start()

    def send(self, body):
        return asyncio.shield(self.producer.send(body))


KINDS = [Exclusive, StreamQueue, CleanSession, StreamGroup]


@pytest.mark.parametrize("node_id", [pytest.param(1, marks=pytest.mark.longer), 2])
@pytest.mark.parametrize("kind", KINDS)
@with_cluster
async def test_ready_consumers_get_what_is_published(cluster, *, kind, node_id):
    load = kind(cluster, "jobs", WINDOW)
    await load.open(node_id)
    async with running(keep_busy(), load.publish(), load.work()):
        await asyncio.sleep(6)
    await load.close()
    # A burst may delay only the confirmation of the next one.
    assert load.consumed >= load.published - 2 * load.burst >= 3 * load.burst
    assert delayed(cluster)
    await asyncio.sleep(3 * PAUSE_S_MAX)
    for node in cluster.nodes.values():
        pauses = node.services._publisher.pauses
        assert not pauses.lagging
        assert not pauses.slowed


@pytest.mark.parametrize("kind", KINDS)
@with_cluster
async def test_a_slow_consumer_delays_no_publisher(cluster, *, kind):
    load = kind(cluster, "jobs", WINDOW)
    load.burst = 40
    await load.open(2)
    async with running(keep_busy(), load.publish(), load.work(job_s=0.1)):
        await asyncio.sleep(4)
    await load.close()
    assert load.published > 2 * load.consumed > 0
    assert not delayed(cluster)


@with_cluster
async def test_a_transient_queue_slows_a_publisher_without_confirmations(cluster):
    load = Exclusive(cluster, "jobs", WINDOW)
    await load.open(1)
    channel = await cluster.channel(1)
    async with running(keep_busy(), flood(channel, load), load.work()):
        await asyncio.sleep(3)
        published, consumed = load.published, load.consumed
        await asyncio.sleep(4)
    assert load.consumed - consumed >= 0.9 * (load.published - published)


@with_cluster
async def test_a_native_reader_gets_what_is_published(cluster, *, monkeypatch):
    monkeypatch.setattr("node.log.read.local.TURN_BYTES", 1)
    published = 0

    async def publish(producer):
        nonlocal published
        while True:
            sent = [producer.send(b"x") for _ in range(WINDOW)]
            await sent[-1]
            published += WINDOW

    async with await Native(cluster, "jobs").connect(1) as client:
        await client.admin.create_topic("jobs")
        producers = [await client.producer("jobs").start() for _ in range(40)]
        reader = await client.reader("jobs").start()
        async with running(keep_busy(), *map(publish, producers)):
            while reader.position(0) < 5_000:
                await reader.getmany()
        assert reader.position(0) >= 0.9 * published
    assert delayed(cluster)


@with_cluster
async def test_a_replay_delays_no_publisher(cluster):
    load = StreamQueue(cluster, "jobs", WINDOW)
    await load.open(2)
    load.burst = 3_000
    await load.send_burst()
    load.burst = 40
    async with running(keep_busy(), load.publish(), load.work()):
        await asyncio.sleep(2)
    assert load.consumed > 10 * WINDOW
    assert not delayed(cluster)


@with_cluster
async def test_a_node_that_delivers_slowly_loses_no_messages_of_qos_0(cluster, *, monkeypatch):
    monkeypatch.setattr("node.messaging.live.subscribers._DELIVERY_US", 1_000)
    monkeypatch.setattr("node.messaging.live.link._BATCH_BYTES", 100_000)
    load = CleanSession(cluster, "jobs")
    await load.open(2)
    async with running(keep_busy()):
        for _ in range(1_500):
            await load.producer.publish("jobs", b"x", qos=0)
        await asyncio.sleep(10)
    assert not any(broker.counters.live_dropped_messages for broker in cluster.brokers())
    await load.consumer.take(1_500)

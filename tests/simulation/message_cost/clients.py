"""Gives each protocol a producer and a consumer of one queue, behind a common interface.

`create` makes the queue, `open` connects both clients to a node, and `send` returns with the
confirmation. `consume` takes one message and acknowledges it without waiting for an answer.
"""

from random import Random

import quorumq
from node.protocols.activemq.openwire import commands as openwire
from node.protocols.amqp import methods as amqp
from tests.simulation.amqp10.harness import Amqp10Cluster
from tests.simulation.entries.harness import group_of
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.mqtt.harness import NEVER_EXPIRES
from tests.simulation.openwire.client import JmsClient
from tests.simulation.stomp.harness import StompCluster


class QueueCluster(Amqp10Cluster):
    protocols = ("amqp", "mqtt", "openwire", "stomp")


class QueueClients:
    def __init__(self, cluster, name, window=50):
        self.cluster = cluster
        self.name = name
        self.window = window

    async def create(self):
        channel = await self.cluster.channel()
        await channel.declare(self.name, {"x-queue-type": "quorum"}, durable=True)
        await channel.client.close()

    @property
    def group_id(self):
        return group_of(self.cluster, self.name)

    async def leader_id(self):
        def leaders():
            return [one for one in self.cluster.brokers() if one.router.led_here(self.group_id)]

        await self.cluster.until(leaders, "leader")
        return leaders()[0].router.node_id

    async def close(self):
        pass


class Amqp(QueueClients):
    _sent = 0

    async def open(self, node_id):
        self.producer = await self.cluster.channel(node_id)
        await self.producer.call(amqp.ConfirmSelect())
        self.consumer = await self.cluster.channel(node_id)
        await self.consumer.call(amqp.BasicQos(prefetch_count=self.window))
        await self.consumer.consume(self.name)

    async def send(self, body):
        self.producer.publish(self.name, body)
        self._sent += 1
        tag = self._sent
        confirms = self.producer.events  # One may cover several messages.
        await self.producer.until(lambda: confirms and confirms[-1].delivery_tag >= tag)

    async def consume(self):
        (message,) = await self.consumer.take()
        self.consumer.ack(message.method.delivery_tag)


class Amqp10(QueueClients):
    async def open(self, node_id):
        address = f"/queues/{self.name}"
        self.producer = await (await self.cluster.session(node_id)).sender(address)
        self.consumer = await (await self.cluster.session(node_id)).receiver(address, self.window)
        self._taken = 0

    async def send(self, body):
        await self.producer.send(body)

    async def consume(self):
        (delivery,) = await self.consumer.take()
        self.consumer.settle(delivery)
        self._taken += 1
        if 2 * self._taken >= self.window:
            self._taken = 0
            self.consumer.flow(self.window)


class OpenWire(QueueClients):
    async def open(self, node_id):
        self._queue = openwire.WireQueue(self.name)
        self.producer = await self._connect(node_id)
        self.consumer = await (await self._connect(node_id)).consume(self._queue, self.window)

    async def _connect(self, node_id):
        host, port = self.cluster.new_peer()
        client = JmsClient(f"ID:host-1-1700000000000-1:{port}")
        client.attach(self.cluster.nodes[node_id].openwire, (host, port))
        await client.open(client_id=f"client-{port}")
        return client

    async def send(self, body):
        await self.producer.send(self._queue, body.decode())

    async def consume(self):
        self.consumer.ack([await self.consumer.receive()])


class Stomp(QueueClients):
    async def open(self, node_id):
        self.producer = StompCluster.socket(self.cluster, node_id)
        await self.producer.open()
        self.consumer = StompCluster.socket(self.cluster, node_id)
        await self.consumer.open()
        options = {"prefetchSize": self.window}
        await self.consumer.subscribe(f"/queue/{self.name}", "client-individual", activemq=options)

    async def send(self, body):
        await self.producer.publish(f"/queue/{self.name}", body)

    async def consume(self):
        (message,) = await self.consumer.take()
        self.consumer.send("ACK", **self.consumer.naming(message))


class Mqtt(QueueClients):
    """The queue is that of a persistent session."""

    group_id = 0

    async def create(self):
        def loaded():
            return {one.group_id for b in self.cluster.brokers() for one in b.router.consumed()}

        before = loaded()
        await self.open(1)
        await self.consumer.subscribe(self.name)
        await self.send(b"")
        await self.consume()
        (self.group_id,) = loaded() - before
        await self.consumer.disconnect()
        await self.producer.disconnect()

    async def open(self, node_id):
        server = self.cluster.nodes[node_id].mqtt
        self.producer = MqttClient(server, self.cluster.new_peer())
        await self.producer.open(f"{self.name}-producer")
        self.consumer = MqttClient(server, self.cluster.new_peer())
        await self.consumer.open(self.name, clean_start=False, session_expiry=NEVER_EXPIRES)

    async def send(self, body):
        await self.producer.publish(self.name, body)

    async def consume(self):
        await self.consumer.take()


class Native(QueueClients):
    """Uses the Python library, and a topic with a Raft group of its own."""

    placement = "dedicated"

    def connect(self, node_id):
        """Returns a client whose channels all lead to one node."""
        endpoint = self.cluster.client_endpoint(node_id)
        return quorumq.connect(
            [endpoint],
            channels=lambda _endpoint: self.cluster.clients.channel(endpoint),
            rng=Random(self.cluster.random.random()),
        )

    async def create(self):
        async with await self.connect(1) as client:
            await client.admin.create_topic(self.name, placement=self.placement)
            await client.admin.create_subscription(self.name, "q", kind="queue", start="earliest")

    async def open(self, node_id):
        self.client = await self.connect(node_id)
        self.consumer = self.client.consumer(self.name, "q", window_records=self.window)
        await self.consumer.start()

    async def send(self, body):
        await self.client.send(self.name, body)

    async def consume(self):
        (await anext(self.consumer)).ack()

    async def close(self):
        await self.client.close()


class NativeShared(Native):
    placement = "shared"


PROTOCOLS = {
    "amqp": Amqp,
    "amqp10": Amqp10,
    "openwire": OpenWire,
    "stomp": Stomp,
    "mqtt": Mqtt,
    "native": Native,
    "native-shared": NativeShared,
}

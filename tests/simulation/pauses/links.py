"""Adds further ways to consume a queue to the links of the whole-broker simulation."""

import asyncio
from functools import partial

from jepsen.clients.bystanders import Received
from node.protocols.activemq.openwire import commands as openwire
from node.protocols.amqp import methods as m
from tests.simulation.harness import simulated
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.shares import ACCEPT, ShareMember, batches_of
from tests.simulation.pauses.harness import connect
from tests.simulation.whole.environment import WholeCluster
from tests.simulation.whole.ordinary_day import links, ports

_POLL_S = 0.02


class AmqpGet(links.Amqp):
    async def subscribe(self):
        """It polls."""

    async def receive(self):
        message = await self._channel.get(self.queue)
        if message is None or isinstance(message, m.BasicGetEmpty):
            await asyncio.sleep(_POLL_S)
            return []
        return [Received(message.body, message.delivery_tag)]


class KafkaShare(links.Native):
    """Only its consumer speaks Kafka. It accepts whole batches beyond its limit of records."""

    async def declare(self, name, *, is_temporary):
        await self._client.admin.create_topic(name, partitions=1)
        await self._client.admin.create_subscription(name, "workers", kind="queue")

    async def subscribe(self):
        router = self.cluster.nodes[self.node_id].broker.router
        (group_id,) = router.catalog.topic_by_name(f"default/{self.queue}").group_ids
        leader_id, _ = router.leadership(group_id)
        socket = KafkaCluster.connect(self.cluster, leader_id)
        self._member = ShareMember(self.cluster, socket, topics=(self.queue,))

    async def receive(self):
        found = await self._member.fetch()
        assert not self._member.errors, self._member.errors
        return [Received(one.value, one) for one in found]

    async def acknowledge(self, records):
        batches = batches_of(dict.fromkeys(records, ACCEPT))
        assert await self._member.acknowledge(acks_by_partition=batches) == "NONE"


class MqttShared(links.Mqtt):
    async def declare(self, name, *, is_temporary):
        await super().declare(f"$share/workers/{name}", is_temporary=False)


class OpenWireSelector(links.OpenWire):
    async def subscribe(self):
        queue = openwire.WireQueue(self.queue)
        self._consumer = await self.socket.consume(queue, links.WINDOW, selector="colour IS NULL")


class StompGroups(links.Stomp):
    async def publish(self, bodies):
        for group in range(3):
            await self.socket.publish(f"/queue/{self.queue}", *bodies[group::3], JMSXGroupID=group)


class SqsFifo(links.Sqs):
    def __init__(self, cluster, node_id, queue, client_name):
        super().__init__(cluster, node_id, f"{queue}.fifo", client_name)

    async def declare(self, name, *, is_temporary):
        attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
        await self._call("CreateQueue", QueueName=self.queue, Attributes=attributes)

    async def publish(self, bodies):
        for body in bodies:
            text = body.decode()
            await self._call("SendMessage", self.queue, MessageBody=text, MessageGroupId=text[-1])


LINKS = {
    "amqp": links.Amqp,
    "sqs": links.Sqs,
    "redis": links.Redis,
    "mqtt": links.Mqtt,
    "kafka share": KafkaShare,
    "amqp get": AmqpGet,
    "amqp10": links.Amqp10,
    "http": links.Http,
    "mqtt shared": MqttShared,
    "native": links.Native,
    "openwire": links.OpenWire,
    "openwire selector": OpenWireSelector,
    "sqs fifo": SqsFifo,
    "stomp": links.Stomp,
    "stomp groups": StompGroups,
}


def with_ports(monkeypatch):
    return simulated(kind=WholeCluster, nodes=3, prepare=partial(ports.install, patch=monkeypatch))


async def open_link(cluster, protocol, node_id, name):
    kind = LINKS[protocol]
    is_native = issubclass(kind, links.Native)
    options = {"new_client": lambda token: connect(cluster, node_id)} if is_native else {}
    link = kind(cluster, node_id, "jobs", name, **options)
    await link.connect()
    return link


async def subscribe_to_jobs(consumer, protocol):
    await consumer.declare("jobs", is_temporary=False)
    if protocol in ("stomp", "stomp groups", "openwire", "openwire selector", "amqp10"):
        await consumer.delete("jobs")  # This only ends the consumer that has declared it.
    await consumer.subscribe()

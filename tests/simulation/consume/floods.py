"""Gives each kind of consumer a publisher that pipelines more than the consumer can take."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

from node.protocols.amqp import methods as m
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.records import TOPIC, batch_of, fetch, placed, produce, values_in
from tests.simulation.message_cost import clients
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.mqtt.harness import NEVER_EXPIRES
from tests.simulation.redis.harness import RedisCluster
from tests.simulation.sqs.harness import Sqs

PREFETCH = 100


class FloodedCluster(clients.QueueCluster):
    protocols = (*clients.QueueCluster.protocols, "redis", "kafka")


@asynccontextmanager
async def running(*jobs):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(job) for job in jobs]
        yield
        for task in tasks:
            task.cancel()


class Flood:
    """Keeps `pipelined` calls of `send` in flight on one connection. `send` and `take` return
    their numbers of messages."""

    pipelined = 300
    published = 0
    consumed = 0

    def __init__(self, cluster):
        self.cluster = cluster

    async def publish(self, pipelined=None):
        async def keep_sending():
            while True:
                sent = await self.send()
                self.published += sent

        await asyncio.gather(*(keep_sending() for _ in range(pipelined or self.pipelined)))

    async def consume(self):
        while True:
            taken = await self.take()
            self.consumed += taken

    async def close(self):
        pass


class Amqp(Flood):
    """The publisher, the leader and the consumer are on three different nodes."""

    protocol = clients.Amqp

    async def open(self):
        self.receiving = self.protocol(self.cluster, "jobs", PREFETCH)
        await self.receiving.create()
        self.leader_id = await self.receiving.leader_id()
        self.consumer_node_id = self.leader_id % 3 + 1
        self.publisher_node_id = self.consumer_node_id % 3 + 1
        await self.receiving.open(self.consumer_node_id)
        # This client's own consumer takes one message, and never acknowledges it.
        self.sending = self.protocol(self.cluster, "jobs", window=1)
        await self.sending.open(self.publisher_node_id)

    async def send(self):
        await self.sending.send(b"x")
        return 1

    async def take(self):
        await self.receiving.consume()
        return 1

    async def close(self):
        await self.sending.close()
        await self.receiving.close()


class Amqp10(Amqp):
    protocol = clients.Amqp10


class OpenWire(Amqp):
    protocol = clients.OpenWire


class Stomp(Amqp):
    protocol = clients.Stomp


class Native(Amqp):
    protocol = clients.Native

    async def open(self):
        await super().open()
        options = {"batch_bytes_max": 1_000, "in_flight_max": 64}
        self.producer = await self.sending.client.producer("jobs", **options).start()

    async def send(self):
        await asyncio.shield(self.producer.send(bytes(300)))
        return 1


class SqsPolls(Amqp):
    async def consume(self):
        await self.receiving.consumer.client.close()
        await asyncio.gather(*(Flood.consume(self) for _ in range(PREFETCH // 5)))

    async def take(self):
        client = Sqs(self.cluster, self.consumer_node_id)
        messages = await client.receive("jobs", WaitTimeSeconds=20)
        entries = [{"ReceiptHandle": one["ReceiptHandle"]} for one in messages]
        await client.batch("DeleteMessage", "jobs", entries)
        return len(entries)


class Exclusive(Amqp):
    job_s = 0.2

    async def declare(self, channel):
        await channel.declare("jobs", exclusive=True)

    async def open(self):
        self.receiving = self.sending = queue = clients.Amqp(self.cluster, "jobs")
        queue.consumer = await self.cluster.channel(2)
        await self.declare(queue.consumer)
        await queue.consumer.call(m.BasicQos(prefetch_count=PREFETCH))
        await queue.consumer.consume("jobs")
        queue.producer = await self.cluster.channel(1)
        await queue.producer.call(m.ConfirmSelect())

    async def take(self):
        """Acknowledges late, as the simulated sockets have no delay."""
        channel = self.receiving.consumer
        (message,) = await channel.take()
        asyncio.get_running_loop().call_later(self.job_s, channel.ack, message.method.delivery_tag)
        return 1


class StreamQueue(Exclusive):
    job_s = 0.3

    async def declare(self, channel):
        await channel.declare("jobs", {"x-queue-type": "stream"}, durable=True)


class MqttCleanSession(Flood):
    session_expiry = 0

    async def _connect(self, node_id, name, **options):
        server = self.cluster.nodes[node_id].mqtt
        client = MqttClient(server, self.cluster.new_peer(), auto_ack=False)
        await client.open(name, **options)
        return client

    async def open(self):
        options = {"receive_max": PREFETCH, "session_expiry": self.session_expiry}
        self.subscriber = await self._connect(2, "worker", **options)
        await self.subscriber.subscribe("jobs")
        self.client = await self._connect(1, "sensor")

    async def send(self):
        await self.client.publish("jobs")
        return 1

    async def take(self):
        (message,) = await self.subscriber.take()
        asyncio.get_running_loop().call_later(0.2, self.subscriber.ack, message)
        return 1


class MqttSession(MqttCleanSession):
    session_expiry = NEVER_EXPIRES


class RedisGroup(Flood):
    async def open(self):
        self.client = RedisCluster.connect(self.cluster, 1)
        self.call = RedisCluster.connect(self.cluster, 2).call
        await self.client.call("XGROUP", "CREATE", "jobs", "g", 0, "MKSTREAM")

    async def publish(self):
        await super().publish(pipelined=1)

    async def send(self):
        return len(await self.client.pipeline(*[("XADD", "jobs", "*", "a", "b")] * self.pipelined))

    async def take(self):
        options = ("GROUP", "g", "worker", "COUNT", PREFETCH, "BLOCK", 0)
        ((_, entries),) = await self.call("XREADGROUP", *options, "STREAMS", "jobs", ">")
        await self.call("XACK", "jobs", "g", *(entry_id for entry_id, _ in entries))
        return len(entries)


class RedisReader(RedisGroup):
    last_id = 0

    async def take(self):
        read = partial(self.call, "XREAD", "COUNT", PREFETCH, "BLOCK", 0, "STREAMS", "jobs")
        ((_, entries),) = await read(self.last_id)
        self.last_id, _ = entries[-1]
        await asyncio.sleep(0.1)
        return len(entries)


class Kafka(Flood):
    pipelined = 16

    async def open(self):
        await self.cluster.create_topic(f"default/{TOPIC}", partitions=1)
        leader_id, _, _ = await placed(self.cluster)
        self.producer = KafkaCluster.connect(self.cluster, leader_id)
        self.consumer = KafkaCluster.connect(self.cluster, leader_id)

    async def send(self):
        await produce(self.producer, batch_of(bytes(50_000)))
        return 1

    async def take(self):
        (partition,) = await fetch(self.consumer, self.consumed, partition_bytes=1)
        await asyncio.sleep(0.025)
        return len(values_in(partition))


FLOODS = [
    *(Amqp, RedisGroup, Amqp10, OpenWire, Stomp, Native, SqsPolls, Exclusive, StreamQueue),
    *(MqttCleanSession, MqttSession, RedisReader, Kafka),
]

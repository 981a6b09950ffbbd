"""Lists every kind of consumer, with how its queue or topic `job` is created and filled."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kafka.protocol.consumer.group import OffsetCommitRequest

from node.protocols.activemq.openwire.commands import WireTopic
from node.protocols.amqp import methods as m
from tests.simulation.amqp import streams
from tests.simulation.kafka.records import batch_of, fetch, produce, values_in
from tests.simulation.kafka.share_admin import ShareAdmin
from tests.simulation.kafka.shares import ACCEPT, ShareMember
from tests.simulation.kafka.transactions import committed_offset, retried
from tests.simulation.matrix import creators, senders
from tests.simulation.matrix.creators import Queue
from tests.simulation.matrix.receivers import (
    Amqp,
    Amqp10,
    Native,
    OpenWire,
    Receiver,
    Redis,
    Sqs,
    Stomp,
)
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.stomp.client import StompClient


class Exclusive(Amqp):
    async def _open(self):
        self.channel = await self.clients.amqp.client.channel()
        await self.channel.consume(self.queue.name)

    async def _close(self):
        await self.channel.close()


class AmqpStream(Amqp):
    """Resumes after the last offset that it has acknowledged, which the application stores."""

    async def _open(self):
        self.channel = await self.clients.cluster.channel()
        await streams.consume(self.channel, self.clients.next_offset, self.queue.name)

    async def _take(self, _count):
        return [
            (one.body.decode(), one) for one in await self.channel.take(len(self.channel.pending()))
        ]

    async def _acknowledge(self, delivery):
        self.clients.next_offset = streams.offset_of(delivery) + 1
        self.channel.ack(delivery.delivery_tag)


class ClaimingRedis(Redis):
    """First claims what other consumers have left, as the workers of a Redis group do."""

    async def _open(self):
        command = "XAUTOCLAIM", self.queue.topic, self.queue.subscription, self.name, 30_000, 0
        _, self.claimed, _ = await self.clients.redis.call(*command)

    async def _take(self, count):
        claimed, self.claimed = self.claimed, []
        found = [(fields[1].decode(), entry_id) for entry_id, fields in claimed]
        return found or await super()._take(count)


class StompDurable(Stomp):
    async def _open(self):
        self.client = StompClient(self.clients.node.stomp, _peer(self.clients))
        await self.client.open(client_id="app")
        durable = {"subscriptionName": "job"}
        await self.client.subscribe(
            f"/topic/{self.queue.name}", "client-individual", activemq=durable
        )


class Jms(OpenWire):
    async def _close(self):
        """Reports what the application has seen, since a prefetch alone is no delivery."""
        self.consumer.close(*self.held[-1:])
        await super()._close()


class JmsDurable(Jms):
    async def _open(self):
        self.client = await self.clients.new_jms()
        self.consumer = await self.client.consume(
            WireTopic(self.queue.name), subscription_name="job"
        )


class Mqtt(Receiver):
    async def _open(self):
        is_shared = self.queue.name.startswith("$share")
        self.client = await mqtt_client(
            self.clients, "member" if is_shared else "job", clean_start=False
        )
        if not self.client.connack.session_present:
            assert await self.client.subscribe(self.queue.name) == 1

    async def _take(self, _count):
        arrived = await self.client.take_within(0)
        assert all(one.topic == self.queue.topic for one in arrived)
        return [(one.payload.decode(), one) for one in arrived]

    async def _acknowledge(self, message):
        self.client.ack(message)

    async def _close(self):
        await self.client.disconnect()


class Share(Receiver):
    async def _open(self):
        clients = self.clients
        self.group = ShareAdmin(clients.cluster)
        assert await self.group.beat(self.name, "job") == [0]
        self.member = ShareMember(clients.cluster, clients.kafka, self.name, topics=("job",))

    async def _take(self, _count):
        return [
            (one.value.decode(), one.offset) for one in await self.member.fetch(max_wait_ms=100)
        ]

    async def _acknowledge(self, offset):
        assert await self.member.acknowledge((offset, offset, ACCEPT)) == "NONE"

    async def _close(self):
        await self.group.leave(self.name)


class KafkaGroup(Receiver):
    async def _open(self):
        await ShareAdmin(self.clients.cluster, "work").described()  # This finds the coordinator.
        stored = await retried(
            lambda: committed_offset(self.clients.kafka, topic="job", group="work")
        )
        self.position = max(0, stored)
        await self._acknowledge(self.position - 1)

    async def _take(self, _count):
        (partition,) = await fetch(self.clients.kafka, self.position, topic="job", max_wait_ms=50)
        if (values := values_in(partition)) == "OFFSET_OUT_OF_RANGE":
            self.position += 1
            return await self._take(_count)
        self.position += len(values)
        return [(value.decode(), offset) for offset, value in values.items()]

    async def _acknowledge(self, offset):
        entry = OffsetCommitRequest.OffsetCommitRequestTopic
        one = entry.OffsetCommitRequestPartition(partition_index=0, committed_offset=offset + 1)
        topics = [entry(name="job", partitions=[one])]
        request = OffsetCommitRequest(
            group_id="work", member_id="", generation_id_or_member_epoch=-1, topics=topics
        )
        assert not (await self.clients.kafka.call(request, 8)).topics[0].partitions[0].error_code


class NativeStream(Receiver):
    async def _open(self):
        self.consumer = await self.clients.native.consumer("job", "work").start()

    async def _take(self, count):
        arrived = await self.consumer.getmany(max_records=count, timeout_ms=1_000)
        return [(one.value.decode(), one) for one in arrived]

    async def _acknowledge(self, record):
        record.ack()

    async def _close(self):
        await self.consumer.close()


def _peer(clients):
    return "10.0.0.2", next(clients.numbers)


async def mqtt_client(clients, client_id, **options):
    """Connects with MQTT 3.1.1, which cannot report that a message is refused."""
    client = MqttClient(clients.node.mqtt, _peer(clients), version=4, auto_ack=False)
    await client.open(client_id, **options)
    return client


class Refused(Exception):
    """Stands for a refusal that a protocol reports as a value."""


async def _send_native(clients, queue, text):
    await clients.native.send(queue.topic, text.encode())


async def _send_amqp(clients, queue, text):
    clients.amqp.publish(queue.name, text.encode())
    (answer,) = await clients.amqp.take(kind=(m.BasicAck, m.BasicNack))
    if isinstance(answer, m.BasicNack):
        raise Refused


async def _send_kafka(clients, queue, text):
    outcome = await produce(clients.kafka, batch_of(text.encode()), topic=queue.topic)
    if not isinstance(outcome, int):
        raise Refused(outcome)


async def _send_redis(clients, queue, text):
    await clients.redis.call("XADD", queue.topic, "*", "value", text)


async def _send_stomp(clients, queue, text):
    await clients.stomp.publish(f"/queue/{queue.name}", text.encode(), persistent="true")


async def _send_to_topic(clients, queue, text):
    await clients.stomp.publish(f"/topic/{queue.topic}", text.encode(), persistent="true")


async def _send_mqtt(clients, queue, text):
    client = await mqtt_client(clients, "sender")
    await client.publish(queue.topic, text.encode())
    await client.disconnect()


def _subscribing(name, topic):
    async def create(_clients, _name):
        return Queue(name, topic)

    return create


async def _exclusive(clients, name):
    await clients.amqp.declare(name, exclusive=True)
    return Queue(name, name)


async def _stream_queue(clients, name):
    await streams.declare(clients.amqp, name)
    clients.next_offset = 0
    return Queue(name, name)


async def _redis_group(clients, name):
    await clients.redis.call("XGROUP", "CREATE", name, "work", "$", "MKSTREAM")
    return Queue("", name, "work")


async def _kafka_topic(clients, name):
    await clients.kafka.create_topic(name)
    return Queue("", name)


def _native(kind):
    async def create(clients, name):
        await clients.native.admin.create_topic(name)
        await clients.native.admin.create_subscription(name, "work", kind=kind)
        return Queue("", name, "work")

    return create


@dataclass(frozen=True)
class Kind:
    """`skips` has the settings that must have no effect and cause a warning."""

    create: Callable
    send: Callable
    receiver: type[Receiver]
    skips: tuple[str, ...] = ()


_NAMED = ("retention_ms", "retention_bytes")
_EXPIRY = ("idle_expiry_ms",)
_TIMERS = ("ack_timeout_ms", "retry_delay_ms")
_MQTT = (*_NAMED, "overflow", "ack_timeout_ms")
_LIMITS = ("message_ttl_ms", "length_max", "length_bytes_max", "overflow", "delivery_limit")
_STREAM = (*_LIMITS, *_TIMERS, *_EXPIRY)
_VIRTUAL = "VirtualTopic.job.eu"

KINDS = {
    "mqtt-session": Kind(
        _subscribing("job/#", "job/eu"), _send_mqtt, Mqtt, (*_MQTT, *_TIMERS, "delivery_limit")
    ),
    "wildcard-durable": Kind(
        _subscribing("job.>", "job.eu"), _send_to_topic, StompDurable, _EXPIRY
    ),
    "wildcard-virtual": Kind(
        _subscribing("Consumer.A.VirtualTopic.job.>", _VIRTUAL), _send_to_topic, Stomp, _EXPIRY
    ),
    "redis-group": Kind(_redis_group, _send_redis, ClaimingRedis, _TIMERS),
    "mqtt-share": Kind(
        _subscribing("$share/g/job/#", "job/eu"), _send_mqtt, Mqtt, (*_MQTT, *_EXPIRY)
    ),
    "kafka-share": Kind(_kafka_topic, _send_kafka, Share),
    "kafka-group": Kind(_kafka_topic, _send_kafka, KafkaGroup, _STREAM),
    "native-stream": Kind(_native("stream"), _send_native, NativeStream, _STREAM),
    "native-queue": Kind(_native("queue"), _send_native, Native),
    "native-declared": Kind(creators.declared, _send_native, Native, _NAMED),
    "amqp-classic": Kind(creators.amqp_classic, _send_amqp, Amqp, _NAMED),
    "amqp-quorum": Kind(creators.amqp_quorum, _send_amqp, Amqp, _NAMED),
    "amqp-exclusive": Kind(_exclusive, _send_amqp, Exclusive, _NAMED),
    "amqp-stream": Kind(_stream_queue, _send_amqp, AmqpStream, _STREAM),
    "amqp10-quorum": Kind(creators.amqp_quorum, senders.amqp10, Amqp10, _NAMED),
    "sqs-standard": Kind(creators.sqs_standard, senders.sqs, Sqs, _NAMED),
    "sqs-fifo": Kind(creators.sqs_fifo, partial(senders.sqs, group="one"), Sqs, _NAMED),
    "stomp-queue": Kind(creators.stomp, _send_stomp, Stomp, _NAMED),
    "jms-queue": Kind(creators.openwire, senders.openwire, Jms, _NAMED),
    "stomp-durable": Kind(_subscribing("job.eu", "job.eu"), _send_to_topic, StompDurable),
    "jms-durable": Kind(_subscribing("job.eu", "job.eu"), _send_to_topic, JmsDurable),
    "composite-durable": Kind(
        _subscribing("job.eu,other", "job.eu"), _send_to_topic, JmsDurable, _EXPIRY
    ),
    "virtual": Kind(_subscribing(f"Consumer.A.{_VIRTUAL}", _VIRTUAL), _send_to_topic, Stomp),
}

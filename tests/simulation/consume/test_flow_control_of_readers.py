"""Flow control covers consumers that are not attached to a queue: Redis, SQS, MQTT and Kafka."""

import asyncio
from functools import partial

import pytest

from node.api.context import Origin, RequestContext
from node.protocols.kafka.fetch import EncodedBatches
from tests.simulation.consume.test_flow_control import delayed, running
from tests.simulation.harness import simulated
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.records import TOPIC, batch_of, fetch, placed, produce, values_in
from tests.simulation.kafka.shares import ACCEPT, GROUP, ShareMember, batches_of
from tests.simulation.kafka.transactions import SimulatedProducer, succeed
from tests.simulation.message_cost.clients import Native
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.mqtt.harness import NEVER_EXPIRES
from tests.simulation.network import NetworkFaults
from tests.simulation.redis.harness import RedisCluster
from tests.simulation.sqs.harness import Sqs


class Cluster(RedisCluster):
    protocols = ("redis", "mqtt", "kafka")


with_slow_network = simulated(
    kind=Cluster,
    has_zones=True,
    faults=NetworkFaults.fixed_delay(50),
    checkpoint_entries_max=10_000,
)


class Load:
    """A worker spends `job_s` on a batch before it acknowledges, and `rest_s` afterwards."""

    published = 0
    consumed = 0

    def __init__(self, cluster, job_s=0, rest_s=0):
        self.cluster = cluster
        self.job_s = job_s
        self.rest_s = rest_s

    async def publish(self):
        while True:
            sent = await self.send()
            self.published += sent

    async def work(self, messages, acknowledge):
        self.consumed += len(messages)
        await asyncio.sleep(self.job_s)
        await acknowledge()
        await asyncio.sleep(self.rest_s)


class Redis(Load):
    async def open(self):
        self.client = self.cluster.connect(1)
        await self.client.call("XGROUP", "CREATE", "jobs", "g", 0, "MKSTREAM")

    async def send(self, count=40):
        return len(await self.client.pipeline(*[("XADD", "jobs", "*", "a", "b")] * count))

    async def consume(self, name="worker"):
        call = self.cluster.connect(2).call
        options = ("GROUP", "g", name, "COUNT", 20, "BLOCK", 0)
        while True:
            ((_, entries),) = await call("XREADGROUP", *options, "STREAMS", "jobs", ">")
            ids = [entry_id for entry_id, _ in entries]
            await self.work(ids, partial(call, "XACK", "jobs", "g", *ids))


class RedisMulti(Redis):
    async def send(self):
        additions = [("XADD", "jobs", "*", "a", "b")] * 40
        *_, added = await self.client.pipeline(("MULTI",), *additions, ("EXEC",))
        return len(added)


class Xread(Redis):
    async def send(self):
        return await super().send(80)

    async def consume(self):
        call = self.cluster.connect(2).call
        last_id = 0
        while True:
            ((_, entries),) = await call(
                "XREAD", "COUNT", 20, "BLOCK", 0, "STREAMS", "jobs", last_id
            )
            last_id, _ = entries[-1]
            self.consumed += len(entries)
            await asyncio.sleep(self.job_s)


class SqsBatches(Load):
    async def open(self):
        self.client = Sqs(self.cluster)
        await self.client.create("jobs")

    async def send(self):
        await self.client.batch("SendMessage", "jobs", [{"MessageBody": "x"}] * 10)
        return 10

    async def consume(self):
        origin = partial(Origin, connection_id="worker")
        client = Sqs(self.cluster, 2, partial(RequestContext, origin=origin))
        while True:
            messages = await client.receive("jobs", WaitTimeSeconds=20)
            entries = [{"ReceiptHandle": one["ReceiptHandle"]} for one in messages]
            await self.work(entries, partial(client.batch, "DeleteMessage", "jobs", entries))


class Mqtt(Load):
    async def connect(self, name, **options):
        client = MqttClient(self.cluster.nodes[1].mqtt, self.cluster.new_peer(), auto_ack=False)
        await client.open(name, **options)
        return client

    async def open(self):
        self.subscriber = await self.connect("worker", session_expiry=NEVER_EXPIRES, receive_max=20)
        await self.subscriber.subscribe("jobs")
        self.client = await self.connect("sensor")

    async def send(self):
        sends = (self.client.publish("jobs") for _ in range(40))
        return len(await asyncio.gather(*sends))

    async def consume(self):
        while True:
            (message,) = await self.subscriber.take()
            self.consumed += 1
            await asyncio.sleep(self.job_s / 20)
            self.subscriber.ack(message)


class Kafka(Load):
    async def open(self):
        await self.cluster.create_topic(f"default/{TOPIC}", partitions=1)
        self.leader_id, self.followers, _ = await placed(self.cluster)
        self.client = KafkaCluster.connect(self.cluster, self.leader_id)

    async def send(self):
        await produce(self.client, batch_of(*[b"x"] * 10))
        return 10

    async def consume(self, node_id=0, **fields):
        client = KafkaCluster.connect(self.cluster, node_id or self.leader_id)
        while True:
            (partition,) = await fetch(client, self.consumed, partition_bytes=1, **fields)
            self.consumed += len(values_in(partition))
            await asyncio.sleep(self.job_s)


class KafkaTransactions(Kafka):
    async def open(self, timeout_ms=60_000):
        await super().open()
        self.producer = SimulatedProducer(self.client)
        await succeed(self.producer.init(timeout_ms))

    async def send(self):
        await asyncio.gather(*(succeed(self.producer.produce(*[b"x"] * 10)) for _ in range(8)))
        await succeed(self.producer.end(commit=True))
        return 80


class KafkaFollower(Kafka):
    async def consume(self):
        await super().consume(self.followers[0], rack_id=f"zone-{self.followers[0]}")


class ShareGroup(Kafka):
    async def open(self):
        await super().open()
        async with await Native(self.cluster, TOPIC).connect(1) as client:
            await client.admin.create_subscription(TOPIC, GROUP, kind="queue")

    async def publish(self):
        await asyncio.gather(*(Kafka.publish(self) for _ in range(4)))

    async def consume(self):
        member = ShareMember(self.cluster, KafkaCluster.connect(self.cluster, self.leader_id))
        acks = {}
        while True:
            records = await member.fetch(acks_by_partition=acks, max_records=20)
            acks = batches_of(dict.fromkeys(records, ACCEPT))
            self.consumed += len(records)
            await asyncio.sleep(self.job_s)


class PipelinedKafka(Kafka):
    async def publish(self):
        await asyncio.gather(*(Kafka.publish(self) for _ in range(16)))


PROTOCOLS = [Redis, Xread, SqsBatches, Mqtt, Kafka, KafkaFollower, ShareGroup]


@pytest.fixture(autouse=True)
def slow_reading(monkeypatch):
    """Gives a Kafka fetch a duration, which virtual time does not, and shortens MQTT's fetches."""
    for module in ("feed", "leader"):
        monkeypatch.setattr(f"node.messaging.mqtt.sessions.{module}.RECORDS_MAX", 16)
    encode = EncodedBatches.of

    async def slowly(*arguments, **options):
        await asyncio.sleep(0.2)
        return await encode(*arguments, **options)

    monkeypatch.setattr(EncodedBatches, "of", slowly)


@pytest.mark.parametrize("protocol", [*PROTOCOLS, PipelinedKafka, RedisMulti, KafkaTransactions])
@with_slow_network
async def test_ready_consumers_get_what_is_published(cluster, *, protocol):
    load = protocol(cluster)
    await load.open()
    async with running(load.publish(), load.consume()):
        await asyncio.sleep(3)
        published = load.published
        consumed = min(load.consumed, published)  # A delivery can precede its confirmation.
        await asyncio.sleep(6)
    assert load.consumed - consumed >= 0.9 * (load.published - published) > 50
    assert delayed(cluster)


@pytest.mark.parametrize("protocol", PROTOCOLS)
@with_slow_network
async def test_a_slow_consumer_delays_no_publisher(cluster, *, protocol):
    load = protocol(cluster, job_s=1)
    await load.open()
    async with running(load.publish(), load.consume()):
        await asyncio.sleep(4)
    assert load.published > 2 * load.consumed > 0
    assert not delayed(cluster)


@pytest.mark.parametrize(("names", "job_s", "rest_s"), [("aaaa", 1.5, 0), ("abcd", 0, 1.5)])
@with_slow_network
async def test_the_waiting_of_slow_workers_does_not_add_up(cluster, *, names, job_s, rest_s):
    load = Redis(cluster, job_s, rest_s)
    await load.open()
    async with running(load.publish(), *map(load.consume, names)):
        await asyncio.sleep(5)
    assert load.published > 2 * load.consumed > 0
    assert not delayed(cluster)


@with_slow_network
async def test_pauses_do_not_use_up_the_timeout_of_a_transaction(cluster):
    load = KafkaTransactions(cluster)
    await load.open(timeout_ms=4_000)
    topic = cluster.brokers()[0].router.catalog.topic_by_name(f"default/{TOPIC}")
    cluster.nodes[load.leader_id].services._producing.node.pauses.begin(topic.number, 60_000)
    await load.send()
    assert delayed(cluster)


@with_slow_network
async def test_a_replay_delays_no_publisher(cluster):
    load = Redis(cluster)
    await load.open()
    await load.send(1_000)
    async with running(load.publish(), load.consume()):
        await asyncio.sleep(3)
    assert load.published > load.consumed > 0
    assert not delayed(cluster)

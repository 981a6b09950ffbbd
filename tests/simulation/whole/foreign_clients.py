"""Plays the clients of another broker, and compares what they have left there with its copy.

Each class has the `config` of its mirror. `step` makes a few requests at the source, any of which
may fail, and `violations` takes the World that has the mirror.
"""

import asyncio
from contextlib import closing, suppress

from kafka.protocol.consumer.group import OffsetCommitRequest, OffsetFetchRequest

from node.api.topics.groups import GroupRefused
from quorumq.errors import AlreadyExists, QuorumqError, TopicNotFound
from quorumq.v1.mirrors_pb2 import MirrorConfig
from tests.redis.stream_states import stream_states
from tests.simulation.groups.harness import coordinator_for, coordinator_of
from tests.simulation.kafka import records
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.transactions import SimulatedProducer
from tests.simulation.redis.harness import RedisCluster
from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import StompCluster

_GROUPS = "billing", "audit"
_TOPICS = "kafka-a", "kafka-b"
_STREAMS = "stream-a", "stream-b"
_QUEUE = "drained"
_TRANSACTION_MS = 3_000


def _differences(rule, copies, originals):
    return [
        (rule, f"{name} is {copies.get(name)}, but {originals.get(name)} at the source")
        for name in {**originals, **copies}
        if copies.get(name) != originals.get(name)
    ]


class KafkaClients:
    """Produce with and without transactions, commit offsets, and grow, trim and delete topics."""

    def __init__(self, source, random):
        self.config = MirrorConfig(source="kafka://node-1:9092", pattern="^kafka-")
        self.config.options["quiet_ms"] = random.choice(["0", "5000"])
        self._source, self._random = source, random
        self._partitions = dict.fromkeys(_TOPICS, 1)
        self._ends = {}  # The confirmed records of each topic and partition end here.

    async def step(self):
        random, admin = self._random, self._source.client.admin
        topic = random.choice(_TOPICS)
        client = KafkaCluster.connect(self._source.cluster)
        with closing(client), suppress(ConnectionError, QuorumqError):
            with suppress(AlreadyExists):
                await admin.create_topic(topic)
                self._partitions[topic] = 1
            actions = (
                self._produce,
                self._transact,
                self._commit,
                self._trim,
                self._grow,
                self._drop,
            )
            (action,) = random.choices(actions, [10, 6, 6, 1, 1, 0.2])
            await action(client, topic, random.randrange(self._partitions[topic]))

    def _values(self):
        return [self._source.name("m").encode() for _ in range(self._random.choice([1, 2, 9]))]

    def _offset(self, topic, partition):
        return self._random.randint(0, self._ends.get((topic, partition), 0))

    async def _produce(self, client, topic, partition):
        batch = records.batch_of(*(values := self._values()), key=self._random.choice([None, b"k"]))
        offset = await records.produce(client, batch, topic=topic, partition=partition)
        if isinstance(offset, int):
            self._ends[topic, partition] = offset + len(values)

    async def _transact(self, client, topic, partition):
        random, where = self._random, {"topic": topic, "partition": partition}
        producer = SimulatedProducer(client, self._source.name("tx"), is_old=random.random() < 0.4)
        if await producer.init(_TRANSACTION_MS) != "NONE":
            return
        steps = producer.sending(*self._values(), **where)
        if random.random() < 0.5:
            offset = self._offset(topic, partition)
            steps += producer.staging(offset, group=random.choice(_GROUPS), **where)
        (ending,) = random.choices(["committed", "aborted", "abandoned"], [6, 3, 1])
        if ending != "abandoned":
            steps.append(producer.end(commit=ending == "committed"))
        for step in steps:
            if await step != "NONE":
                return
            await asyncio.sleep(random.choice([0.0, 0.2]))
        self._source.facts[f"moving in: Kafka transactions {ending}"] += 1

    async def _commit(self, _client, topic, partition):
        entry = OffsetCommitRequest.OffsetCommitRequestTopic
        one = entry.OffsetCommitRequestPartition(
            partition_index=partition,
            committed_offset=self._offset(topic, partition),
            committed_metadata=self._source.name("note"),
        )
        topics = [entry(name=topic, partitions=[one])]
        group = self._random.choice(_GROUPS)
        request = OffsetCommitRequest(
            group_id=group, member_id="", generation_id_or_member_epoch=-1, topics=topics
        )
        cluster = self._source.cluster
        with suppress(GroupRefused):
            node_id = await coordinator_for(cluster, group)
            with closing(KafkaCluster.connect(cluster, node_id)) as coordinator:
                await coordinator.call(request, 8)

    async def _trim(self, _client, topic, partition):
        before = {partition: self._offset(topic, partition)}
        await self._source.client.admin.delete_records(topic, before)

    async def _grow(self, _client, topic, _partition):
        count = min(3, self._partitions[topic] + 1)
        await self._source.client.admin.alter_topic(topic, partitions=count, allow_data_loss=True)
        self._partitions[topic] = count

    async def _drop(self, _client, topic, _partition):
        await self._source.client.admin.delete_topic(topic)
        self._ends = {place: end for place, end in self._ends.items() if place[0] != topic}
        self._source.facts["moving in: Kafka topics deleted"] += 1

    async def violations(self, world):
        found = []
        for kind, read in ("records", self._records), ("group offsets", self._group_offsets):
            originals = await read(self._source)
            found += _differences(f"Kafka {kind} differ", await read(world), originals)
            world.facts[f"moving in: Kafka {kind} compared"] = len(originals)
        return found

    async def _records(self, site):
        found = {}
        for topic in _TOPICS:
            try:
                described = await site.client.admin.describe_topic(topic)
            except TopicNotFound:
                continue
            for one in described.partitions:
                found[topic, one.partition] = one.earliest_offset, one.latest_offset
            async with site.client.reader(topic, follow=False) as reader:
                async for one in reader:
                    found[topic, one.partition, one.offset] = one.key, one.value, one.timestamp_ms
        return found

    async def _group_offsets(self, site):
        found = {}
        for group in _GROUPS:
            async with asyncio.timeout(30):
                while (offsets := await _committed(site.cluster, group)) is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
            found |= offsets
        return found


async def _committed(cluster, group):
    """Returns None while the group's coordinator is not ready."""
    request = OffsetFetchRequest(group_id=group, topics=None, require_stable=True)
    with closing(KafkaCluster.connect(cluster, coordinator_of(cluster, group) or 1)) as client:
        response = await client.call(request, 7)
    listed = [(topic.name, one) for topic in response.topics for one in topic.partitions]
    if response.error_code or any(one.error_code for _, one in listed):
        return None
    return {
        (group, topic, one.partition_index): (one.committed_offset, one.metadata)
        for topic, one in listed
    }


class RedisClients:
    """Add and delete entries, and read, claim and acknowledge them in groups that come and go."""

    def __init__(self, source, random):
        self.config = MirrorConfig(source="redis://node-1:6379", pattern="^stream-[ab]")
        self._source, self._random = source, random
        self._ids = {key: [b"0-1"] for key in _STREAMS}

    async def step(self):
        random = self._random
        key, group, consumer = map(random.choice, (_STREAMS, _GROUPS, ("ann", "bob")))
        some_id = random.choice(self._ids[key][-12:]).decode()
        weights = {
            f"XADD {key} * value {self._source.name('m')}": 30,
            f"XGROUP CREATE {key} {group} 0 MKSTREAM": 8,
            f"XREADGROUP GROUP {group} {consumer} COUNT 3 STREAMS {key} >": 15,
            f"XACK {key} {group} {some_id}": 8,
            f"XCLAIM {key} {group} {consumer} 0 {some_id}": 5,
            f"XDEL {key} {some_id}": 5,
            f"XTRIM {key} MAXLEN {random.randrange(20)}": 2,
            f"XGROUP SETID {key} {group} {some_id}": 1,
            f"XGROUP DELCONSUMER {key} {group} {consumer}": 1,
            f"XGROUP DESTROY {key} {group}": 1,
            f"DEL {key}": 0.3,
        }
        commands = random.choices(list(weights), list(weights.values()), k=random.choice([1, 4]))
        client = RedisCluster.connect(self._source.cluster)
        with closing(client), suppress(ConnectionError):
            replies = await client.pipeline(*(one.split() for one in commands))
            self._ids[key] += [one for one in replies if isinstance(one, bytes)]

    async def violations(self, world):
        copies, originals = await self._states(world), await self._states(self._source)
        for name, counted in ("entries", "XLEN"), ("pending entries", b"pel-count"):
            count = sum(value for path, value in originals.items() if path[-1] == counted)
            world.facts[f"moving in: Redis {name} compared"] = count
        return _differences("Redis streams differ", copies, originals)

    async def _states(self, site):
        """Returns the fields of each stream and of each of its groups."""
        node, found = await site.some_node(self._random), {}
        with closing(RedisCluster.connect(site.cluster, node.node_id)) as client:
            # The Kafka topics are listed too, and their keys change when a mirror adds partitions.
            states = await stream_states(client.call, "stream-*")
        for key in _STREAMS:
            state = states.get(key.encode(), {})
            for group in state.pop(b"groups", ()):
                del group[b"lag"]  # The source knows it in cases where Redis and a copy do not.
                for consumer in group[b"consumers"]:
                    del consumer[b"seen-time"]  # The source keeps empty reads only in memory.
                found |= {(key, group[b"name"], name): value for name, value in group.items()}
            found |= {(key, name): value for name, value in state.items()}
        return found


class QueueClients:
    """Send to a queue that is drained over STOMP or OpenWire."""

    def __init__(self, source, random):
        address = random.choice(["stomp://node-1:61613", "openwire://node-1:61616"])
        self.config = MirrorConfig(source=address, drain=True, options={"queues": _QUEUE})
        self._source, self._random = source, random
        self._turn = asyncio.Lock()  # Concurrent senders would have no order.
        self._confirmed = []

    async def step(self):
        async with self._turn:
            values = [self._source.name("m").encode() for _ in range(self._random.choice([1, 5]))]
            client = StompCluster.socket(self._source.cluster)
            with suppress(StompFailure):
                await client.open()
                await client.publish(f"/queue/{_QUEUE}", *values, persistent="true")
                self._confirmed += values
            client.drop()

    async def violations(self, world):
        """A drain recognizes a repeated JMS message by its id, so each must be stored once."""
        values = []
        while pulled := await world.client.pull(_QUEUE, "queue", 100, wait_ms=2_000):
            values += [one.record.value for one in pulled]
            await world.client.settle([one.receipt for one in pulled])
        arrived = [one for one in dict.fromkeys(values) if one in self._confirmed]
        world.facts["moving in: drained messages compared"] = len(arrived)
        if lost := [one for one in self._confirmed if one not in arrived]:
            return [("lost by a drain", f"{lost}")]
        if len(set(values)) < len(values):
            return [("stored twice by a drain", f"{values}")]
        return [("reordered by a drain", f"{arrived}")] * (arrived != self._confirmed)

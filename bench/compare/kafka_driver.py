"""Drives Kafka, or quorumq's Kafka listener, through confluent-kafka."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from time import monotonic, perf_counter
from typing import Any
from uuid import uuid4

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourceType,
)
from confluent_kafka.cimpl import NewTopic

from bench.cluster import ClusterFailed
from bench.compare.driver import (
    NODES,
    ConfirmedPublisher,
    KafkaNodes,
    RecordPipeline,
    TransactionalWriter,
)
from bench.compare.kafka_pipeline import PARTITIONS, KafkaPipeline
from bench.compare.kafka_shares import SHARE_GROUP, ShareConsumers
from bench.compare.kafka_steady_load import PacedKafkaClients
from bench.compare.kafka_transactions import KafkaTransactions
from bench.compare.steady_traffic import IntervalReport, TrafficShape
from bench.usage import CpuMeter

_TIMEOUT_S = 60.0
_POLL_S = 0.1
_CONSUMED_MAX = 1_000
_TRANSACTION_TOPICS = ("__transaction_state", "__consumer_offsets")
_SHARE_TOPIC = "__share_group_state"
_CONSUMER = {
    "group.id": "bench",
    "enable.auto.commit": False,
    "auto.offset.reset": "error",
    # By default the client pauses for a second whenever its queue is full, which penalizes the
    # faster broker.
    "fetch.queue.backoff.ms": 10,
}


class KafkaDriver:
    """Uses the same client settings for every broker. `fsync` is None for quorumq, which needs no
    topic settings to be durable."""

    def __init__(self, nodes: KafkaNodes, *, fsync: bool | None) -> None:
        self.name = {None: "quorumq", True: "Kafka, fsync", False: "Kafka, no fsync"}[fsync]
        self.nodes = nodes
        self.cpu = CpuMeter(nodes.pids)
        self._fsync = fsync
        self._flushes_internal_topics = False
        self._client: dict[str, Any] = {
            "bootstrap.servers": nodes.bootstrap,
            "socket.nagle.disable": True,
            "log_level": 2,
        }

    @asynccontextmanager
    async def publisher(self, queue: str, *, linger_ms: int) -> AsyncIterator[ConfirmedPublisher]:
        settings = {"acks": "all", "enable.idempotence": True, "linger.ms": linger_ms}
        async with self._topic(queue):
            yield _Publisher(Producer(self._client | settings), queue)

    @asynccontextmanager
    async def pipeline(self, codec: str) -> AsyncIterator[RecordPipeline]:
        topic = uuid4().hex
        async with self._topic(topic, PARTITIONS):
            yield KafkaPipeline(self._client, _CONSUMER, topic, codec)

    @asynccontextmanager
    async def transactions(self, *, linger_ms: int) -> AsyncIterator[TransactionalWriter]:
        topic = uuid4().hex
        async with self._topic(topic):
            writer = KafkaTransactions(self._client, topic, self.cpu, linger_ms=linger_ms)
            if self._fsync and not self._flushes_internal_topics:
                writer.create_offsets_topic()
                await self._flush(*_TRANSACTION_TOPICS)
                self._flushes_internal_topics = True
            yield writer

    @asynccontextmanager
    async def committer(self, partitions: int) -> AsyncIterator[Callable[[], None]]:
        topic, offsets = uuid4().hex, itertools.count(1)
        # A transactional writer makes Kafka create and flush its topic for offsets.
        async with self.transactions(linger_ms=0), self._topic(topic, partitions):
            with closing(Consumer(self._client | _CONSUMER)) as consumer:

                def commit() -> None:
                    offset = next(offsets)
                    positions = [TopicPartition(topic, one, offset) for one in range(partitions)]
                    for answer in consumer.commit(offsets=positions, asynchronous=False):
                        if answer.error:
                            raise KafkaException(answer.error)

                commit()  # Finding the coordinator is not part of the measurement.
                yield commit

    async def share_rate(
        self, topic: str, consumers: int, send: Callable[[int], Awaitable[None]], records: int
    ) -> float:
        await self._configure(
            ResourceType.GROUP, SHARE_GROUP, "share.auto.offset.reset", "earliest"
        )
        with self._failures(), ShareConsumers(self._client, topic, consumers) as group:
            sent = 0
            while group.joined < consumers:
                group.check()
                await send(1)
                await asyncio.sleep(_POLL_S)
                sent += 1
            if self._fsync:
                await self._flush(_SHARE_TOPIC)
            await send(records)
            self.cpu.start()
            rate = await group.drain_rate(sent + records)
            self.cpu.stop(records)
            return rate

    async def steady_reports(self, shape: TrafficShape) -> AsyncGenerator[IntervalReport]:
        """Generates the load on a new topic until it is closed."""
        topic = uuid4().hex
        async with self._topic(topic, shape.queues):
            with closing(PacedKafkaClients(self._client, topic, shape)) as clients:
                await clients.reach_every_partition()
                while True:
                    yield clients.run_for_a_second()
                    await asyncio.sleep(0)

    @asynccontextmanager
    async def _topic(self, name: str, partitions: int = 1) -> AsyncIterator[None]:
        admin = AdminClient(self._client)
        with self._failures():
            topic = self._new_topic(name, partitions)
            await asyncio.wrap_future(admin.create_topics([topic])[name])
            await self.leader(name)
            yield
            await asyncio.wrap_future(admin.delete_topics([name])[name])

    async def _flush(self, *internal_topics: str) -> None:
        """Makes Kafka's commits, offsets or acknowledgements as durable as its records."""
        for name in internal_topics:
            await self._configure(ResourceType.TOPIC, name, "flush.messages", "1")

    async def _configure(self, kind: ResourceType, name: str, config: str, value: str) -> None:
        admin = AdminClient(self._client)
        entry = ConfigEntry(config, value, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(kind, name, incremental_configs=[entry])
        await asyncio.wrap_future(admin.incremental_alter_configs([resource])[resource])

    async def leader(self, topic: str) -> int:
        """Waits until all replicas are in sync, and returns the leader of the first partition."""
        admin, deadline = AdminClient(self._client), monotonic() + _TIMEOUT_S
        while monotonic() < deadline:
            partitions = admin.list_topics(topic, _TIMEOUT_S).topics[topic].partitions
            in_sync = [one.leader >= 0 and len(one.isrs) == NODES for one in partitions.values()]
            if in_sync and all(in_sync):
                return int(partitions[0].leader)
            await asyncio.sleep(_POLL_S)
        raise ClusterFailed(f"{self.name}: the replicas of {topic} are not in sync")

    async def fetch_rate(self, topic: str, records: int) -> float:
        """Reads a topic once and returns records per second, counted from the first record."""
        consumer = Consumer(self._client | _CONSUMER)
        try:
            consumer.assign([TopicPartition(topic, 0, 0)])
            with self._failures():
                fetched = self._consume(consumer, 0, 1)
                began = perf_counter()
                while fetched < records:
                    fetched += self._consume(consumer, fetched, records - fetched)
                    await asyncio.sleep(0)
            return (records - 1) / (perf_counter() - began)
        finally:
            consumer.close()

    def _consume(self, consumer: Consumer, offset: int, missing: int) -> int:
        """Returns the number of records received, after checking that none was skipped."""
        messages = consumer.consume(min(missing, _CONSUMED_MAX), _TIMEOUT_S)
        if not messages or messages[-1].offset() != offset + len(messages) - 1:
            errors = [str(error) for message in messages if (error := message.error())]
            raise ClusterFailed(f"{self.name}: records from {offset} on are missing: {errors}")
        return len(messages)

    def _new_topic(self, name: str, partitions: int) -> NewTopic:
        if self._fsync is None:
            return NewTopic(name, partitions, NODES)
        config = {"min.insync.replicas": "2"} | ({"flush.messages": "1"} if self._fsync else {})
        if partitions > 1:
            return NewTopic(name, partitions, NODES, config=config)
        # The same broker leads every topic, so that the warm-up compiles its code paths.
        return NewTopic(name, 1, replica_assignment=[list(range(NODES))], config=config)

    @contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except KafkaException as error:
            raise ClusterFailed(f"{self.name}: {error}") from error


class _Publisher:
    def __init__(self, producer: Producer, topic: str) -> None:
        self._producer = producer
        self._topic = topic
        self._unconfirmed = 0

    def send(self, body: bytes, count: int) -> None:
        for _ in range(count):
            self._producer.produce(self._topic, body, on_delivery=self._on_delivery)
        self._unconfirmed += count

    async def wait(self, unconfirmed_max: int) -> None:
        while self._unconfirmed > unconfirmed_max:
            # Polling blocks the otherwise idle event loop. A thread would add to Kafka's latency.
            if not self._producer.poll(_POLL_S):
                await asyncio.sleep(0)

    def _on_delivery(self, error: object, _message: object) -> None:
        if error is not None:
            raise KafkaException(error)
        self._unconfirmed -= 1

"""Drives Kafka through confluent-kafka."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench.cluster import ClusterFailed
from bench.compare.driver import NODES, ConfirmedPublisher


class KafkaDriver:
    def __init__(self, servers: str, *, fsync: bool) -> None:
        self.name = "Kafka, fsync" if fsync else "Kafka, no fsync"
        self._client = {"bootstrap.servers": servers, "socket.nagle.disable": True, "log_level": 3}
        self._topic = {"min.insync.replicas": "2"} | ({"flush.messages": "1"} if fsync else {})

    @asynccontextmanager
    async def publisher(self, queue: str, *, linger_ms: int) -> AsyncIterator[ConfirmedPublisher]:
        admin = AdminClient(self._client)
        # The same broker leads every topic, so that the warm-up compiles its code paths.
        topic = NewTopic(queue, 1, replica_assignment=[list(range(NODES))], config=self._topic)
        settings = {"acks": "all", "enable.idempotence": True, "linger.ms": linger_ms}
        try:
            await asyncio.wrap_future(admin.create_topics([topic])[queue])
            yield _Publisher(Producer(self._client | settings), queue)
            await asyncio.wrap_future(admin.delete_topics([queue])[queue])
        except KafkaException as error:
            raise ClusterFailed(f"Kafka: {error}") from error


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
            if not self._producer.poll(0.1):
                await asyncio.sleep(0)

    def _on_delivery(self, error: object, _message: object) -> None:
        if error is not None:
            raise KafkaException(error)
        self._unconfirmed -= 1

"""Runs transactions through confluent-kafka, against Kafka or quorumq's Kafka listener."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from time import perf_counter, sleep
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from bench.cluster import ClusterFailed
from bench.usage import CpuMeter

_TIMEOUT_S = 60.0
_RETRY_S = 0.1
_CONSUMED_MAX = 1_000
# A constant id keeps the same broker as the coordinator, so that the warm-up compiles its code.
_NAME = "bench-transactions"
_CONSUMER = {
    "group.id": _NAME,
    "enable.auto.commit": False,
    "auto.offset.reset": "earliest",
    "isolation.level": "read_committed",
    "fetch.queue.backoff.ms": 10,
}


class KafkaTransactions:
    """Implements TransactionalWriter. Its calls block, and raise KafkaException."""

    def __init__(
        self, client: Mapping[str, Any], topic: str, cpu: CpuMeter, *, linger_ms: int
    ) -> None:
        self._client = dict(client)
        self._topic = topic
        self._cpu = cpu
        self._producer = Producer(
            self._client | {"transactional.id": _NAME, "linger.ms": linger_ms}
        )
        self._producer.init_transactions(_TIMEOUT_S)
        self._producer.list_topics(topic, _TIMEOUT_S)

    def create_offsets_topic(self) -> None:
        """Makes Kafka create its internal topic for offsets, which it does at the first use."""
        consumer = Consumer(self._client | _CONSUMER)
        try:
            deadline = perf_counter() + _TIMEOUT_S
            while perf_counter() < deadline:
                with suppress(KafkaException):  # The coordinator refuses until it has loaded.
                    consumer.committed([TopicPartition(self._topic, 0)], _TIMEOUT_S)
                    return
                sleep(_RETRY_S)
        finally:
            consumer.close()

    def commit_one(self, body: bytes) -> None:
        self._producer.begin_transaction()
        self._producer.produce(self._topic, body)
        self._producer.commit_transaction(_TIMEOUT_S)

    def transform_rate(self, source: str, records: int, interval_s: float) -> float:
        consumer = Consumer(self._client | _CONSUMER)
        try:
            consumer.subscribe([source])
            # Joining the group and finding the coordinators are not part of the measurement.
            done = untimed = self._transform(consumer, 1, interval_s)
            self._cpu.start()
            began = perf_counter()
            while done < records:
                done += self._transform(consumer, records - done, interval_s)
            seconds = perf_counter() - began
            self._cpu.stop(records - untimed)
        finally:
            consumer.close()
        if (stored := self._count_committed()) != records:
            raise ClusterFailed(f"{records} records were transformed, but {stored} are readable")
        return (records - untimed) / seconds

    def _transform(self, consumer: Consumer, records_max: int, interval_s: float) -> int:
        """Runs one transaction, and returns the number of its records."""
        producer, topic, done = self._producer, self._topic, 0
        producer.begin_transaction()
        commit_at = perf_counter() + interval_s
        while done < records_max and perf_counter() < commit_at:
            messages = _consume(consumer, min(records_max - done, _CONSUMED_MAX))
            for message in messages:
                if (value := message.value()) is None:
                    raise ClusterFailed(f"the input cannot be read: {message.error()}")
                while True:
                    try:
                        producer.produce(topic, value[::-1])
                        break
                    except BufferError:
                        producer.poll(0.001)
            done += len(messages)
        positions = consumer.position(consumer.assignment())
        group = consumer.consumer_group_metadata()
        producer.send_offsets_to_transaction(positions, group, _TIMEOUT_S)
        producer.commit_transaction(_TIMEOUT_S)
        return done

    def _count_committed(self) -> int:
        consumer = Consumer(self._client | _CONSUMER | {"enable.partition.eof": True})
        try:
            consumer.assign([TopicPartition(self._topic, 0, 0)])
            stored, deadline = 0, perf_counter() + _TIMEOUT_S
            while perf_counter() < deadline:
                for message in consumer.consume(_CONSUMED_MAX, 0.1):
                    if (error := message.error()) is None:
                        stored += 1
                    elif error.code() == KafkaError._PARTITION_EOF:
                        return stored
            return stored
        finally:
            consumer.close()


def _consume(consumer: Consumer, count: int) -> list[Message]:
    if messages := consumer.consume(count, _TIMEOUT_S):
        return messages
    raise ClusterFailed(f"no input arrived in {_TIMEOUT_S:g} s")

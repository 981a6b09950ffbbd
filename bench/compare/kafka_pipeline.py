"""Runs a Kafka pipeline: compressed JSON events with keys and headers, on several partitions."""

from __future__ import annotations

import asyncio
import json
from functools import cache
from itertools import cycle, islice
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from bench.cluster import ClusterFailed

PARTITIONS = 6
_LINGER_MS = 100
_DIFFERENT_EVENTS = 10_000  # more than a batch holds, so that compression finds no repeated event
_BURST_RECORDS = 1_000
_TIMEOUT_S = 60.0
_POLL_S = 0.01


class _Event(NamedTuple):
    key: bytes
    value: bytes
    headers: list[tuple[str, Any]]


class KafkaPipeline:
    """Writes and reads one topic. `consumer` has the settings that only consumers need."""

    def __init__(
        self, client: dict[str, Any], consumer: dict[str, Any], topic: str, codec: str
    ) -> None:
        self._consumer_settings = client | consumer
        self._topic = topic
        self._events = _events()
        settings = {
            "enable.idempotence": True,
            "compression.type": codec,
            "linger.ms": _LINGER_MS,
            "delivery.report.only.error": True,
            "on_delivery": _raise_failure,
        }
        self._producer = Producer(client | settings)

    async def produce(self, records: int) -> None:
        for number, event in enumerate(islice(cycle(self._events), records)):
            while not self._offer(event):
                self._producer.poll(_POLL_S)
                await asyncio.sleep(0)
            if number % _BURST_RECORDS == 0:
                await asyncio.sleep(0)
        if unconfirmed := self._producer.flush(_TIMEOUT_S):
            raise ClusterFailed(f"{unconfirmed} records of {self._topic} were not confirmed")

    def _offer(self, event: _Event) -> bool:
        """Returns False if the producer's queue is full."""
        try:
            self._producer.produce(self._topic, event.value, event.key, headers=event.headers)
        except BufferError:
            return False
        return True

    async def fetch(self, records: int) -> None:
        consumer = Consumer(self._consumer_settings)
        try:
            consumer.assign([TopicPartition(self._topic, n, 0) for n in range(PARTITIONS)])
            while records:
                messages = consumer.consume(min(records, _BURST_RECORDS), _TIMEOUT_S)
                if not messages or messages[-1].error():
                    raise ClusterFailed(f"{records} records of {self._topic} are missing")
                records -= len(messages)
                await asyncio.sleep(0)
        finally:
            consumer.close()


def _raise_failure(error: object, _message: object) -> None:
    raise KafkaException(error)


@cache
def _events() -> list[_Event]:
    random = Random(0)
    return [_shipment(random) for _ in range(_DIFFERENT_EVENTS)]


def _shipment(random: Random) -> _Event:
    """Returns an event of about 500 bytes."""
    parcels = [
        {
            "barcode": str(random.randrange(10**12)),
            "grams": random.randrange(30_000),
            "state": random.choice(("packed", "loaded", "delivered")),
        }
        for _ in range(random.randint(3, 9))
    ]
    shipment = {"shipment": str(UUID(int=random.getrandbits(128))), "parcels": parcels}
    headers = [("content-type", b"application/json"), ("trace-id", random.randbytes(16).hex())]
    return _Event(b"depot-%d" % random.randrange(10_000), json.dumps(shipment).encode(), headers)

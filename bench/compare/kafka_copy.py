"""Copies a backlog out of Kafka, with a mirror and with MirrorMaker 2.

MirrorMaker writes to another topic of the same cluster, with three replicas and without fsync.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Any
from uuid import uuid4

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from bench.compare.driver import NODES, NamedDriver
from bench.compare.processes import spawned
from bench.usage import CpuMeter
from quorumq import connect
from quorumq.errors import TopicNotFound

PARTITIONS, RECORD_BYTES = 6, 100
_RECORDS_PER_S = 400_000  # The backlog has so many for each second of a measurement.
_UNMEASURED_SHARE = 0.25  # Until it is copied, the processes start and warm up.
_POLL_S, _TIMEOUT_S = 0.1, 10.0

_Count = Callable[[], Awaitable[int]]


@dataclass
class Copier:
    """Implements NamedDriver."""

    name: str
    bootstrap: str
    cpu: CpuMeter = field(init=False)

    def __post_init__(self) -> None:
        # The CPU is not measured, because MirrorMaker's source and target are the same processes.
        self.cpu = CpuMeter(list)

    def copying(self, topic: str) -> AbstractAsyncContextManager[_Count]:
        """Yields a function that counts the copied records."""
        raise NotImplementedError


@dataclass
class Mirror(Copier):
    servers: str

    @asynccontextmanager
    async def copying(self, topic: str) -> AsyncIterator[_Count]:
        async def count() -> int:
            with suppress(TopicNotFound):
                partitions = (await client.admin.describe_topic(topic)).partitions
                return sum(partition.record_count for partition in partitions)
            return 0

        async with await connect(self.servers) as client:
            await client.mirrors.create_mirror(topic, f"kafka://{self.bootstrap}", pattern=topic)
            yield count
            await client.mirrors.delete_mirror(topic, delete_topics=True)


@dataclass
class MirrorMaker(Copier):
    installation: Path
    folder: Path

    @asynccontextmanager
    async def copying(self, topic: str) -> AsyncIterator[_Count]:
        settings = {
            "clusters": "a, b",
            "a.bootstrap.servers": self.bootstrap,
            "b.bootstrap.servers": self.bootstrap,
            "a->b.enabled": "true",
            "topics": topic,
            "tasks.max": 2,
            "replication.factor": NODES,
            "emit.heartbeats.enabled": "false",
        }
        config = self.folder / "mirror-maker.properties"
        config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        java = [
            "java",
            "-Xmx1G",
            "-Djava.net.preferIPv4Stack=true",
            "-cp",
            f"{self.installation}/*",
        ]
        command = [*java, "org.apache.kafka.connect.mirror.MirrorMaker", str(config)]
        consumer = Consumer(
            {"bootstrap.servers": self.bootstrap, "group.id": topic, "log_level": 2}
        )

        def count() -> int:
            with suppress(KafkaException):
                if f"a.{topic}" in consumer.list_topics(timeout=_TIMEOUT_S).topics:
                    places = (TopicPartition(f"a.{topic}", n) for n in range(PARTITIONS))
                    return sum(consumer.get_watermark_offsets(p, _TIMEOUT_S)[1] for p in places)
            return 0

        try:
            with spawned([*command, "--clusters", "b"], config.with_suffix(".log"), {}):
                yield lambda: asyncio.to_thread(count)
        finally:
            consumer.close()


async def copy_rate(copier: NamedDriver, seconds: float) -> float:
    """Returns the records per second at which a new backlog is copied."""
    assert isinstance(copier, Copier)
    topic, records = uuid4().hex, round(_RECORDS_PER_S * seconds)
    await asyncio.to_thread(_fill, copier.bootstrap, topic, records)
    async with copier.copying(topic) as count:

        async def reach(wanted: float) -> tuple[int, float]:
            while (copied := await count()) < wanted:  # noqa: ASYNC110 (another process copies)
                await asyncio.sleep(_POLL_S)
            return copied, perf_counter()

        first, began = await reach(records * _UNMEASURED_SHARE)
        last, ended = await reach(records)
    return (last - first) / (ended - began)


def _fill(bootstrap: str, topic: str, records: int) -> None:
    settings: dict[str, Any] = {"bootstrap.servers": bootstrap, "log_level": 2}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(topic, PARTITIONS, NODES)])[topic].result()
    producer = Producer(settings | {"enable.idempotence": True, "linger.ms": 20})
    body = os.urandom(RECORD_BYTES)
    for number in range(records):
        while True:
            try:
                producer.produce(topic, body, partition=number * PARTITIONS // records)
                break
            except BufferError:
                producer.poll(0.01)
    producer.flush()

"""Runs share consumers of confluent-kafka, against Kafka or quorumq's Kafka listener."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from threading import Event, Lock
from time import perf_counter
from types import TracebackType
from typing import Any, Self

from confluent_kafka import ShareConsumer

from bench.cluster import ClusterFailed

# A constant name keeps the same broker as the coordinator, so that the warm-up compiles its code.
SHARE_GROUP = "bench-shares"
_POLL_S = 0.05


class ShareConsumers:
    """Runs a thread for each consumer, with default settings and so implicit acknowledgements.

    A consumer counts as `joined` when it has received a record, and then rests until `drain_rate`.
    """

    def __init__(self, client: Mapping[str, Any], topic: str, count: int) -> None:
        self.joined = 0
        self._settings = {**client, "group.id": SHARE_GROUP}
        self._topic = topic
        self._lock, self._started, self._ended = Lock(), Event(), Event()
        self._received = 0
        self._progress: list[tuple[int, float]] = []
        self._pool = ThreadPoolExecutor(count)
        self._threads = [self._pool.submit(self._consume) for _ in range(count)]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._ended.set()
        self._started.set()
        self._pool.shutdown()

    def check(self) -> None:
        """Raises the KafkaException of a consumer that has failed."""
        for thread in self._threads:
            if thread.done():
                thread.result()

    async def drain_rate(self, records: int) -> float:
        """Takes the number of all records in the topic. Returns the records per second of the
        middle 80%, which excludes the consumers' start and uneven finish."""
        self._started.set()
        while self._received < records:
            self.check()
            await asyncio.sleep(_POLL_S)
        if self._received > records:
            raise ClusterFailed(f"{records} records were delivered {self._received} times")
        timed = [one for one in self._progress if records // 10 <= one[0] <= records * 9 // 10]
        if len(timed) < 2:
            raise ClusterFailed(f"{records} records are too few to be timed")
        (first, began), (last, ended) = timed[0], timed[-1]
        return (last - first) / (ended - began)

    def _consume(self) -> None:
        with ShareConsumer(self._settings) as consumer:
            consumer.subscribe([self._topic])
            while not (self._ended.is_set() or self._poll(consumer)):
                pass
            consumer.commit_sync()
            with self._lock:
                self.joined += 1
            self._started.wait()
            while not self._ended.is_set():
                self._poll(consumer)

    def _poll(self, consumer: ShareConsumer) -> int:
        if count := len(consumer.poll(_POLL_S)):
            with self._lock:
                self._received += count
                self._progress.append((self._received, perf_counter()))
        return count

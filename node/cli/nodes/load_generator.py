"""Generates and measures the load of `quorumq bench`."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.cli.framework import failures
from quorumq import Consumer, Producer

SEQUENCE_BYTES = 8


@dataclass(frozen=True, slots=True)
class LoadProfile:
    """Each of `concurrency` senders sends `batch` records and waits for them to complete."""

    seconds: float
    warmup_s: float
    record_bytes: int
    batch: int
    concurrency: int
    rate: float | None
    timeout_s: float


class LatencyCounts:
    """Counts latencies rounded to three significant digits, so that memory use is bounded."""

    def __init__(self) -> None:
        self._counts: Counter[float] = Counter()

    def add(self, seconds: float) -> None:
        self._counts[float(f"{seconds * 1000:.3g}")] += 1

    def percentile_ms(self, percent: int) -> float | None:
        """Returns the nearest-rank percentile, or None if there are no samples."""
        seen = 0
        total = self._counts.total()
        for latency_ms in sorted(self._counts):
            seen += self._counts[latency_ms]
            if seen * 100 >= total * percent:
                return latency_ms
        return None


class LoadGenerator:
    """Runs one load profile.

    A batch is complete when the cluster has acknowledged it and the consumer, if there is one, has
    received all of its records. Each value begins with a sequence number for that purpose.
    """

    def __init__(
        self, profile: LoadProfile, producer: Producer, consumer: Consumer | None, partitions: int
    ) -> None:
        self._profile = profile
        self._producer = producer
        self._consumer = consumer
        self._partitions = partitions
        self._padding = os.urandom(profile.record_bytes - SEQUENCE_BYTES)
        self._next_sequence = 0
        # By batch number: the sequence numbers not received yet, and an event for the last one.
        self._undelivered: dict[int, tuple[set[int], asyncio.Event]] = {}

    async def run(self) -> dict[str, float | None]:
        """Returns throughput and latency. Raises QuorumqError or CommandFailed."""
        async with TaskGroup("bench") as tasks:
            if self._consumer is not None:
                tasks.start(self._consume(self._consumer), name="consumer")
            await self._measure(self._profile.warmup_s)
            result = await self._measure(self._profile.seconds)
            tasks.cancel()
        return result

    async def _measure(self, seconds: float) -> dict[str, float | None]:
        profile = self._profile
        latencies = LatencyCounts()
        began = time.monotonic()
        records = 0

        async def send_batches() -> None:
            nonlocal records
            while (now := time.monotonic()) < began + seconds:
                due = now if profile.rate is None else began + records / profile.rate
                if due >= began + seconds:
                    await asyncio.sleep(began + seconds - now)
                    return
                records += profile.batch
                await asyncio.sleep(due - now)
                # Measuring from the scheduled time includes the delay that a stall causes.
                due = min(due, time.monotonic())
                await self._send_batch()
                latencies.add(time.monotonic() - due)

        async with TaskGroup("senders") as tasks:
            for number in range(profile.concurrency):
                tasks.start(send_batches(), name=str(number))
        elapsed_s = time.monotonic() - began
        return {
            "seconds": round(elapsed_s, 3),
            "records": records,
            "records_per_s": round(records / elapsed_s),
            "bytes_per_s": round(records * profile.record_bytes / elapsed_s),
            "latency_p50_ms": latencies.percentile_ms(50),
            "latency_p99_ms": latencies.percentile_ms(99),
            "latency_max_ms": latencies.percentile_ms(100),
        }

    async def _send_batch(self) -> None:
        sequences = range(self._next_sequence, self._next_sequence + self._profile.batch)
        self._next_sequence = sequences.stop
        number = sequences.start // self._profile.batch
        delivered = asyncio.Event()
        if self._consumer is not None:
            self._undelivered[number] = (set(sequences), delivered)
        partition = number % self._partitions
        futures = {}
        for sequence in sequences:
            value = sequence.to_bytes(SEQUENCE_BYTES) + self._padding
            future = await self._producer.put(value, partition=partition)
            futures[future.batch] = future
        for future in futures.values():
            await future
        if self._consumer is None:
            return
        try:
            async with asyncio.timeout(self._profile.timeout_s):
                await delivered.wait()
        except TimeoutError:
            message = f"stored records were not delivered within {self._profile.timeout_s:g} s"
            raise failures.CommandFailed("TIMEOUT", message) from None
        del self._undelivered[number]

    async def _consume(self, consumer: Consumer) -> None:
        while records := await consumer.getmany(self._profile.batch * self._profile.concurrency):
            for record in records:
                record.ack()
                sequence = int.from_bytes((record.value or b"")[:SEQUENCE_BYTES])
                # A redelivered record may belong to a batch that is already complete.
                if pending := self._undelivered.get(sequence // self._profile.batch):
                    missing, delivered = pending
                    missing.discard(sequence)
                    if not missing:
                        delivered.set()

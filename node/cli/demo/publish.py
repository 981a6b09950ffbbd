"""Publishes the source, and measures how a killed leader delays the acknowledgements.

Each record is a line of a Python module, keyed by the module's name. One producer sends all lines
of a module, which keeps them in order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from node.cli.demo.source import Source
from quorumq import Client, RecordFuture

PRODUCERS = 3
_WATCH_EVERY = 64  # One record in this many is timed.
_PAUSE_EVERY = 256  # After this many records, a producer waits for room in its buffer.
_BUFFER_BYTES = 1 << 20  # small, so that latency is the broker's and not that of a full buffer


class Acknowledgements:
    """Times a sample of the records. Times are in seconds on the event loop's clock."""

    def __init__(self) -> None:
        self.latencies_ms: list[float] = []
        self.recovered = asyncio.Event()  # every partition that lost its leader has a new one
        self._killed_at = 0.0
        self._last: dict[int, float] = {}  # The time of each partition's latest acknowledgement.
        # For the partitions that lost their leader: the longest gap between acknowledgements, and
        # the set of those that have no new leader yet.
        self._gaps_s: dict[int, float] = {}
        self._silent: dict[int, None] = {}

    def add(self, partition: int, *, sent_at: float, now: float) -> None:
        self.latencies_ms.append((now - sent_at) * 1000)
        if partition in self._gaps_s:
            gap = now - self._last[partition]
            self._gaps_s[partition] = max(self._gaps_s[partition], gap)
            if sent_at >= self._killed_at and partition in self._silent:
                # The record was sent after the kill, so a new leader has stored it.
                del self._silent[partition]
                if not self._silent:
                    self.recovered.set()
        self._last[partition] = now

    def killed(self, partitions: Iterable[int], *, now: float) -> None:
        """The leader of these partitions was killed just now."""
        self._killed_at = now
        for partition in partitions:
            self._gaps_s[partition] = 0.0
            self._silent[partition] = None
            self._last[partition] = now

    def longest_gap_ms(self) -> float:
        return max(self._gaps_s.values(), default=0.0) * 1000

    def percentile_ms(self, percent: float) -> float:
        ordered = sorted(self.latencies_ms)
        return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]


class Published:
    """Counts acknowledged records, and sets `under_way` when they reach the given number."""

    def __init__(self, *, under_way: int) -> None:
        self.acknowledged = 0
        self.under_way = asyncio.Event()
        self._under_way = under_way

    def acknowledge(self, count: int) -> None:
        self.acknowledged += count
        if self.acknowledged >= self._under_way:
            self.under_way.set()


async def publish(
    client: Client,
    topic: str,
    source: Source,
    share: int,
    published: Published,
    acknowledgements: Acknowledgements,
) -> None:
    """Publishes every PRODUCERS-th module from number `share` on, and waits for all
    acknowledgements. Raises the first failure."""
    loop = asyncio.get_running_loop()

    def on_stored(sent_at: float, future: RecordFuture) -> None:
        if future.exception() is None:  # Otherwise `flush` raises it.
            acknowledgements.add(future.result().partition, sent_at=sent_at, now=loop.time())
            published.acknowledge(_WATCH_EVERY)

    async with client.producer(topic, buffer_bytes_max=_BUFFER_BYTES) as producer:
        sent = 0
        for name in sorted(source.modules)[share::PRODUCERS]:
            for line in source.modules[name]:
                future = producer.send(line, key=name)
                sent += 1
                if sent % _WATCH_EVERY == 0:
                    future.add_done_callback(partial(on_stored, loop.time()))
                if sent % _PAUSE_EVERY == 0:
                    await producer.ready()
        await producer.flush()
        published.acknowledge(sent % _WATCH_EVERY)

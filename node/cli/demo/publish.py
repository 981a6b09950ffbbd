"""Producers: each has its share of the modules, so a key has one producer and with it one order."""

from __future__ import annotations

import asyncio

from node.cli.demo.outage import Acknowledgements
from node.cli.demo.source import Source
from quorumq import Client, RecordFuture

PRODUCERS = 3
_WATCH_EVERY = 64  # records: one of so many has its acknowledgement watched
_PAUSE_EVERY = 256
_BUFFER_BYTES = 1 << 20  # small, so that latency is the broker's and not that of a full buffer


class Published:
    """By all producers. `acknowledged` lags by what is not watched until the flush. `under_way`:
    some records are, so many as were given."""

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
    """Every PRODUCERS-th module beginning with number `share`; returns when all of its lines are
    acknowledged. Raises the first failure."""
    loop = asyncio.get_running_loop()
    async with client.producer(topic, buffer_bytes_max=_BUFFER_BYTES) as producer:
        unwatched = since_pause = 0
        for name in sorted(source.modules)[share::PRODUCERS]:
            for line in source.modules[name]:
                future = producer.send(line, key=name)
                unwatched += 1
                if unwatched == _WATCH_EVERY:
                    future.add_done_callback(_Watched(loop, acknowledgements, published))
                    unwatched = 0
                since_pause += 1
                if since_pause == _PAUSE_EVERY:
                    since_pause = 0
                    await producer.ready()
        await producer.flush()
        published.acknowledge(unwatched)


class _Watched:
    """Stands for the _WATCH_EVERY records up to its own."""

    __slots__ = ("_acknowledgements", "_loop", "_published", "_sent_at")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        acknowledgements: Acknowledgements,
        published: Published,
    ) -> None:
        self._loop = loop
        self._acknowledgements = acknowledgements
        self._published = published
        self._sent_at = loop.time()

    def __call__(self, future: RecordFuture) -> None:
        if future.exception() is None:  # else flush raises it
            partition = future.result().partition
            self._acknowledgements.add(partition, sent_at=self._sent_at, now=self._loop.time())
            self._published.acknowledge(_WATCH_EVERY)

"""Producers: each has its share of the modules, so a key has one producer and with it one order."""

from __future__ import annotations

import asyncio
from functools import partial

from node.cli.demo.outage import Acknowledgements
from node.cli.demo.source import Source
from quorumq import Client, RecordFuture

PRODUCERS = 3
_WATCH_EVERY = 64  # records: one of so many has its acknowledgement watched
_PAUSE_EVERY = 256
_BUFFER_BYTES = 1 << 20  # small, so that latency is the broker's and not that of a full buffer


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
    """Every PRODUCERS-th module beginning with number `share`; returns when all of its lines are
    acknowledged. Raises the first failure."""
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

"""Workers of a queue and a consumer of a stream, which know how often each record has to come."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Self

from cluster.tasks import TaskGroup
from quorumq import Client
from tests.integration.watching import until_none

PARTITIONS = 3
_FATES = 10  # of so many records, one is retried once and one is given up
_RETRIED, _GIVEN_UP = 1, 2


class QueueLoad:
    """The values of records are their numbers."""

    def __init__(self, client: Client, topic: str, *, pause_s: float = 0.0) -> None:
        """`pause_s` after every ten records leaves processor time for nodes that start."""
        self._pause_s = pause_s
        self.dead_letter_topic = f"{topic}-dead"
        self.given_up: list[int] = []
        self._client = client
        self._topic = topic
        self.sent = 0
        self._streamed: list[int] = []
        self._counts: dict[int, list[tuple[int, int]]] = defaultdict(list)  # deliveries, failures
        self._ending = asyncio.Event()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Creates the topics, and the subscriptions `queue` and `stream`. One record is held all
        the time. In the end nothing is lost, and nothing came that was not asked for."""
        client, admin, topic = self._client, self._client.admin, self._topic
        for name in (topic, self.dead_letter_topic):
            await admin.create_topic(name, partitions=PARTITIONS)
        await admin.create_subscription(topic, "stream", kind="stream")
        await admin.create_subscription(
            topic, "queue", kind="queue", dead_letter_topic=self.dead_letter_topic
        )
        async with (
            client.consumer(topic, "queue", window_records=1) as slow,
            TaskGroup("load") as tasks,
        ):
            producing = tasks.start(self._produce(), name="producer")
            held = await anext(slow)
            slow.stop()
            tasks.start(self._stream(), name="stream")
            for number in range(2):
                tasks.start(self._work(), name=f"worker {number}")
            await self.progress()
            yield self
            self._ending.set()
            await producing
            held.ack()
            await held.settled()
            await until_none(self._unsettled)
            tasks.cancel()
        await self._check(held=int(held.value or b""))

    async def progress(self, records: int = 300) -> None:
        """Until the workers had so many more."""
        goal = len(self._counts) + records

        async def missing() -> int:
            return max(0, goal - len(self._counts))

        await until_none(missing)

    async def _produce(self) -> None:
        async with self._client.producer(self._topic) as producer:
            while not self._ending.is_set():
                for _ in range(_FATES):
                    producer.send(b"%d" % self.sent, partition=self.sent % PARTITIONS)
                    self.sent += 1
                await producer.flush()
                await asyncio.sleep(self._pause_s)

    async def _work(self) -> None:
        async with self._client.consumer(self._topic, "queue") as consumer:
            async for record in consumer:
                number = int(record.value or b"")
                self._counts[number].append((record.delivery_count, record.failed_attempts))
                if number % _FATES == _GIVEN_UP:
                    self.given_up.append(number)
                    record.dead_letter(reason="poison")
                elif number % _FATES == _RETRIED and not record.failed_attempts:
                    record.retry(delay_ms=100)
                else:
                    record.ack()

    async def _stream(self) -> None:
        async with self._client.consumer(self._topic, "stream") as consumer:
            async for record in consumer:
                self._streamed.append(int(record.value or b""))
                record.ack()

    async def _unsettled(self) -> list[object]:
        admin = self._client.admin
        told = [await admin.describe_subscription(self._topic, s) for s in ("queue", "stream")]
        rows = [row for one in told for row in one.partitions]
        return [row for row in rows if row.HasField("error") or row.ack_floor < row.next_offset]

    async def _check(self, *, held: int) -> None:
        assert sorted(self._streamed) == list(range(self.sent))
        assert self._counts == {
            number: [(1, 0), (2, 1)] if number % _FATES == _RETRIED else [(1, 0)]
            for number in range(self.sent)
            if number != held
        }
        letters = self._client.reader(self.dead_letter_topic, follow=False)
        assert sorted([int(one.value or b"") async for one in letters]) == sorted(self.given_up)

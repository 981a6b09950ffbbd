"""Adds partitions to a topic while its producers, consumers and a reader stay open."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from itertools import groupby
from typing import Any, ClassVar

import quorumq
from jepsen.clients.consumers import LibrarySession, SessionClient
from jepsen.clients.log import POLL_TIMEOUT_S
from jepsen.workloads.consuming import QueueWorkload
from jepsen.workloads.workload import LIBRARY, ProcessEnded, retry, together
from quorumq.v1.admin_pb2 import SubscriptionConfig

FIRST_PARTITIONS, PARTITIONS_MAX = 2, 16
KEYS = 200
RUN_LENGTH = 8  # Consecutive records share a key, so that a producer has several in flight.
PAUSE_S = (2.0, 6.0)  # between growths; it rises with the number of partitions
GROW_TIMEOUT_S = 10.0
LAST_GROWTH_S = 40.0
LOOK_S = 0.1


class GrowthWorkload(QueueWorkload):
    """Consumes through a queue that is ordered by key. Sessions end only because of faults.

    The topic grows once more after the last fault, so that even a run that was mostly unavailable
    uses a new partition.
    """

    client = LIBRARY
    topic = "growth"
    settings = SubscriptionConfig(ordered_by_key=True)
    sessions = 3
    deliveries_max = 10**9

    async def set_up(self) -> None:
        self.partitions = FIRST_PARTITIONS
        self._ending = asyncio.Event()
        self._highest_delivered = self._highest_read = 0
        await super().set_up()

    async def run(self) -> None:
        await together(super().run(), self.keep_going(self._follow), self._keep_growing())

    def stop(self) -> None:
        self._ending.set()

    async def finish(self) -> None:
        async with await self.cluster.connect_as_root() as client:
            described = await retry(lambda: client.admin.describe_topic(self.topic))
        self.partitions = len(described.partitions)
        await super().finish()

    def _new_record(self, producer: int) -> dict[str, Any]:
        value = next(self._values)
        return {"value": value, "key": value // RUN_LENGTH % KEYS, "producer": producer}

    async def _receive(self, process: int, session: SessionClient, lease_ms: int) -> list[int]:
        assert isinstance(session, LibrarySession)
        values = await super()._receive(process, session, lease_ms)
        partitions = [session.held(value).partition for value in values]
        self._highest_delivered = max([self._highest_delivered, *partitions])
        return values

    async def _keep_growing(self) -> None:
        while not self._ending.is_set():
            pause_s = self.random.uniform(*PAUSE_S) * max(1, self.partitions / 6)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._ending.wait(), pause_s)
            if not self._ending.is_set() and self.partitions < PARTITIONS_MAX:
                self.partitions += (added := self.random.randint(1, 2))
                await self._grow(self.partitions - added)
        first_added = self.partitions
        self.partitions += 2
        with suppress(TimeoutError):  # The checker decides whether enough has happened.
            async with asyncio.timeout(LAST_GROWTH_S):
                while not await self._grow(first_added):  # noqa: ASYNC110
                    await asyncio.sleep(LOOK_S)
                while min(self._highest_delivered, self._highest_read) < first_added:  # noqa: ASYNC110
                    await asyncio.sleep(LOOK_S)
        super().stop()

    async def _grow(self, first_added: int) -> bool:
        """Returns whether the topic certainly has `self.partitions` partitions now."""
        wanted = {"from": first_added, "to": self.partitions}

        async def grow() -> dict[str, int]:
            async with (
                asyncio.timeout(GROW_TIMEOUT_S),
                await self.cluster.connect_as_root() as client,
            ):
                await client.admin.alter_topic(self.topic, partitions=self.partitions)
            return wanted

        try:
            await self.operate(self.recorder.new_process(), "grow", wanted, grow)
        except ProcessEnded:
            return False
        return True

    async def _follow(self) -> None:
        """Reads the whole topic from its beginning."""
        process = self.recorder.new_process()

        async def follow() -> list[object]:
            records: list[quorumq.Record] = []
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_TIMEOUT_S):
                    records = await reader.getmany()
            self._highest_read = max([self._highest_read, *(r.partition for r in records)])
            return [
                ["poll", {partition: [[r.offset, int(r.value or b"")] for r in run]}]
                for partition, run in groupby(records, lambda record: record.partition)
            ]

        async with await self.cluster.connect() as client, client.reader(self.topic) as reader:
            while not self.stopping:
                await self.operate(process, "follow", None, follow)


class GrowthGroupsWorkload(GrowthWorkload):
    """Consumes through a stream subscription."""

    topic = "growth-groups"
    kind = "stream"
    settings = SubscriptionConfig()
    shares: ClassVar[Mapping[str, float]] = {"settle": 1.0}

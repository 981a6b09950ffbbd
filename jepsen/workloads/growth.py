"""Adds partitions to a topic while its producers, consumers and a reader stay open."""

from __future__ import annotations

import asyncio
import time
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
REOPENING_S, FOLLOWING_S, LAST_GROWTH_S = 2.0, 8.0, 45.0
LOOK_S = 0.1
# Consumers reach an added partition only after all earlier records, so they must not fall behind.
BACKLOG_MAX = 1_000


class GrowthWorkload(QueueWorkload):
    """Consumes through a queue that is ordered by key. Sessions end only because of faults.

    If the faults kept open clients from using an added partition, the topic grows again after
    the last fault.
    """

    client = LIBRARY
    topic = "growth"
    settings = SubscriptionConfig(ordered_by_key=True)
    sessions = 3
    deliveries_max = 10**9

    async def set_up(self) -> None:
        self.partitions = FIRST_PARTITIONS
        self._ending = asyncio.Event()
        self._partitions_at_opening: dict[int, int] = {}  # by process or producer
        self._waiting_roles = {"producer", "consumer", "reader"}
        self._stored, self._received = 0, set[int]()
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
        self._note_use("consumer", process, [session.held(value).partition for value in values])
        self._received.update(values)
        return values

    async def _before_enqueue(self) -> None:
        while self._stored - len(self._received) > BACKLOG_MAX and not self.stopping:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)

    def _acknowledged(self, producer: int, partition: int) -> None:
        self._stored += 1
        self._note_use("producer", producer, [partition])

    def _note_use(self, role: str, client: int, partitions: list[int]) -> None:
        first_added = self._partitions_at_opening.setdefault(client, self.partitions)
        if any(partition >= first_added for partition in partitions):
            self._waiting_roles.discard(role)

    async def _keep_growing(self) -> None:
        while not self._ending.is_set():
            pause_s = self.random.uniform(*PAUSE_S) * max(1, self.partitions / 6)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._ending.wait()
            if not self._ending.is_set() and self.partitions < PARTITIONS_MAX:
                self.partitions += (added := self.random.randint(1, 2))
                await self._grow(self.partitions - added)
        with suppress(TimeoutError):  # The checker decides whether enough has happened.
            async with asyncio.timeout(LAST_GROWTH_S):
                await self._grow_until_followed()
        super().stop()

    async def _grow_until_followed(self) -> None:
        due = time.monotonic() + REOPENING_S
        while self._waiting_roles:
            if time.monotonic() > due:
                self.partitions += 2
                await self._grow(self.partitions - 2)
                due = time.monotonic() + FOLLOWING_S
            await asyncio.sleep(LOOK_S)

    async def _grow(self, first_added: int) -> None:
        wanted = {"from": first_added, "to": self.partitions}

        async def grow() -> dict[str, int]:
            async with (
                asyncio.timeout(GROW_TIMEOUT_S),
                await self.cluster.connect_as_root() as client,
            ):
                await client.admin.alter_topic(self.topic, partitions=self.partitions)
            return wanted

        with suppress(ProcessEnded):
            await self.operate(self.recorder.new_process(), "grow", wanted, grow)

    async def _follow(self) -> None:
        """Reads the whole topic from its beginning."""
        process = self.recorder.new_process()

        async def follow() -> list[object]:
            records: list[quorumq.Record] = []
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_TIMEOUT_S):
                    records = await reader.getmany()
            self._note_use("reader", process, [record.partition for record in records])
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

"""Runs the log, groups and compaction workloads through confluent-kafka."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import quorumq
from jepsen.clients.consumers import SessionClient
from jepsen.clients.enqueuers import Enqueuer
from jepsen.clients.kafka import KafkaLogClient, KafkaSender
from jepsen.clients.kafka_groups import KafkaOffsetReader, KafkaSession
from jepsen.clients.log import LogClient
from jepsen.workloads.compaction import CompactionWorkload
from jepsen.workloads.consuming import SUBSCRIPTION, GroupsWorkload, QueueWorkload
from jepsen.workloads.log import TOPIC, LogWorkload
from jepsen.workloads.workload import KAFKA, together

ASSIGNORS = ("range", "cooperative-sticky")
OBSERVE_S = 0.1


class KafkaLogWorkload(LogWorkload):
    client = KAFKA

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[LogClient]:
        client = KafkaLogClient(self.cluster.kafka_bootstrap, TOPIC)
        try:
            yield client
        finally:
            await client.close()


class _KafkaEnqueuing(QueueWorkload):
    client = KAFKA

    @asynccontextmanager
    async def _enqueuer(self) -> AsyncIterator[Enqueuer]:
        sender = KafkaSender(self.cluster.kafka_bootstrap, self.topic)
        try:
            yield sender
        finally:
            await sender.close()


class KafkaGroupsWorkload(_KafkaEnqueuing, GroupsWorkload):
    """The seed chooses eager or cooperative rebalancing. One process watches the offsets."""

    # A crash stalls a whole Kafka group, so there are fewer members and they stay longer.
    sessions = 3
    deliveries_max = 200

    async def set_up(self) -> None:
        self._assignor = self.random.choice(ASSIGNORS)
        await super().set_up()

    async def run(self) -> None:
        await together(super().run(), self.keep_going(self._observe))

    async def _subscribe(self, client: quorumq.Client) -> None:
        """A Kafka group is created by its first member."""

    async def _observe(self) -> None:
        process = self.recorder.new_process()
        async with self._offset_reader() as reader:
            while not self.stopping:
                await self.operate(process, "committed", None, reader.committed)
                await asyncio.sleep(OBSERVE_S)

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[SessionClient]:
        bootstrap = self.cluster.kafka_bootstrap
        session = KafkaSession(bootstrap, self.topic, SUBSCRIPTION, assignor=self._assignor)
        try:
            yield session
        finally:
            await session.crash()

    @asynccontextmanager
    async def _offset_reader(self) -> AsyncIterator[KafkaOffsetReader]:
        bootstrap = self.cluster.kafka_bootstrap
        reader = KafkaOffsetReader(bootstrap, self.topic, SUBSCRIPTION, self.partitions)
        try:
            yield reader
        finally:
            await reader.close()

    def _drain_session(self, client: quorumq.Client) -> AbstractAsyncContextManager[SessionClient]:
        return self._session()

    async def _is_empty(self, client: quorumq.Client) -> bool:
        ends = await self.end_offsets(self.topic)
        async with self._offset_reader() as reader:
            process = self.recorder.new_process()
            committed = await self.operate(process, "committed", None, reader.committed)
        return len(ends) == self.partitions and all(
            max(0, committed.get(partition, 0)) >= end for partition, end in ends.items()
        )


class KafkaCompactionWorkload(_KafkaEnqueuing, CompactionWorkload):
    """Writers and scanners use the Kafka protocol. The queue's consumers remain native."""

    async def _read_partition(self, partition: int) -> list[tuple[int, bytes]]:
        client = KafkaLogClient(self.cluster.kafka_bootstrap, self.topic)
        try:
            return await client.scan(partition)
        finally:
            await client.close()

"""Runs the log, queue, groups and compaction workloads through confluent-kafka."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import ClassVar

import quorumq
from jepsen.clients.consumers import SessionClient
from jepsen.clients.enqueuers import Enqueuer
from jepsen.clients.kafka import KafkaLogClient, KafkaSender
from jepsen.clients.kafka_groups import (
    SESSION_TIMEOUT_MS,
    KafkaOffsetReader,
    KafkaSession,
    KafkaShareSession,
    classic_member,
    configure_group,
)
from jepsen.clients.log import LogClient
from jepsen.workloads.compaction import CompactionWorkload
from jepsen.workloads.consuming import GroupsWorkload, QueueWorkload
from jepsen.workloads.log import TOPIC, LogWorkload
from jepsen.workloads.workload import KAFKA, together

ASSIGNORS = ("range", "cooperative-sticky")
SERVER_ASSIGNORS = ("uniform", "range")
OBSERVE_S = 0.1
HEARTBEAT_MS = 500


class KafkaLogWorkload(LogWorkload):
    """Most readers name a zone, and so fetch from a follower if it has one."""

    client = KAFKA

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[LogClient]:
        zones = [str(node.settings.get("zone", "")) for node in self.cluster.nodes.values()]
        zone = self.random.choice(["", *zones])
        client = KafkaLogClient(self.cluster.kafka_bootstrap, TOPIC, zone=zone)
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
    doubtful_ownership_ms = 0  # A commit proves nothing about a partition that is newer than this.

    async def set_up(self) -> None:
        self._member_settings = await self._prepare_group()
        await super().set_up()

    async def _prepare_group(self) -> Mapping[str, object]:
        """Returns the settings of the members."""
        return classic_member(self.random.choice(ASSIGNORS))

    async def run(self) -> None:
        await together(super().run(), self.keep_going(self._observe))

    async def _subscribe(self, client: quorumq.Client) -> None:
        """A Kafka group is created by its first member."""

    async def _settle(self, process: int, session: SessionClient, values: list[int]) -> None:
        """A successful commit proves that the member had kept its partitions until it began."""
        assert isinstance(session, KafkaSession)
        now_ns = self.recorder.now_ns()
        latest_ns = now_ns - self.doubtful_ownership_ms * 1_000_000
        owned = session.owned_since.items()
        spans = [[partition, since, now_ns] for partition, since in owned if since <= latest_ns]
        await super()._settle(process, session, values)
        if values:
            self.recorder.write(process, "invoke", "owned", None)
            self.recorder.write(process, "ok", "owned", spans)

    async def _observe(self) -> None:
        process = self.recorder.new_process()
        async with self._offset_reader() as reader:
            while not self.stopping:
                await self.operate(process, "committed", None, reader.committed)
                await asyncio.sleep(OBSERVE_S)

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[SessionClient]:
        bootstrap = self.cluster.kafka_bootstrap
        session = KafkaSession(
            bootstrap, self.topic, self.subscription, self._member_settings, self.recorder.now_ns
        )
        try:
            yield session
        finally:
            await session.crash()

    @asynccontextmanager
    async def _offset_reader(self) -> AsyncIterator[KafkaOffsetReader]:
        bootstrap = self.cluster.kafka_bootstrap
        reader = KafkaOffsetReader(bootstrap, self.topic, self.subscription, self.partitions)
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


class ConsumerGroupsWorkload(KafkaGroupsWorkload):
    """The members use `group.protocol=consumer`, and the seed chooses the broker's assignor."""

    topic = subscription = "consumer-groups"
    # A rebalance stops only the partitions that move, so members can come and go more often.
    sessions = 4
    deliveries_max = 100
    # librdkafka can take a partition although its heartbeat has just reported that it lacks it. It
    # then commits with the latest epoch until it has processed the revocation.
    doubtful_ownership_ms = 6 * HEARTBEAT_MS

    async def _prepare_group(self) -> Mapping[str, object]:
        await configure_group(self.cluster.kafka_bootstrap, self.subscription, _timing("consumer"))
        assignor = self.random.choice(SERVER_ASSIGNORS)
        return {"group.protocol": "consumer", "group.remote.assignor": assignor}


class ShareGroupsWorkload(_KafkaEnqueuing):
    """The members of a share group accept or release each record.

    The group takes over a queue without a delivery limit, so every record must be accepted.
    """

    topic = subscription = "share-groups"
    shares: ClassVar[Mapping[str, float]] = {"settle": 0.95, "release": 0.05}
    sessions = 4

    async def _subscribe(self, client: quorumq.Client) -> None:
        await super()._subscribe(client)
        await configure_group(self.cluster.kafka_bootstrap, self.subscription, _timing("share"))

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[SessionClient]:
        session = KafkaShareSession(self.cluster.kafka_bootstrap, self.topic, self.subscription)
        try:
            yield session
        finally:
            await session.crash()

    def _drain_session(self, client: quorumq.Client) -> AbstractAsyncContextManager[SessionClient]:
        return self._session()


def _timing(protocol: str) -> dict[str, int]:
    """With the default of 45 s, a crashed member would hold its partitions for most of a run."""
    return {
        f"{protocol}.session.timeout.ms": SESSION_TIMEOUT_MS,
        f"{protocol}.heartbeat.interval.ms": HEARTBEAT_MS,
    }


class KafkaCompactionWorkload(_KafkaEnqueuing, CompactionWorkload):
    """Writers and scanners use the Kafka protocol. The queue's consumers remain native."""

    async def _read_partition(self, partition: int) -> list[tuple[int, bytes]]:
        client = KafkaLogClient(self.cluster.kafka_bootstrap, self.topic)
        try:
            return await client.scan(partition)
        finally:
            await client.close()

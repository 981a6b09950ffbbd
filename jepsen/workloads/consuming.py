"""Work that is shared: records are enqueued, and consumers that come and go settle them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import partial
from itertools import count
from typing import Any, ClassVar, Literal

import quorumq
from jepsen.clients.consumers import (
    LEASE_MS,
    SHORT_LEASE_MS,
    LibrarySession,
    SessionClient,
    StubsSession,
)
from jepsen.clients.enqueuers import TIMEOUT_S, Enqueuer, LibraryEnqueuer, StubsEnqueuer
from jepsen.workloads.workload import STUBS, ProcessEnded, Workload, together
from quorumq.v1.admin_pb2 import SubscriptionConfig

SUBSCRIPTION = "workers"
DEAD_LETTERS = "dead-letters"
PROGRAMS, ENQUEUERS = 4, 25  # each program has so many processes, which share a producer
LATE = 0.02  # of the deliveries by stubs: they take longer to process than their leases last
CRASHES = 0.8  # in the time of the longest session; the process ends without a word
DRAIN_S = 300.0  # records of crashed consumers may be redelivered one at a time
DRAIN_RETRY_S = 0.2
RETRIES = SubscriptionConfig(retry_delay_ms=100, retry_delay_ms_max=1_000)


class QueueWorkload(Workload):
    """The others differ from it in a few things: `settings` are those of the subscription; `shares`
    tells how often consumers say what of a record; `keys` how many there are, and `delay_ms_max`
    how long a record may have to wait. There are `sessions` consumers at a time, and each ends
    after at most `deliveries_max` deliveries."""

    topic: ClassVar[str] = "queue"
    subscription: ClassVar[str] = SUBSCRIPTION
    kind: ClassVar[Literal["queue", "stream"]] = "queue"
    settings: ClassVar[SubscriptionConfig] = SubscriptionConfig()
    shares: ClassVar[Mapping[str, float]] = {"settle": 0.93, "retry": 0.04, "release": 0.03}
    keys: ClassVar[int] = 0
    delay_ms_max: ClassVar[int] = 0
    sessions: ClassVar[int] = 6
    deliveries_max: ClassVar[int] = 60

    async def set_up(self) -> None:
        self._values = count()
        self._has_delivered = asyncio.Event()
        async with await self.cluster.connect_as_root() as client:
            for topic in self._topics():
                await self.create_topic(client, topic)
            await self._subscribe(client)

    async def run(self) -> None:
        await together(
            *(self.keep_going(self._enqueue) for _ in range(PROGRAMS)),
            *(self.keep_going(self._consume) for _ in range(self.sessions)),
        )

    async def wait_until_working(self) -> None:
        """A Kafka group needs seconds to form, which the faults of a short run may never allow."""
        await self._has_delivered.wait()

    async def finish(self) -> None:
        # An indeterminate enqueue can still commit after the drain. It must not count as lost.
        ends = await self.end_offsets(self.topic)
        with suppress(ProcessEnded):  # the history says so, and the replicas say more
            await self._drain(self.recorder.new_process())
        for topic in self._topics():
            await self.read_replicas(topic, ends if topic == self.topic else None)

    def _topics(self) -> list[str]:
        letters = self.settings.dead_letter_topic
        return [self.topic, letters] if letters else [self.topic]

    async def _subscribe(self, client: quorumq.Client) -> None:
        config = SubscriptionConfig()
        config.CopyFrom(self.settings)
        if self.kind == "queue":
            config.MergeFrom(RETRIES)
        await client.admin.create_subscription(
            self.topic, self.subscription, kind=self.kind, start="earliest", config=config
        )

    def _new_record(self, producer: int) -> dict[str, Any]:
        """Returns the value of an `enqueue` by the producer with this number."""
        record = {"value": next(self._values)}
        if self.keys:
            record["key"] = self.random.randrange(self.keys)
        return record

    def _acknowledged(self, producer: int, partition: int) -> None:
        """Lets a subclass follow where records are stored."""

    async def _before_enqueue(self) -> None:
        """Lets a subclass slow down the producers."""

    async def _enqueue(self) -> None:
        producer = self.recorder.new_process()
        async with self._enqueuer() as enqueuer:

            async def enqueue_one(process: int) -> None:
                await self._before_enqueue()
                record = self._new_record(producer)
                delay_ms = self.random.randint(0, self.delay_ms_max) if self.delay_ms_max else 0
                if delay_ms:
                    record["due"] = self.recorder.now_ns() + delay_ms * 1_000_000

                async def enqueue() -> dict[str, Any]:
                    partition, offset = await enqueuer.enqueue(
                        record["value"],
                        key=record.get("key"),
                        delay_ms=delay_ms,
                        is_tombstone="tombstone_ms" in record,
                    )
                    self._acknowledged(producer, partition)
                    return {**record, "partition": partition, "offset": offset}

                await self.operate(process, "enqueue", record, enqueue)

            await self.share(enqueue_one, processes=ENQUEUERS, of=PROGRAMS * ENQUEUERS)

    @asynccontextmanager
    async def _enqueuer(self) -> AsyncIterator[Enqueuer]:
        if self.options.client == STUBS:
            stubs = self.stubs()
            try:
                yield StubsEnqueuer(stubs, self.topic)
            finally:
                await stubs.close()
            return
        timeout_ms = int(TIMEOUT_S * 1000)
        async with await self.cluster.connect() as client:
            producer = client.producer(self.topic, delivery_timeout_ms=timeout_ms)
            try:
                yield LibraryEnqueuer(await producer.start())
            finally:
                producer.abort()

    async def _consume(self) -> None:
        process = self.recorder.new_process()
        async with self._session() as session:
            try:
                for _ in range(self.random.randint(1, self.deliveries_max)):
                    values = await self._deliver(process, session)
                    if values and self.random.random() < CRASHES / self.deliveries_max:
                        raise ProcessEnded("with its hands full")
                    await self._settle(process, session, values)
                    if self.stopping:
                        break
                await self.operate(process, "close", None, session.close)
            except ProcessEnded:
                await session.crash()
                raise

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[SessionClient]:
        if self.options.client == STUBS:
            yield StubsSession(self.stubs(), self.topic, self.subscription)
            return
        async with await self.cluster.connect() as client:
            yield LibrarySession(client, self.topic, self.subscription)

    async def _receive(self, process: int, session: SessionClient, lease_ms: int) -> list[int]:
        deliver = partial(session.deliver, lease_ms=lease_ms)
        return await self.operate(process, "deliver", None, deliver)

    async def _deliver(self, process: int, session: SessionClient) -> list[int]:
        is_late = self.options.client == STUBS and self.random.random() < LATE
        values = await self._receive(process, session, SHORT_LEASE_MS if is_late else LEASE_MS)

        async def lapse() -> list[int]:
            await asyncio.sleep(SHORT_LEASE_MS / 1000 * self.random.uniform(1.0, 2.0))
            return values

        if values:
            self._has_delivered.set()
        if values and is_late:
            await self.operate(process, "lapse", values, lapse)
        return values

    async def _settle(self, process: int, session: SessionClient, values: list[int]) -> None:
        """Each in some way, those of one way together."""
        ways, weights = list(self.shares), list(self.shares.values())
        chosen = self.random.choices(ways, weights, k=len(values))
        for how in ways:
            some = [value for value, way in zip(values, chosen, strict=True) if way == how]
            if some:

                async def settle(how: str = how, some: list[int] = some) -> list[int]:
                    return await session.settle(how, some)

                await self.operate(process, how, some, settle)

    async def _drain(self, process: int) -> None:
        """Take what is left until the subscription itself says that nothing is."""

        async def drain() -> list[int]:
            async with asyncio.timeout(DRAIN_S):
                while True:
                    with suppress(ProcessEnded, quorumq.QuorumqError):
                        await self._consume_remaining()
                        return []
                    await asyncio.sleep(DRAIN_RETRY_S)

        await self.operate(process, "drain", None, drain)

    async def _consume_remaining(self) -> None:
        """Records each delivery separately, so that its time and order can be checked."""
        process = self.recorder.new_process()
        async with await self.cluster.connect() as client, self._drain_session(client) as session:
            while True:
                if values := await self._receive(process, session, LEASE_MS):
                    settle = partial(session.settle, "settle", values)
                    await self.operate(process, "settle", values, settle)
                elif await self._is_empty(client):
                    break
            await self.operate(process, "close", None, session.close)

    def _drain_session(self, client: quorumq.Client) -> AbstractAsyncContextManager[SessionClient]:
        return nullcontext(LibrarySession(client, self.topic, self.subscription))

    async def _is_empty(self, client: quorumq.Client) -> bool:
        described = await client.admin.describe_subscription(self.topic, self.subscription)
        return not any(
            partition.HasField("error")
            or partition.backlog_records
            or partition.leased_records
            or partition.delayed_records
            or partition.dead_lettering_records
            for partition in described.partitions
        )


class KeysWorkload(QueueWorkload):
    """Records of one key are delivered one after the other."""

    topic = "keys"
    settings = SubscriptionConfig(ordered_by_key=True)
    keys = 200


class DeadLetterWorkload(QueueWorkload):
    """Records that fail, or that consumers give up, become dead letters."""

    topic = "dead-letter"
    settings = SubscriptionConfig(dead_letter_topic=DEAD_LETTERS, failed_attempts_max=2)
    shares: ClassVar[Mapping[str, float]] = {
        "settle": 0.7,
        "retry": 0.2,
        "release": 0.05,
        "dead-letter": 0.05,
    }


class DelayedWorkload(QueueWorkload):
    """Records that nobody may have before their time."""

    topic = "delayed"
    delay_ms_max = 5_000


class GroupsWorkload(QueueWorkload):
    """Members of a group share the partitions, and each partition comes in order."""

    topic = "groups"
    kind = "stream"
    settings = SubscriptionConfig()
    shares: ClassVar[Mapping[str, float]] = {"settle": 1.0}

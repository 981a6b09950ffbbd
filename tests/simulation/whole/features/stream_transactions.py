"""Copies a stream to two topics in transactions, and checks that each record arrives exactly once.

Each protocol joins by defining `transform(world, random, pipeline)`, which is the life of one
worker. It copies records of `source` unchanged to all `sinks`, and commits the positions of
`subscription` in the same transactions.
"""

import asyncio
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from random import Random

from cluster.tasks import TaskGroup
from quorumq import Client
from quorumq.errors import QuorumqError, TransactionAborted
from tests.simulation.whole import features
from tests.simulation.whole.ledger import now
from tests.simulation.whole.world import World

_FINISHED_WITHIN_S = 120.0
_KEYS = (b"a", b"b", b"c", b"d")


@dataclass
class Pipeline:
    """The second sink is compacted. Values are numbers that rise in the order of the source."""

    source: str = "journal"
    subscription: str = "copies"
    sinks: tuple = ("copy", "latest")
    grown: set = field(default_factory=set)


class _Failure(Exception):
    """Stands for a bug in the application."""


async def operate(world, random):
    if random.random() < 0.5:
        return
    pipeline, worker = Pipeline(), random.choice(features.offering("transform"))
    is_created = False
    with world.tolerating(QuorumqError):
        await _create(world.client.admin, random, pipeline)
        is_created = True
    if not is_created:
        return

    async def take_turns(random):
        while world.is_running:
            await world.pause(random)
            await worker(world, random, pipeline)

    async def finish():
        async with asyncio.timeout(_FINISHED_WITHIN_S):
            while await _unprocessed(world, pipeline):
                await transform(world, random, pipeline, failure_chance=0.0)
        # Kafka clients do not keep the order of a key when partitions are added.
        await _check(world, pipeline, is_ordered=worker is transform or not pipeline.grown)
        world.facts[f"stream copied by {worker.__module__.rpartition('.')[2]}"] += 1
        world.acted_on("stream_transactions", pipeline.source, *pipeline.sinks)

    world.before_drain.append(finish)
    world.after_restore.append(lambda restored: _check_restored(restored, pipeline))
    async with TaskGroup("pipeline") as tasks:
        tasks.start(_feed(world, world.fork_random(), pipeline), name="feeder")
        for _ in range(random.choice([1, 2, 3])):
            tasks.start(take_turns(world.fork_random()), name="worker")
        if random.random() < 0.3:
            topic = random.choice([pipeline.source, pipeline.sinks[0]])
            await world.some_time(random)
            pipeline.grown.add(topic)
            with world.tolerating(QuorumqError):
                await world.client.admin.alter_topic(topic, partitions=3, allow_data_loss=True)
                world.facts["partitions added under stream transactions"] += 1


async def _create(admin, random, pipeline):
    await admin.create_topic(pipeline.sinks[0], partitions=random.choice([1, 2]))
    await admin.create_topic(pipeline.sinks[1], compaction=True)
    await admin.create_topic(pipeline.source, partitions=random.choice([1, 2]))
    await admin.create_subscription(
        pipeline.source, pipeline.subscription, kind="stream", revoke_timeout_ms=500
    )


async def _feed(world, random, pipeline):
    number = 0
    with world.tolerating(QuorumqError):
        async with world.client.producer(pipeline.source) as producer:
            while world.is_running:
                for _ in range(random.choice([1, 3, 8])):
                    number += 1
                    producer.send(b"%d" % number, key=random.choice(_KEYS))
                await world.pause(random)


async def transform(world, random, pipeline, failure_chance=0.1):
    """Runs a worker that is cancelled or killed in the middle of whatever it is doing."""
    with world.tolerating(QuorumqError):
        async with world.connect() as client, TaskGroup("worker") as tasks:
            worker = _Worker(world, random, pipeline, client, failure_chance)
            running = tasks.start(worker.run(), name="worker")
            await asyncio.wait([running], timeout=random.uniform(0.3, 2.5))
            if random.random() < 2 * failure_chance:
                worker.is_killed = True
                world.facts["stream transaction: worker killed"] += 1
                await client.connection.close()
            running.cancel()


@dataclass
class _Worker:
    world: World
    random: Random
    pipeline: Pipeline
    client: Client
    failure_chance: float
    is_killed: bool = False

    async def run(self):
        random, pipeline = self.random, self.pipeline
        consumer = self.client.consumer(
            pipeline.source, pipeline.subscription, session_timeout_ms=5_000
        )
        try:
            if self.failure_chance and random.random() < 0.4:
                concurrency = random.choice([1, 3])
                await consumer.run(self._copy, concurrency=concurrency, on_error=self._failed)
            while records := await consumer.getmany(random.choice([3, 50])):
                try:
                    await self._copy(*records)
                except (_Failure, QuorumqError) as error:
                    self._failed(None, error)
        except QuorumqError as error:
            self._failed(None, error)

    async def _copy(self, *records):
        random = self.random
        retry_ms = random.choice([300, 20_000]) if self.world.has_faults else 20_000
        async with self.client.transaction(timeout_ms=5_000, commit_timeout_ms=retry_ms) as tx:
            tx.ack(*records)
            for sink in self.pipeline.sinks:
                for record in records:
                    tx.send(sink, record.value, key=record.key)
                if random.random() < 2 * self.failure_chance:
                    await tx.flush()
                    await asyncio.sleep(random.uniform(0.0, 0.8))  # The partition may be revoked.
            if random.random() < self.failure_chance:
                raise _Failure
        self.world.facts["stream transaction: committed"] += 1

    def _failed(self, _record, error):
        if not isinstance(error, _Failure | QuorumqError):
            raise error
        if self.is_killed or isinstance(error, _Failure):
            return
        is_aborted = isinstance(error, TransactionAborted)
        if is_aborted and error.abort_reason in ("LEASE_LOST", "STALE_GENERATION"):
            self.world.facts[f"stream transaction: aborted by {error.abort_reason}"] += 1
        else:
            self.world.tolerate(error)


async def _read(world, topic):
    async with world.client.reader(topic, follow=False) as reader:
        return [record async for record in reader]


async def _positions(world, pipeline):
    return await world.client.admin.positions(pipeline.source, pipeline.subscription)


async def _unprocessed(world, pipeline):
    stored = (await _positions(world, pipeline)).values()
    is_open = (await world.client.admin.list_transactions()).transactions
    return is_open or any(one.position < one.end_offset for one in stored)


async def _check_restored(world, pipeline):
    """A backup may have been taken before the pipeline was complete."""
    names = {
        topic.name.removeprefix("default/") for topic in await world.client.admin.list_topics()
    }
    if {pipeline.source, *pipeline.sinks} <= names and await world.client.admin.list_subscriptions(
        pipeline.source
    ):
        await _check(world, pipeline, is_ordered=False)
        world.facts["stream transactions checked"] += 1


async def _check(world, pipeline, *, is_ordered):
    """The sinks must hold exactly the records below the committed positions."""
    positions, source = await _positions(world, pipeline), await _read(world, pipeline.source)
    done = [one for one in source if one.offset < positions[one.partition].position]
    expected = {int(one.value): one.key for one in done}
    latest = {key: number for number, key in sorted(expected.items())}
    for sink in pipeline.sinks:
        records = await _read(world, sink)
        counts = Counter(int(one.value) for one in records)
        needed = expected if sink == pipeline.sinks[0] else latest.values()
        if not is_ordered and pipeline.grown and sink != pipeline.sinks[0]:
            needed = ()  # An older value can have replaced the latest one.
        by_key = defaultdict(list)
        for one in records:
            by_key[one.key].append(int(one.value))
        found = {
            "stream record processed twice": [n for n, count in counts.items() if count > 1],
            "output without a committed position": [n for n in counts if n not in expected],
            "position without its output": [n for n in needed if n not in counts],
            "stream order": [ns for ns in by_key.values() if is_ordered and ns != sorted(ns)],
        }
        world.violations += [
            (rule, f"{numbers[:5]} in {sink} at {now():.3f}")
            for rule, numbers in found.items()
            if numbers
        ]

"""Consumes a stream of its own, some of whose records fail, while an operator pauses and cancels.

A record is *good*, *flaky* (its first attempt fails) or *bad* (every attempt fails). Half of the
runs have an attempt limit and a dead-letter topic. In the others, the operator cancels the records
that the subscription's description names.

Nothing is skipped unasked: each confirmed record is processed, is a dead letter exactly once, or
was named in a cancellation. Without faults, no record is processed twice, only bad ones become dead
letters, and nothing that was sent during a pause arrives before its end.
"""

import asyncio
from collections import Counter
from contextlib import suppress

from cluster.tasks import TaskGroup
from quorumq.errors import QuorumqError
from tests.simulation.whole.ledger import now

_STREAM = "postings", "ledger"
_LETTERS = "failed-postings"
_TOPIC, _ = _STREAM
_DRAIN_S = 120


async def operate(world, random):
    await world.upgraded.wait()
    is_moving = world.changes_site or world.becomes_read_only
    if is_moving or world.skips("stream_failures", random, 0.7):
        return
    stream = _FailingStream(world, random)
    with world.tolerating(QuorumqError):
        await stream.create()
        world.before_drain.append(stream.check)
        async with TaskGroup("stream failures") as tasks:
            tasks.start(stream.consume(), name="consume")
            producing = tasks.start(stream.produce(), name="produce")
            await stream.operate()
            await asyncio.wait([producing])
            if not world.has_faults:  # The next consumer would repeat what waits behind a failure.
                await stream.drain()
            tasks.cancel()


class _FailingStream:
    def __init__(self, world, random):
        self._world = world
        self._random = random
        self._has_limit = random.random() < 0.5
        self._sent_at = {}
        self._confirmed = {}  # the partition and offset of each value
        self._first_arrived_at = {}
        self._processed = Counter()
        self._cancelled = set()  # the positions that a cancellation has named
        self._pauses = []  # from its confirmation until the earliest time at which it may end

    @property
    def _admin(self):
        return self._world.client.admin

    async def create(self):
        await self._admin.create_topic(_TOPIC, partitions=self._random.choice([1, 3]))
        await self._admin.create_topic(_LETTERS)
        limit = {"dead_letter_topic": _LETTERS, "failed_attempts_max": 3} if self._has_limit else {}
        await self._admin.create_subscription(
            *_STREAM, kind="stream", start="earliest", retry_delay_ms=100, **limit
        )

    async def produce(self):
        world = self._world
        while world.is_running:
            kinds = self._random.choices(["good", "flaky", "bad"], [8, 2, 1], k=3)
            values = [world.name(kind).encode() for kind in kinds]
            self._sent_at.update(dict.fromkeys(values, now()))
            with world.tolerating(QuorumqError):
                async with world.client.producer(_TOPIC, delivery_timeout_ms=10_000) as producer:
                    sent = [producer.send(value, key=value) for value in values]
                    results = await asyncio.gather(*sent, return_exceptions=True)
                for value, stored in zip(values, results, strict=True):
                    if not isinstance(stored, Exception):
                        self._confirmed[value] = stored.partition, stored.offset
            await asyncio.sleep(0.2)

    async def consume(self):
        while True:
            with self._world.tolerating(QuorumqError):
                consumer = self._world.client.consumer(
                    *_STREAM, window_records=5, session_timeout_ms=5_000
                )
                async with consumer:
                    async for record in consumer:
                        self._handle(record)
            await asyncio.sleep(0.2)

    def _handle(self, record):
        value = record.value
        is_first = value not in self._first_arrived_at
        self._first_arrived_at.setdefault(value, now())
        if value.startswith(b"bad") or (is_first and value.startswith(b"flaky")):
            record.retry(reason="it is invalid")
        else:
            self._processed[value] += 1
            record.ack()

    async def operate(self):
        world = self._world
        while world.is_running:
            await world.pause(self._random)
            with world.tolerating(QuorumqError):
                await self._random.choice([self._pause, self._cancel_blocking])()

    async def _pause(self):
        await self._admin.alter_subscription(*_STREAM, paused=True)
        began_at = now()
        await asyncio.sleep(self._random.uniform(0.2, 1.0))
        self._pauses.append((began_at, now()))
        self._world.facts["stream paused"] += 1
        await self._admin.alter_subscription(*_STREAM, paused=False)

    async def _cancel_blocking(self):
        """Returns the stream's partitions as they were before."""
        partitions = (await self._admin.describe_subscription(*_STREAM)).partitions
        blocking = (one.blocking_record for one in partitions if one.HasField("blocking_record"))
        positions = [(one.partition, one.offset) for one in blocking if one.failed_attempts > 1]
        if positions and not self._has_limit:
            self._cancelled.update(positions)
            await self._admin.cancel_records(*_STREAM, positions)
            self._world.facts["stream record cancelled"] += len(positions)
        return partitions

    async def check(self):
        world = self._world
        await self._admin.alter_subscription(*_STREAM, paused=False)
        async with TaskGroup("stream failures") as tasks:
            tasks.start(self.consume(), name="consume")
            await self.drain()
            tasks.cancel()
        async with world.client.reader(_LETTERS, start="earliest", follow=False) as reader:
            letters = Counter([one.value async for one in reader])
        world.facts["stream record dead-lettered"] += letters.total()
        if self._first_arrived_at:
            world.acted_on("stream_failures", _TOPIC, _LETTERS)
        world.violations += (("stream failures", text) for text in self._violations(letters))

    async def drain(self):
        give_up_at = now() + _DRAIN_S
        while now() < give_up_at:
            with suppress(QuorumqError):
                partitions = await self._cancel_blocking()
                if not any(one.backlog_records or one.HasField("error") for one in partitions):
                    return
            await asyncio.sleep(0.3)
        self._world.violations.append(("stream failures", "the stream stays blocked"))

    def _violations(self, letters):
        for value, position in self._confirmed.items():
            if not (self._processed[value] or letters[value] or position in self._cancelled):
                yield f"{value} at {position} was skipped unasked"
        yield from (f"{value} has {count} dead letters" for value, count in _repeated(letters))
        if self._world.has_faults:
            return
        for value, count in _repeated(self._processed):
            yield f"{value} was processed {count} times"
        yield from (f"{one} was given up" for one in letters if not one.startswith(b"bad"))
        for began_at, ended_at in self._pauses:
            for value, at in self._first_arrived_at.items():
                if began_at < self._sent_at[value] and at < ended_at:
                    yield f"{value} arrived at {at:.3f}, during the pause since {began_at:.3f}"


def _repeated(counts):
    return [(value, count) for value, count in counts.items() if count > 1]

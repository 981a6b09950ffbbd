"""Writes, reads, trims and deletes tiered topics, and checks each read against the writes."""

import asyncio
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from quorumq import Time
from quorumq.errors import OffsetOutOfRange, QuorumqError, TopicNotFound
from tests.simulation.whole.ledger import NEVER, now

_QUEUE = "backlog"
_PATIENCE_S = 120.0
_LEASE_MS = 1_500


def local_retention(random):
    """Returns topic or policy settings that offload records soon."""
    by_size = {"local_retention_bytes": random.choice([1, 300, 3_000])}
    by_age = {"local_retention_ms": random.choice([1, 200, 1_000])}
    return random.choice([by_size, by_age, by_size | by_age])


@dataclass
class _Confirmed:
    value: bytes
    sent_at: float
    append_time_ms: int


class Archive:
    """Owns one topic with one partition and a queue, until it deletes it or the run ends."""

    def __init__(self, world, random):
        self._world, self._random = world, random
        self._name = world.name("archive").replace("#", "-")
        self._confirmed = {}  # by offset
        self._delivered = set()  # A delivery can precede the producer's confirmation.
        self._may_be_trimmed = self._trimmed = 0  # Both are offsets.
        self._settings = random.choice(
            [{}, {}, {"retention_ms": random.choice([1_000, 3_000])}, {"retention_consumed": True}]
        )
        self._ends_at = random.choice([NEVER, now() + random.uniform(1.0, 6.0)])

    @property
    def _admin(self):
        return self._world.client.admin

    @property
    def _is_running(self):
        return self._world.is_running and now() < self._ends_at

    async def run(self):
        random = self._random
        settings = self._settings | (local_retention(random) if random.random() < 0.8 else {})
        await self._insist(lambda: self._admin.create_topic(self._name, **settings))
        await self._insist(
            lambda: self._admin.create_subscription(self._name, _QUEUE, kind="queue")
        )
        async with TaskGroup("archive") as tasks:
            for steps in (
                [self._write],
                [self._read, self._read, self._seek, self._consume],
                [self._switch, self._trim, *[self._rest] * 2],
            ):
                tasks.start(self._repeat(steps), name=steps[0].__name__)
        if self._world.is_running:
            await self._insist(lambda: self._read(0))
            await self._insist(self._delete)
        else:
            self._world.before_drain.append(self._check_at_end)

    async def _repeat(self, steps):
        while self._is_running:
            with self._world.tolerating(QuorumqError):
                await self._random.choice(steps)()
            await self._world.pause(self._random)

    async def _insist(self, step):
        deadline = now() + _PATIENCE_S
        while True:
            try:
                return await step()
            except QuorumqError as error:
                if now() > deadline:
                    raise
                self._world.tolerate(error)
            await asyncio.sleep(0.2)

    async def _write(self):
        random = self._random
        async with self._world.client.producer(self._name, linger_ms=0) as producer:
            for _ in range(random.choice([1, 3, 8])):
                sizes = random.choices([8, 100, 1_500], k=random.choice([1, 4]))
                sent_at, values = now(), [random.randbytes(size) for size in sizes]
                for value, future in [(value, producer.send(value)) for value in values]:
                    stored = await future
                    self._require(stored.offset not in self._confirmed, "offset reused", stored)
                    self._confirmed[stored.offset] = _Confirmed(
                        value, sent_at, stored.append_time_ms
                    )

    async def _read(self, start=None):
        """Returns the offsets that it found."""
        if start is None:
            start = self._random.choice([0, *self._confirmed])
        owed, found = [offset for offset in self._confirmed if offset >= start], []
        try:
            async with self._world.client.reader(
                self._name, start=start or "earliest", follow=False
            ) as reader:
                async for record in reader:
                    self._compare(record)
                    found.append(record.offset)
        except OffsetOutOfRange:
            self._require(
                self._may_be_gone(found[-1] + 1 if found else start), "out of range", start
            )
            return found
        self._require(found == sorted(set(found)), "read out of order", found)
        lost = [offset for offset in owed if offset not in found and not self._may_be_gone(offset)]
        self._require(not lost, "gap in a read", lost)
        self._world.facts["tiering: records read"] += len(found)
        return found

    async def _seek(self):
        if self._world.focus != "tiering" or self._world.layout.queues or not self._confirmed:
            return  # The other features move the clocks, and thereby correct append times.
        times = {offset: one.append_time_ms for offset, one in self._confirmed.items()}
        time_ms = self._random.choice(list(times.values())) + self._random.choice([0, 1])
        found = (await self._admin.list_offsets(self._name, {0: Time(time_ms)}))[0].offset
        wrong = [
            offset
            for offset, append_time_ms in times.items()
            if (offset < found) != (append_time_ms < time_ms) and not self._may_be_gone(offset)
        ]
        self._require(not wrong, "wrong seek", time_ms, found, wrong)
        self._world.facts["tiering: seeks by time"] += 1

    async def _consume(self, *, acknowledges_all=False):
        client, count = self._world.client, 100 if acknowledges_all else self._random.choice([1, 6])
        pulled = await client.pull(self._name, _QUEUE, count, wait_ms=200, lease_ms=_LEASE_MS)
        for one in pulled:
            self._compare(one.record)
        # Records that stay behind make holes of the settled ones after them.
        if done := [one for one in pulled if acknowledges_all or self._random.random() < 0.8]:
            self._delivered.update(one.record.offset for one in done)
            await client.settle([one.receipt for one in done])

    async def _switch(self):
        """Turns tiering on or off, or changes the local retention."""
        settings = {"local_retention_bytes": 0, "local_retention_ms": 0}
        if is_on := self._random.random() < 0.7:
            settings |= local_retention(self._random)
        await self._admin.alter_topic(self._name, **settings)
        self._world.facts[f"tiering: turned {'on' if is_on else 'off'}"] += 1

    async def _trim(self):
        offsets = sorted(self._confirmed)
        if older := offsets[: len(offsets) // 2]:
            offset = self._random.choice(older)
            self._may_be_trimmed = max(self._may_be_trimmed, offset)
            await self._admin.delete_records(self._name, {0: offset})
            self._trimmed = max(self._trimmed, offset)
            self._world.facts["tiering: trims"] += 1

    async def _rest(self):
        await asyncio.sleep(0.5)

    async def _delete(self):
        try:
            await self._admin.delete_topic(self._name)
        except TopicNotFound as error:  # An earlier attempt has succeeded.
            self._world.tolerate(error)
        self._world.facts["tiering: topics deleted"] += 1

    async def _check_at_end(self):
        found = await self._insist(lambda: self._read(0))
        self._require(min(found, default=NEVER) >= self._trimmed, "deleted record returned", found)
        deadline = now() + _PATIENCE_S
        while owed := [
            offset
            for offset in self._confirmed
            if offset not in self._delivered and not self._may_be_gone(offset)
        ]:
            assert now() < deadline, f"the queue of {self._name} does not deliver {owed}"
            await self._insist(lambda: self._consume(acknowledges_all=True))

    def _may_be_gone(self, offset):
        if offset < self._may_be_trimmed or (one := self._confirmed.get(offset)) is None:
            return True
        if self._settings.get("retention_consumed"):
            return offset in self._delivered
        return now() > one.sent_at + self._settings.get("retention_ms", NEVER) / 1000 - 0.01

    def _compare(self, record):
        if (one := self._confirmed.get(record.offset)) is not None:
            self._require(record.value == one.value, "wrong value", record.offset)

    def _require(self, condition, rule, *what):
        if not condition:
            text = f"{self._name} {self._settings}: {what} at {now():.3f}"
            self._world.violations.append((f"tiering: {rule}", text))

"""Moves, corrects and cancels the messages of a queue while it has a producer and a consumer.

Unless it is cancelled, each confirmed message is processed in the source or arrives in the
destination, but not both, and arrives at most once. A corrected one has only its new body. The
source's other subscription keeps every message as it was sent.
"""

import asyncio
from collections import Counter

from cluster.tasks import TaskGroup
from quorumq.errors import QuorumqError
from quorumq.records import RecordOptions
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.whole.ledger import LONG_DELAY_MS, now

_PATIENCE_S = 60.0
_CORRECTED = b" corrected"


async def operate(world, random):
    is_focus = world.focus == "moves"
    if world.becomes_read_only or (not is_focus and world.skips("moves", random, 0.7)):
        return
    await world.upgraded.wait()
    await _Moves(world, random).play()


class _Moves:
    def __init__(self, world, random):
        self.world = world
        self.random = random
        self.client = world.client
        self.source = world.name("moves").replace("#", "-")
        self.target = f"{self.source}-to"
        self.confirmed = {}  # the position of each body
        self.delayed = set()
        self.acknowledged = []  # in the source
        self.attempted = set()  # Their acknowledgements or cancellations may have taken effect.
        self.cancelled = set()  # positions

    async def play(self):
        await self._create()
        await self._send(8)
        async with TaskGroup("moves") as tasks:
            tasks.start(self._repeat(self._send, 3), name="producer")
            tasks.start(self._repeat(self._consume), name="consumer")
            tasks.start(self._repeat(self._move), name="operator")
            tasks.start(self._repeat(self._cancel), name="canceller")
        await self._insist(self._await_operations)
        await self._insist(self._judge)
        self.world.acted_on("moves", self.source, self.target)
        for name in self.source, self.target:
            await self._insist(self._delete, name)

    async def _create(self):
        calls = self.client.admin
        is_ordered = self.random.random() < 0.5
        for topic, names in (self.source, ["work", "other"]), (self.target, ["work"]):
            partitions = self.random.choice([1, 2])
            await self._insist(calls.create_topic, topic, partitions=partitions)
            for name in names:
                settings = {"kind": "queue", "start": "earliest", "ordered_by_key": is_ordered}
                await self._insist(calls.create_subscription, topic, name, **settings)

    async def _delete(self, name):
        await self.client.admin.delete_topic(name)

    async def _repeat(self, step, *arguments):
        while self.world.is_running:
            with self.world.tolerating(QuorumqError):
                await step(*arguments)
            await asyncio.sleep(self.random.uniform(0.0, 0.3))

    async def _send(self, count):
        for _ in range(count):
            body = self.world.name("order").encode()
            is_delayed = self.random.random() < 0.1
            key = body if is_delayed else self.random.choice([b"a", b"b", b"c"])
            options = RecordOptions(delay_ms=LONG_DELAY_MS) if is_delayed else None
            with self.world.tolerating(QuorumqError):
                stored = await self.client.send(self.source, body, key=key, options=options)
                self.confirmed[body] = stored.partition, stored.offset
                if is_delayed:
                    self.delayed.add(body)

    async def _consume(self):
        for _ in range(5):
            pulled = await self.client.pull(self.source, "work", wait_ms=100, lease_ms=600_000)
            bodies = [one.record.value for one in pulled]
            self.attempted.update(bodies)
            if pulled:
                await self.client.settle([one.receipt for one in pulled])
            self.acknowledged += bodies
            await asyncio.sleep(self.random.choice([0.0, 0.05, 0.2]))

    async def _cancel(self):
        if self.confirmed and self.random.random() < 0.3:
            body = self.random.choice(list(self.confirmed)[-5:])
            self.attempted.add(body)
            await self.client.admin.cancel_records(self.source, "work", [self.confirmed[body]])
            self.cancelled.add(self.confirmed[body])

    async def _move(self):
        await self._await_operations()
        request = admin.RedriveRequest(
            subscription="work", moves_backlog=True, destination_subscription="work"
        )
        if self.confirmed and self.random.random() < 0.4:
            body = self.random.choice(list(self.confirmed)[-5:])
            partition, offset = self.confirmed[body]
            request.selection.dead_letter_topic = self.source
            request.selection.records.add(partition=partition, offset=offset)
            request.destination_topic = self.random.choice([self.source, self.target])
            request.value = body + _CORRECTED
        else:
            request.dead_letter_topic = self.source
            request.destination_topic = self.target
            request.max_records = self.random.choice([0, 2])
            request.filter = self.random.choice(["", 'key != "a"'])
        await self.client.admin._start_redrive(request)

    async def _await_operations(self):
        for operation in await self.client.admin.list_operations(running_only=True):
            if operation.topic.endswith(f"/{self.source}"):
                async for _ in self.client.admin.watch_operation(operation.operation_id):
                    pass

    async def _unsettled(self, topic, subscription):
        return [one async for one in self.client.admin.browse_records(topic, subscription)]

    async def _judge(self):
        staying = await self._unsettled(self.source, "work")
        moved = await self._unsettled(self.target, "work")
        others = Counter(one.record.value for one in await self._unsettled(self.source, "other"))
        bodies = self.acknowledged + [one.record.value for one in staying + moved]
        copies = Counter(map(_original, bodies))
        attempted = set(map(_original, self.attempted))
        found = {
            "moved message repeated": [body for body, count in copies.items() if count > 1],
            "moved message lost": sorted(self.confirmed.keys() - copies.keys() - attempted),
            "cancelled message stays": sorted(
                self.cancelled.intersection((one.partition, one.offset) for one in staying)
            ),
            "move reached another subscription": [
                *(body for body in self.confirmed if others[body] != 1),
                *(body for body in others if body.endswith(_CORRECTED)),
            ],
            "moved message lost its delay": [
                one.record.value
                for one in staying + moved
                if _original(one.record.value) in self.delayed
                and one.state != admin.RECORD_STATE_DELAYED
            ],
        }
        for rule, wrong in found.items():
            if wrong:
                self.world.violations.append((rule, f"{self.source}: {wrong}"))
        self.world.facts["moves: messages judged"] += len(self.confirmed)
        self.world.facts["moves: messages moved"] += len(moved)
        self.world.facts["moves: bodies replaced"] += sum(_CORRECTED in body for body in bodies)

    async def _insist(self, step, *arguments, **options):
        deadline = now() + _PATIENCE_S
        while True:
            try:
                return await step(*arguments, **options)
            except QuorumqError as error:
                if step == self._delete and error.reason == "TOPIC_NOT_FOUND":
                    return None
                if error.reason.endswith("_EXISTS"):
                    return None  # An earlier attempt has created it.
                self.world.tolerate(error)
            assert now() < deadline, f"{self.source}: {step} keeps failing"
            await asyncio.sleep(0.1)


def _original(body):
    return body.removesuffix(_CORRECTED)

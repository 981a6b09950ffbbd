"""Passes tokens among the queues of one shared group, with an AMQP transaction for each move.

A token is `NAME MOVES`. A move replaces it by the next one, and adds it to two journals. Other
transactions only add a note to both journals, so that no lease could reveal their repeat. At the
end, each token must exist once, and each journal must have each of its moves once.
"""

import asyncio
from collections import Counter

from cluster.tasks import TaskGroup
from node.protocols.amqp import methods as m
from quorumq.errors import QuorumqError
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.whole.features.amqp import open_channel
from tests.simulation.whole.ledger import now

_QUEUES = ("relay-a", "relay-b")
_JOURNALS = ("journal-a", "journal-b")
_TOKENS = 12
_WORKERS = 4
_RETURN_S_MAX = 60.0  # The tokens of a dead node return when its session has ended.


class Relay:
    def __init__(self, world):
        self._world = world
        self._random = world.fork_random()
        self._committed = set()  # the entries of the journals whose commits were confirmed
        self._aborted_notes = set()

    async def create(self):
        async with open_channel(self._world, self._random) as channel:
            for queue in (*_QUEUES, *_JOURNALS):
                await channel.declare(queue, durable=True)
            await channel.call(m.TxSelect())
            for name in range(_TOKENS):
                channel.publish(self._random.choice(_QUEUES), b"%d 0" % name)
            await channel.call(m.TxCommit())

    async def run(self):
        async with TaskGroup("relay") as tasks:
            for _ in range(_WORKERS):
                tasks.start(self._keep_working(self._world.fork_random()), name="worker")
            if self._random.random() < 0.3:
                await self._world.some_time(self._random)
                with self._world.tolerating(QuorumqError):
                    name = self._random.choice((*_QUEUES, *_JOURNALS))
                    await self._world.client.admin.alter_topic(name, placement="dedicated")

    async def _keep_working(self, random):
        world = self._world
        while world.is_running:
            await asyncio.sleep(random.uniform(0.0, 0.1))
            with world.tolerating(ClosedByServer):
                async with open_channel(world, random) as channel:
                    await channel.call(m.TxSelect())
                    while world.is_running:
                        await self._commit_one(random, channel)
                        await asyncio.sleep(random.uniform(0.0, 0.1))
                    await channel.close()

    async def _commit_one(self, random, channel):
        token = await channel.get(random.choice(_QUEUES)) if random.random() < 0.7 else None
        if token is None:
            entry = self._world.name("note").encode()
        else:
            entry = token.body
            name, moves = entry.split()
            channel.ack(token.delivery_tag)
            channel.publish(random.choice(_QUEUES), b"%s %d" % (name, int(moves) + 1))
        for journal in _JOURNALS:
            channel.publish(journal, entry)
        try:
            await channel.call(m.TxCommit())
        except ClosedByServer as closed:
            if token is None and "tx aborted: " in closed.text:
                self._aborted_notes.add(entry)
            raise
        if entry in self._committed:
            self._world.violations.append(("record processed twice", f"the token {entry}"))
        self._committed.add(entry)

    async def check(self):
        tokens = []
        deadline = now() + _RETURN_S_MAX
        while len(tokens) < _TOKENS and now() < deadline:
            await asyncio.sleep(1)
            for queue in _QUEUES:
                tokens += await self._drain(queue)
        first, second = [Counter(await self._drain(journal)) for journal in _JOURNALS]
        expected = Counter({entry for entry in first if entry.startswith(b"note")})
        for name, moves in map(bytes.split, tokens):
            expected.update(b"%s %d" % (name, move) for move in range(int(moves)))
        names = sorted(int(token.split()[0]) for token in tokens)
        problems = {
            "tokens": (tokens or [b"none"]) if names != list(range(_TOKENS)) else [],
            "torn": (first - second) + (second - first),
            "unexpected": first - expected,
            "missing": {*expected, *self._committed} - first.keys(),
            "aborted": self._aborted_notes & first.keys(),
        }
        for kind, found in problems.items():
            if found:
                self._world.violations.append(("torn transaction", f"{kind}: {sorted(found)}"))
        self._world.facts["relay: transactions checked"] += len(first)

    async def _drain(self, queue):
        client = self._world.client
        values = []
        while pulled := await client.pull(queue, "queue", 1_000, wait_ms=1_000):
            values += (one.record.value for one in pulled)
            await client.settle([one.receipt for one in pulled], "ack")
        return values

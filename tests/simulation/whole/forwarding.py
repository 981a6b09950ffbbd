"""Passes jobs around a ring of queues, as workers without transactions do.

A worker publishes a job to the next queue, waits for the confirmation, and then acknowledges it.
The jobs never end, so every restore and every promoted standby must have each of them somewhere.
"""

import asyncio
from itertools import pairwise

from cluster.tasks import TaskGroup
from quorumq.errors import QuorumqError

_QUEUES = ("ring-a", "ring-b", "ring-c")
_JOBS = frozenset(b"job %d" % number for number in range(4))


class Ring:
    def __init__(self, world):
        self._world = world
        self._random = world.fork_random()

    async def create(self):
        client = self._world.client
        for name in _QUEUES:
            placement = self._random.choice(["dedicated", "shared"])
            await client.routing.declare_queue(name, placement=placement)
        for job in sorted(_JOBS):
            await client.send(self._random.choice(_QUEUES), job)

    async def run(self):
        async with TaskGroup("ring") as tasks:
            for source, target in pairwise((*_QUEUES, _QUEUES[0])):
                tasks.start(self._keep_working(source, target), name=source)

    async def _keep_working(self, source, target):
        world = self._world
        while world.is_running:
            await asyncio.sleep(self._random.uniform(0.05, 0.3))
            with world.tolerating(QuorumqError):
                for one in await world.client.pull(source, "queue", 2):
                    await world.client.send(target, one.record.value)
                    await world.client.settle([one.receipt], "ack")
                    world.facts["job forwarded"] += 1

    async def check(self, restored):
        """Takes the World of such a cluster, whose ring the ledger's audit does not drain."""
        found = set()
        for name in _QUEUES:
            while pulled := await restored.client.pull(name, "queue", 1_000, wait_ms=1_000):
                found.update(one.record.value for one in pulled)
        restored.facts["forwarded jobs checked"] += len(found)
        if missing := _JOBS - found:
            restored.violations.append(("forwarded job lost", f"{sorted(missing)}"))

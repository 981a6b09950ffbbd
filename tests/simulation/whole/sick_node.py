"""Lets bystanders of every protocol use the healthy nodes beside a sick one."""

import asyncio
import itertools
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial

from cluster.tasks import TaskGroup
from jepsen.checkers.bystanders import BYSTANDER, BystanderChecker
from jepsen.checkers.findings import Findings
from jepsen.clients.bystanders import QueueUsers
from tests.simulation.whole.features.ordinary_day import LINKS, Surroundings
from tests.simulation.whole.ledger import now

_PUBLISH_PAUSE_S = 0.15
_RETURN_S_MAX = 70.0  # This outlasts every default lease.


class _HealthyNodes(Surroundings):
    def __init__(self, world, random, sick):
        super().__init__(world, random)
        self.checker = BystanderChecker()
        self.successes = Counter()
        self._sick = sick

    def write(self, process, kind, function, value, error=""):
        super().write(process, kind, function, value, error)
        if kind == "ok":
            self.successes[value["queue"], function.removeprefix(f"{BYSTANDER}-")] += 1

    @property
    def node_ids(self):
        sick_ids = {worker.node_id for worker in self._sick.workers} if self._sick else ()
        return [node_id for node_id in super().node_ids if node_id not in sick_ids]


class Bystanders:
    """Has a publisher, a consumer and a declarer for each protocol, none of them on `sick`.

    `sick` may be None. Kafka's clients and the Python client also connect to the leaders, wherever
    those are.
    """

    def __init__(self, world, random, sick):
        self._world = world
        self._around = around = _HealthyNodes(world, random, sick)
        values = itertools.count()
        self._queues = [
            QueueUsers(name, self._link_type(name), around, world.fork_random(), values)
            for name in LINKS
        ]

    @property
    def longest_waits_s(self):
        """Has the time for each protocol and request, and for "delivery"."""
        return self._around.checker.longest_waits_s

    @property
    def successes(self):
        """Counts the successful requests by protocol and name."""
        return self._around.successes

    def _link_type(self, protocol):
        options = {"new_client": self._world.connect} if protocol == "native" else {}
        return partial(LINKS[protocol], self._world.cluster, **options)

    async def create_queues(self):
        await asyncio.gather(*(queue.create() for queue in self._queues))

    @asynccontextmanager
    async def working(self, declare_pause_s=1.0, *, catch_up_s=_RETURN_S_MAX):
        """Ends when every request has been answered, and the consumers have caught up."""
        around = self._around
        async with TaskGroup("consumers") as consumers:
            async with TaskGroup("clients") as tasks:
                for queue in self._queues:
                    consumers.start(queue.consume(), name=queue.name)
                    tasks.start(queue.publish(partial(around.pause, _PUBLISH_PAUSE_S)), name="send")
                    tasks.start(queue.declare(partial(around.pause, declare_pause_s)), name="add")
                yield
                around.is_over = True
            deadline = now() + catch_up_s
            while not around.checker.is_drained and now() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            consumers.cancel()
        for queue in self._queues:
            await queue.close()

    def losses(self):
        """A request may fail while a node does, but a confirmed message must arrive."""
        findings = Findings()
        self._around.checker.finish(findings)
        return [one.text for one in findings.examples if one.kind == "lost"]


async def move_leaders(cluster, *, away_from):
    """Lasts until the next round of leader balancing."""
    brokers = [worker.broker for machine in away_from for worker in machine.workers]
    for broker in brokers:
        broker.cluster.set_avoids_leadership(True)
    await asyncio.sleep(0.01)
    await asyncio.gather(*(broker.hand_over_leaderships(within_s=2.0) for broker in brokers))
    for broker in brokers:
        broker.cluster.set_avoids_leadership(False)
    await asyncio.sleep(0.01)

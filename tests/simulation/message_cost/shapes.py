"""Describes traffic patterns, and measures each on a cluster of three nodes."""

import asyncio
from dataclasses import dataclass
from itertools import cycle, islice

from tests.simulation.harness import simulated
from tests.simulation.message_cost.clients import QueueCluster
from tests.simulation.message_cost.meter import cost_of
from tests.simulation.message_cost.retries import DeadLetters, Requeues
from tests.simulation.network import NetworkFaults

with_fixed_delays = simulated(
    kind=QueueCluster,
    faults=NetworkFaults.fixed_delay(0.1),
    sync_delay_s=lambda: 0.0005,
    checkpoint_entries_max=10_000,
)


@dataclass(frozen=True)
class Steady:
    """Sends `burst` messages in each interval, to the queues in turn. Each queue has a producer and
    a consumer, which are connected to a follower."""

    queues: int
    messages: int
    interval_ms: float
    burst: int = 1
    size: int = 1_000

    async def measure(self, cluster, protocol):
        cluster.clients.latency_s = lambda _endpoint: 0.0005  # Jitter would spread a burst.
        queues = [protocol(cluster, f"q{number}") for number in range(self.queues)]
        for queue in queues:
            await queue.create()
        for number, queue in enumerate(queues):
            await queue.open((await queue.leader_id() + number % 2) % 3 + 1)
        await self._play(queues, max(2 * self.queues, 3 * self.burst))
        cost = await cost_of(cluster, self._play(queues, self.messages), messages=self.messages)
        for queue in queues:
            await queue.close()
        return cost

    async def _play(self, queues, messages):
        targets = list(islice(cycle(queues), messages))
        async with asyncio.TaskGroup() as tasks:
            for queue in queues:
                tasks.create_task(_consume(queue, targets.count(queue)))
            for number, queue in enumerate(targets, 1):
                tasks.create_task(queue.send(b"x" * self.size))
                if number % self.burst == 0:
                    await asyncio.sleep(self.interval_ms / 1000)


@dataclass(frozen=True)
class Workers:
    """Drains a backlog with consumers that have a window of 1 and are connected to the leader."""

    workers: int
    messages: int
    size: int = 100

    async def measure(self, cluster, protocol):
        workers = [protocol(cluster, "jobs", window=1) for _ in range(self.workers)]
        await workers[0].create()
        for worker in workers:
            await worker.open(await worker.leader_id())
        for _ in range(3 * self.messages // 100):
            await asyncio.gather(*(workers[0].send(b"x" * self.size) for _ in range(100)))
        await self._drain(workers)
        cost = await cost_of(cluster, self._drain(workers), messages=self.messages)
        for worker in workers:
            await worker.close()
        return cost

    async def _drain(self, workers):
        await asyncio.gather(*(_consume(one, self.messages // self.workers) for one in workers))


async def _consume(queue, messages):
    for _ in range(messages):
        await queue.consume()


SHAPES = {
    "small": Steady(queues=6, messages=36, interval_ms=20),
    "turns": Steady(queues=50, messages=100, interval_ms=10),
    "light": Steady(queues=50, messages=200, interval_ms=5),
    "simultaneous": Steady(queues=50, messages=50, interval_ms=0),
    "wide": Steady(queues=100, messages=100, interval_ms=10),
    # Virtual time has no CPU limit, so bursts stand for what gathers while a node is busy.
    "saturated": Steady(queues=10, messages=600, interval_ms=25, burst=50),
    "workers": Workers(workers=16, messages=1_600),
    "requeue": Requeues(workers=1, messages=100),
    "requeue-large": Requeues(workers=16, messages=800),
    "dead-letter": DeadLetters(workers=1, messages=100),
    "dead-letter-large": DeadLetters(workers=16, messages=640),
}

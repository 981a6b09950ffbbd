"""Mirrors Kafka topics and Redis streams, and drains a queue, through faults on both sides.

A cluster of one node plays the other brokers through its own ports. Planned promotions follow once
its clients have stopped, and then the copies must equal what it has.
"""

import asyncio
from contextlib import asynccontextmanager

from cluster.tasks import TaskGroup
from quorumq import methods
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.mirrors.sockets import SocketLink
from tests.simulation.whole.environment import WholeCluster, WholeFaults
from tests.simulation.whole.features.mirrors import MirrorOperator
from tests.simulation.whole.foreign_clients import KafkaClients, QueueClients, RedisClients
from tests.simulation.whole.ledger import now
from tests.simulation.whole.world import World

_MIRRORS = {"kafka": KafkaClients, "redis": RedisClients, "drain": QueueClients}
_PROMOTION_FAULTS_S, _CATCH_UP_S_MAX = 4.0, 60.0


async def operate_required(world, random):
    cluster = WholeCluster(world.fork_random(), nodes=1)
    link = SocketLink(cluster.nodes[1], world.patch)
    world.resources.push_async_callback(cluster.close)
    await cluster.start()
    cluster.faults = WholeFaults(cluster, world.fork_random(), None)
    world.cluster.faults.group_ids = None  # The copies do not exist yet.
    source = World(cluster, world.ledger, world.fork_random(), has_faults=True)
    source.facts = world.facts
    await world.resources.enter_async_context(source.connected())
    move = _Move(world, source, link, random)
    world.after_traffic.append(move.finish)
    await move.copy()


class _Move:
    def __init__(self, world, source, link, random):
        self._world, self._source, self._random = world, source, random
        self._link = link
        self._operator = MirrorOperator(world.cluster, world.client)
        self._clients = {name: kind(source, world.fork_random()) for name, kind in _MIRRORS.items()}
        # A promotion restarts the driver, which would repair what the running one has missed.
        self._promoted_at_rest = [name for name in ("kafka", "redis") if random.random() < 0.4]

    async def copy(self):
        async with self._disturbed(self._world.ends_at, self._source.cluster):
            await asyncio.gather(*map(self._mirror, self._clients))

    async def _mirror(self, name):
        world, clients = self._world, self._clients[name]
        clients.config.bytes_per_s = self._random.choice([0, 0, 1_500])  # It leaves a backlog.
        async with TaskGroup(name) as tasks:
            for _ in range(2):
                tasks.start(self._write(clients), name="client")
            await world.some_time(self._random, latest=0.3)
            request = pb.CreateMirrorRequest(name=name, config=clients.config)
            await self._operator.call(methods.CREATE_MIRROR, request)
        if name not in self._promoted_at_rest:
            await self._begin_promotion(name)

    async def _begin_promotion(self, name):
        await self._operator.call(methods.PROMOTE_MIRROR, pb.PromoteMirrorRequest(name=name))

    async def _write(self, clients):
        while self._world.is_running:
            await clients.step()
            await asyncio.sleep(self._random.uniform(0.0, 0.3))

    async def finish(self):
        world = self._world
        for name in self._promoted_at_rest:
            await self._catch_up(self._clients[name])
        until = now() + self._random.uniform(0.0, _PROMOTION_FAULTS_S)
        async with self._disturbed(until, self._source.cluster, world.cluster):
            await asyncio.gather(*map(self._begin_promotion, self._promoted_at_rest))
        world.facts["moving in: faults of the source"] += len(self._source.cluster.faults.happened)
        for name, clients in self._clients.items():
            await self._operator.until(name, lambda one: one.state == pb.MIRROR_STATE_PROMOTED)
            world.violations += await clients.violations(world)
        world.acted_on("moving_in", *self._source.cluster.topic_names())

    async def _catch_up(self, clients):
        deadline = now() + _CATCH_UP_S_MAX
        while (found := await clients.violations(self._world)) and now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(1.0)
        self._world.violations += [(f"{rule} before the promotion", text) for rule, text in found]
        self._world.facts["moving in: compared before the promotion"] += 1

    @asynccontextmanager
    async def _disturbed(self, until, *clusters):
        """Causes faults in these clusters and on the link, if the run has any."""

        async def storm(faults):
            await faults.storm(until - now())
            await faults.calm()

        async with TaskGroup("faults of a move") as tasks:
            if self._world.has_faults:
                tasks.start(self._break_link(until), name="link")
                for cluster in clusters:
                    if cluster.workers == 1:  # The faults do not know machines.
                        tasks.start(storm(cluster.faults), name="storm")
            yield

    async def _break_link(self, until):
        random, link = self._world.fork_random(), self._link
        while now() < until:
            link.delay_s = random.choice([0.001, 0.005, 0.05])
            await asyncio.sleep(random.uniform(0.0, 3.0))
            self._world.facts["moving in: cuts of the link"] += 1
            link.cut()
            await asyncio.sleep(2.0 * random.random() ** 3)
            link.heal()

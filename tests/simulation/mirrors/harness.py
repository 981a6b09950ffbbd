"""Runs two simulated clusters, either of which can mirror the other."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from random import Random

import quorumq
from quorumq import methods
from quorumq.testing.in_process import InProcessChannel, InProcessNetwork
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.harness import Simulation
from tests.simulation.redis.harness import RedisCluster

NAME = "dr"


class Link(InProcessNetwork):
    """Leads to the other site, and can be cut."""

    def __init__(self, target):
        super().__init__(lambda _endpoint: self.delay_s)
        self.delay_s = 0.005
        self._target = target
        self._is_cut = False
        self._channels = []

    def server(self, endpoint):
        return None if self._is_cut else self._target.clients.server(endpoint)

    def connect(self, endpoint, _config, _secrets):
        self._channels = [one for one in self._channels if one.is_used]
        self._channels.append(channel := InProcessChannel(self, endpoint))
        return channel

    def cut(self):
        self._is_cut = True
        for channel in self._channels:
            channel.cut()

    def heal(self):
        self._is_cut = False


class Site:
    """`link` leads from this site to the other one, and `client` is a native client of this one."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.link = self.client = None

    async def start(self, other):
        cluster, self.link = self.cluster, Link(other.cluster)
        cluster.service_options = replace(cluster.service_options, connect_source=self.link.connect)
        await cluster.start()
        servers = [node.client_endpoint for node in cluster.nodes.values()]
        rng = Random(cluster.random.random())
        self.client = await quorumq.connect(servers, channels=cluster.clients.channel, rng=rng)

    async def close(self):
        if self.client is not None:
            await self.client.close()
        await self.cluster.close()

    @property
    def catalog(self):
        return max((one.catalog for one in self.cluster.brokers()), key=lambda one: one.version)

    def machine(self, topic, partition=0):
        group_id = self.catalog.topic_by_name(f"default/{topic}").group_ids[partition]
        return self.cluster.leader(group_id).store.machine

    async def call(self, method, request):
        node_id = next(n for n, node in self.cluster.nodes.items() if node.is_up)
        return await ask(self.cluster, node_id, method, request)

    async def mirror(self, name=NAME, *, dry_run=False, **config):
        config = pb.MirrorConfig(**{"source": "quorumq://node-1:9400", **config})
        request = pb.CreateMirrorRequest(name=name, config=config, dry_run=dry_run)
        return await self.call(methods.CREATE_MIRROR, request)

    async def alter(self, name=NAME, **fields):
        await self.call(methods.ALTER_MIRROR, pb.AlterMirrorRequest(name=name, **fields))

    async def status(self, name=NAME):
        return (await self.call(methods.GET_MIRROR, pb.GetMirrorRequest(name=name))).mirror

    async def until(self, condition, name=NAME, *, within_s=60):
        """Returns the first status that meets the condition."""
        deadline = asyncio.get_running_loop().time() + within_s
        while not condition(status := await self.status(name)):
            assert not self.cluster.failures, self.cluster.failures
            assert asyncio.get_running_loop().time() < deadline, status
            await asyncio.sleep(0.1)
        return status

    async def caught_up(self, name=NAME):
        """The pause lets the last changes of the source reach this site."""
        await asyncio.sleep(0.5)
        return await self.until(lambda one: not (one.lag_ms or one.is_copying), name)

    async def promote(self, name=NAME, *, force=False):
        await self.call(methods.PROMOTE_MIRROR, pb.PromoteMirrorRequest(name=name, force=force))
        return await self.until(lambda one: one.state == pb.MIRROR_STATE_PROMOTED, name)

    async def read(self, topic):
        """Returns the partition, the offset and the value of each record."""
        async with self.client.reader(topic, follow=False) as reader:
            return sorted([(one.partition, one.offset, one.value) async for one in reader])

    async def drain(self, topic, subscription="queue"):
        """Acknowledges what a queue delivers until it is quiet, and returns the values."""
        values = []
        while pulled := await self.client.pull(topic, subscription, 100, wait_ms=4_000):
            values += [one.record.value for one in pulled]
            await self.client.settle([one.receipt for one in pulled], "ack")
        return values


def has_final_progress(machine):
    """Returns whether a copy has nothing that a forced promotion would undo."""
    return machine.mirror.undo_log is None or machine.mirror.undo_log.is_empty


@Simulation
@asynccontextmanager
async def two_sites(random, *, nodes=(3, 3), kind=RedisCluster, **options):
    """Passes a source and a standby, before either has a mirror. `nodes` has the size of each, or
    one size for both."""
    sizes = (nodes, nodes) if isinstance(nodes, int) else nodes
    source, standby = (Site(kind(random, nodes=size, **options)) for size in sizes)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(source.close)
        stack.push_async_callback(standby.close)
        await source.start(standby)
        await standby.start(source)
        yield source, standby

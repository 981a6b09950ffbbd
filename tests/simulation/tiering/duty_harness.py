"""Runs a cluster whose topic `t` offloads by itself, and fails if a used object is deleted."""

import asyncio
from random import Random
from unittest.mock import patch

from node.cli.nodes.cluster import problems_of, warnings_of
from node.log.tiering import collector
from node.log.tiering.names import cluster_folder
from node.store.replica import offloads
from tests.conformance.delivery_backends import with_client
from tests.simulation.cluster import SimCluster

LOCAL_BYTES = 8_000
VALUE_BYTES = 1_000
LATE_S = 20.0


def short_periods():
    """Simulated seconds cost time too."""
    periods = {"SWEEP_DELAY_S": 0.5, "SWEEP_PAUSE_S": 2.0, "GRACE_S": 3.0, "LATE_S": LATE_S}
    return patch.multiple(collector, **periods)


def small_segments():
    return patch.multiple(offloads, BLOCK_BYTES=2_000, SEGMENT_BYTES=4_000)


class Scene:
    def __init__(self, cluster, client):
        self.cluster, self.client, self.store = cluster, client, cluster.remote
        self.sent = []
        self.group_ids = ()

    async def create(self, **settings):
        await self.client.admin.create_topic(
            "t", **{"local_retention_bytes": LOCAL_BYTES} | settings
        )
        self.follow()
        await self.led()

    def follow(self):
        catalog = max((one.catalog for one in self.cluster.brokers()), key=lambda one: one.version)
        self.group_ids = catalog.topic_by_name("default/t").group_ids
        self.folder = cluster_folder(catalog.cluster_id)
        earlier = self.store.on_delete

        def check(name):
            earlier(name)
            if name in self.used():
                self.cluster.task_failed("a collector", AssertionError(f"{name} was in use"))

        self.store.on_delete = check

    async def send(self, count, **options):
        for _ in range(count):
            value = self.cluster.random.randbytes(VALUE_BYTES)
            await self.client.send("t", value, **options)
            self.sent.append(value)

    async def read(self):
        async with self.client.reader("t", start="earliest", follow=False) as reader:
            return [record.value async for record in reader]

    def newest(self):
        """Returns the store of each partition's most advanced replica."""
        stores = ([local.store for local in self.cluster.replicas(one)] for one in self.group_ids)
        return [max(some, key=lambda one: one.machine.applied_index) for some in stores if some]

    def used(self):
        return sorted(one.name for store in self.newest() for one in store.remote_segments())

    def stored(self):
        return self.store.segments(self.folder)

    def leader_node(self):
        leader = self.cluster.leader(self.group_ids[0])
        nodes = (node for node in self.cluster.nodes.values() if node.is_up)
        return next(one for one in nodes if one.broker.replicas.get(leader.group_id) is leader)

    def follower_node(self):
        return next(one for one in self.cluster.nodes.values() if one is not self.leader_node())

    async def until(self, condition, what, within_s=120):
        """Looks less often than SimCluster.until, since these conditions read descriptors."""
        async with asyncio.timeout(within_s):
            while not condition():
                assert not self.cluster.failures, f"waiting for {what}: {self.cluster.failures}"
                await asyncio.sleep(0.25)

    async def offloaded(self, limit=LOCAL_BYTES):
        await self.until(
            lambda: all(one.local_bytes() <= limit for one in self.newest()), "uploads"
        )

    async def collected(self):
        await self.until(lambda: not self.store.pending and self.stored() == self.used(), "deletes")

    async def health(self):
        """Returns the problems and the warnings of `quorumq cluster health`, as two texts."""
        seen = await self.client.admin.get_cluster()
        return "\n".join(problems_of(seen)), "\n".join(warnings_of(seen))

    async def reports(self, text):
        """Waits until the problems contain the text, or are none if it is empty."""
        for _ in range(180):
            problems, _ = await self.health()
            if text in problems if text else not problems:
                return
            await asyncio.sleep(0.5)
        raise AssertionError(f"{text!r} is not what health says: {problems!r}")

    async def restart(self, node, remote):
        await node.stop()
        node.remote = remote
        node.start()
        await self.led()

    async def led(self):
        await self.until(lambda: all(map(self.cluster.leader, self.group_ids)), "leaders")


def _new_cluster(random, **options):
    return SimCluster(Random(random.random()), **options)


@with_client(kind=_new_cluster, remote_store=True, patches=[short_periods, small_segments]).extend
async def with_tiering(cluster, client):
    yield Scene(cluster, client)

"""A cluster with one topic, for the tests of sick and slow disks."""

import asyncio
from contextlib import asynccontextmanager

import quorumq
from cluster.tasks import TaskGroup
from node.cli.nodes.cluster import problems_of, warnings_of
from tests.simulation.harness import simulated

PARTITIONS = 6


class Scene:
    def __init__(self, cluster, client):
        self.cluster = cluster
        self.client = client
        self.changes = 0  # of leaders, as node 1 sees them
        cluster.nodes[1].broker.cluster.watch_leaders(self._count_change)

    def _count_change(self, _group_id):
        self.changes += 1

    def engines(self, *node_ids):
        return [one.engine for n in node_ids for one in self.cluster.machines[n].workers]

    def disks(self, node_id):
        return [one.broker.cluster.disk for one in self.cluster.machines[node_id].workers]

    def led_by(self, node_id):
        workers = self.cluster.machines[node_id].workers
        groups = (group for one in workers for group in one.broker.cluster.groups())
        return [group.group_id for group in groups if group.is_leader]

    async def health(self):
        seen = await self.client.admin.get_cluster()
        return problems_of(seen) + warnings_of(seen)

    async def send(self, partition=0):
        await self.client.send("events", b"x", partition=partition)

    @asynccontextmanager
    async def traffic(self):
        async def keep_sending(partition):
            while True:
                await self.send(partition)
                await asyncio.sleep(0.5)

        async with TaskGroup("traffic") as tasks:
            for partition in range(PARTITIONS):
                tasks.start(keep_sending(partition), name="send")
            yield
            tasks.cancel()

    async def stays_calm(self, seconds):
        """Checks that no node acts on its disk meanwhile."""
        disks = [disk for node_id in self.cluster.machines for disk in self.disks(node_id)]
        for _ in range(int(seconds * 10)):
            await asyncio.sleep(0.1)
            assert not any(disk.hangs or disk.slow.is_set() for disk in disks)


@simulated.extend
async def with_topic(cluster):
    async with quorumq.connect(
        [cluster.client_endpoint(1)], channels=cluster.clients.channel, rng=cluster.random
    ) as client:
        await client.admin.create_topic("events", partitions=PARTITIONS)
        await asyncio.sleep(12)  # The leaders are balanced, and the groups quiesce.
        yield Scene(cluster, client)

"""Kills a worker, a leader and a node that serves workers, all under load."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from node.cli.demo.errors import DemoFailed, within
from node.cli.demo.publish import Acknowledgements
from node.cli.demo.worker import PARTITIONS, SUBSCRIPTION, TOPIC
from node.cli.demo.workers import Workers
from node.local_cluster import LocalCluster
from quorumq import Client

REPLICATION_FACTOR = 3
_RECOVERY_S = 60.0
_IN_SYNC_S = 60.0
_ASK_EVERY_S = 0.2


@dataclass(slots=True)
class Kills:
    """Injects the demo's failures. `say` prints a line, and `killed` names the victims by role."""

    cluster: LocalCluster
    client: Client
    workers: Workers
    acknowledgements: Acknowledgements
    say: Callable[[str], None]
    killed: dict[str, str] = field(default_factory=dict)

    async def run(self) -> None:
        """Performs the kills in sequence, and restarts each killed node. Raises DemoFailed."""
        self.killed["worker"] = name = await self.workers.kill_one()
        self.say(f"killed {name}: the others get what it held")
        await self._kill_leader()
        await self.in_sync_replicas()  # else a partition would be left with one replica
        await self._kill_relay()

    async def in_sync_replicas(self) -> int:
        """Waits up to _IN_SYNC_S for all replicas to be in sync, and returns how many are."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _IN_SYNC_S
        while True:
            topic = await self.client.admin.describe_topic(TOPIC)
            count = sum(r.in_sync for p in topic.partitions for r in p.replicas)
            if count >= PARTITIONS * REPLICATION_FACTOR or loop.time() > deadline:
                return count
            await asyncio.sleep(_ASK_EVERY_S)

    async def _kill_leader(self) -> None:
        """Kills the node that leads most partitions, and restarts it after their failover."""
        topic = (await self.client.admin.metadata(TOPIC)).topics[0]
        leaders = [p.leader.node_id for p in topic.partitions if p.HasField("leader")]
        if not leaders:
            raise DemoFailed("no partition has a leader to kill")
        [(node_id, _)] = Counter(leaders).most_common(1)
        led = [p.partition for p in topic.partitions if p.leader.node_id == node_id]
        self.killed["leader"] = f"node {node_id}, {len(led)} partitions"
        self.cluster.kill(node_id)
        self.acknowledgements.killed(led, now=asyncio.get_running_loop().time())
        self.say(f"killed node {node_id}, the leader of partitions {', '.join(map(str, led))}")
        await within(
            _RECOVERY_S,
            self.acknowledgements.recovered.wait(),
            f"partitions {led} found no new leader",
        )
        await self._restart(node_id)

    async def _kill_relay(self) -> None:
        """Kills and restarts the node that most workers are connected to."""
        sessions = await self.client.admin.list_sessions(TOPIC, SUBSCRIPTION)
        nodes = Counter(session.node_id for session in sessions if session.node_id)
        if not nodes:
            raise DemoFailed("no node serves a worker")
        [(node_id, count)] = nodes.most_common(1)
        self.killed["serving node"] = f"node {node_id}, {count} workers"
        self.cluster.kill(node_id)
        self.say(f"killed node {node_id}, which served {count} workers: they go on through others")
        await self._restart(node_id)

    async def _restart(self, node_id: int) -> None:
        await self.cluster.restart(node_id)
        self.say(f"restarted node {node_id}")

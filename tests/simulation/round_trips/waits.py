"""Tells from virtual time what a client has waited for.

The clients' links take no time here, a link between nodes takes 0.1 µs, a flush 10 µs, and no timer
is shorter than 1 ms. The digits of a duration therefore count the steps that ran in sequence.
"""

import asyncio
from contextlib import contextmanager
from typing import NamedTuple

from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.entries.harness import group_of
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.network import NetworkFaults
from tests.simulation.protocol_servers import SERVERS
from tests.simulation.whole.environment import WholeNode

_HOP_S = 1e-7
_HOPS_PER_FLUSH = 100
_TIMER_S_MIN = 0.0005
_DEFERRED_WORK_S = 0.3


class AllProtocols(AmqpCluster, KafkaCluster):
    node_type = WholeNode
    protocols = tuple(SERVERS)
    first_encrypted_run = 0
    small_disks = None

    def __init__(self, random, flush_s=0.0001):
        self.flush_s = flush_s
        super().__init__(random, checkpoint_entries_max=1_000, sync_delay_s=lambda: self.flush_s)


async def move_leader(cluster, node_id, topic="t"):
    await cluster.until(
        lambda: all(b.catalog.topic_by_name(f"default/{topic}") for b in cluster.brokers()), "topic"
    )
    group_id = group_of(cluster, topic)
    await cluster.until(lambda: len(cluster.replicas(group_id)) == 3, "replicas")
    await cluster.until(lambda: cluster.leader(group_id), "leader")
    wanted = cluster.nodes[node_id].broker.router.local(group_id).raft
    if not wanted.is_leader:
        cluster.leader(group_id).raft.transfer_leadership(wanted.replica_id)
        await cluster.until(lambda: wanted.is_leader, "transfer")


class Cost(NamedTuple):
    """The averages for one operation."""

    timers: float  # the share of the operations that have waited for one
    awaited_flushes: float
    round_trips: float
    flushes: float  # of the node with the most, including those that nobody waits for


class Scene:
    """Gives a pattern its cluster, and measures its operations.

    The pattern connects its clients to `node_id`, creates its queues and `place`s them. It then
    passes one operation to `repeat`, which marks with `waiting` what its client waits for.
    """

    def __init__(self, cluster, node_id, is_local):
        self.cluster = cluster
        self.node_id = node_id
        self.cost = None
        self._is_local = is_local
        self._waits_s = []
        cluster.clients.latency_s = lambda _endpoint: 0

    async def place(self, *topics):
        leader_id = self.node_id if self._is_local else self.node_id % 3 + 1
        for topic in topics:
            await move_leader(self.cluster, leader_id, topic)

    @contextmanager
    def waiting(self):
        now = asyncio.get_running_loop().time
        began = now()
        yield
        self._waits_s.append(now() - began)

    async def repeat(self, operation, *, times=10, warm_up=3, pause_s=0.013):
        """Awaits `operation` with a pause before each call, and sets `cost`."""

        async def play(count):
            for _ in range(count):
                await asyncio.sleep(pause_s)
                await operation()

        await asyncio.sleep(_DEFERRED_WORK_S)
        self.cluster.network.faults = NetworkFaults.fixed_delay(1000 * _HOP_S)
        self.cluster.flush_s = _HOPS_PER_FLUSH * _HOP_S
        await play(warm_up)
        self._waits_s.clear()
        before = {node: node.engine.syncs for node in self.cluster.nodes.values()}
        await play(times)
        assert self._waits_s, "the operation has not marked what it waits for"
        steps = [round(wait_s / _HOP_S) for wait_s in self._waits_s if wait_s < _TIMER_S_MIN]
        self.cost = Cost(
            timers=(len(self._waits_s) - len(steps)) / times,
            awaited_flushes=sum(count // _HOPS_PER_FLUSH for count in steps) / times,
            round_trips=sum(count % _HOPS_PER_FLUSH for count in steps) / 2 / times,
            flushes=max(node.engine.syncs - syncs for node, syncs in before.items()) / times,
        )

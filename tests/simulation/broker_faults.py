"""What happens to the nodes of a random run (brokers.py): one fault after the other, each drawn by
the seed, some of them made of several at the worst moments."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from random import Random

from cluster.api import ControllerUnavailable
from cluster.controller import commands as c
from cluster.controller.model import OperationKind
from cluster.raft.errors import RaftRefused
from tests.simulation.cluster import FORGETTABLE_BATCHES, SimCluster, SimNode
from tests.simulation.network import NetworkFaults

Fault = Callable[[], Awaitable[None]]


class Faults:
    """`sync_s_max` is how long a disk takes at most, and changes meanwhile."""

    def __init__(self, cluster: SimCluster, random: Random, group_ids: tuple[int, ...]) -> None:
        self.cluster = cluster
        self.random = random
        self.group_ids = group_ids
        self.sync_s_max = 0.002
        self.happened: list[str] = []
        self._has_lost_a_disk = False
        self._chances: list[tuple[Fault, int]] = [
            (self.crash_a_leader, 2),
            (self.crash_leaders_back_to_back, 3),
            (self.stop_a_node, 1),
            (self.cut_a_leader_off, 3),
            (self.cut_a_leader_off_and_then_its_successor, 4),
            (self.transfer_a_leadership, 2),
            (self.block_one_way, 1),
            (self.pressure, 1),
            (self.disk_full, 2),
            (self.slow_disks, 2),
            (self.hang_a_disk, 1),
            (self.move_a_clock, 2),
            (self.lose_a_disk, 1),
            (self.move_a_replica, 2 * (len(cluster.nodes) > 3)),
            (self.bad_network, 1),
        ]

    async def storm(self, seconds: float) -> None:
        end = self.now + seconds
        faults = [fault for fault, weight in self._chances for _ in range(weight)]
        while self.now < end:
            await asyncio.sleep(self.random.uniform(0.0, 0.6))
            fault = self.random.choice(faults)
            self.happened.append(f"{self.now:.3f} {getattr(fault, '__name__', fault)}")
            await fault()

    async def calm(self) -> None:
        """All is well from here on."""
        self.cluster.network.heal()
        self.cluster.network.faults = NetworkFaults()
        self.sync_s_max = 0.002
        for node in self.cluster.nodes.values():
            node.engine.pressure = 0.0
            if node.broker is None:
                node.start()
            self._fill(node, room_bytes=None)

    @property
    def now(self) -> float:
        return asyncio.get_running_loop().time()

    # --- faults ----------------------------------------------------------------------------------

    async def crash_a_leader(self) -> None:
        node = self._leading(self._group())
        if node is not None:
            await node.crash()
            await self._a_while(2.0)
            node.start()

    async def crash_leaders_back_to_back(self) -> None:
        """The second one as soon as it leads, or a moment later."""
        group_id = self._group()
        first = self._leading(group_id)
        if first is None:
            return
        await first.crash()
        second = await self._successor(group_id, first)
        first.start()
        if second is not None:
            await self._a_while(0.1)
            await second.crash()
            await self._a_while(1.5)
            second.start()

    async def stop_a_node(self) -> None:
        node = self.random.choice(list(self.cluster.nodes.values()))
        await node.stop()
        await self._a_while(1.0)
        node.start()

    async def cut_a_leader_off(self) -> None:
        """What it was given stays unresolved; it comes back as one among others."""
        node = self._leading(self._group())
        if node is not None:
            self.cluster.network.isolate(node.node_id, self.cluster.nodes)
            await self._a_while(3.0)
            self.cluster.network.heal()

    async def cut_a_leader_off_and_then_its_successor(self) -> None:
        """The successor goes just when the first one hears of it again, and may lead anew."""
        group_id = self._group()
        first = self._leading(group_id)
        if first is None:
            return
        network, nodes = self.cluster.network, self.cluster.nodes
        network.isolate(first.node_id, nodes)
        second = await self._successor(group_id, first)
        if second is not None:
            await self._a_while(0.05)
            network.heal()
            await self._a_while(0.02)
            if self.random.random() < 0.5 and second.is_up:
                await second.crash()
                await self._a_while(1.5)
                second.start()
            else:
                network.isolate(second.node_id, nodes)
                await self._a_while(1.5)
        network.heal()

    async def transfer_a_leadership(self) -> None:
        leader = self.cluster.leader(self._group())
        if leader is not None:
            group = leader.group
            others = [one for one in group.configuration.voters if one != group.replica_id]
            try:
                group.transfer_leadership(self.random.choice(others))
            except RaftRefused:
                return  # one is under way

    async def block_one_way(self) -> None:
        one, other = self.random.sample(sorted(self.cluster.nodes), 2)
        self.cluster.network.block(one, other)
        await self._a_while(3.0)
        self.cluster.network.unblock(one, other)

    async def pressure(self) -> None:
        node = self.random.choice(list(self.cluster.nodes.values()))
        node.engine.pressure = 1.0
        await self._a_while(0.5)
        node.engine.pressure = 0.0

    async def disk_full(self) -> None:
        node = self.random.choice(list(self.cluster.nodes.values()))
        self._fill(node, room_bytes=self.random.choice([0, 200 << 20, 1 << 30]))
        await self._a_while(3.0)
        if self.random.random() < 0.7:  # else till the calm, or till it starts again
            self._fill(node, room_bytes=None)

    def _fill(self, node: SimNode, *, room_bytes: int | None) -> None:
        """As node/store/storage/disk_watch.py does. None: there is room again."""
        if node.broker is not None:
            is_full = room_bytes is not None
            node.disk.full = is_full
            node.engine.room_bytes = 1 << 40 if room_bytes is None else room_bytes
            node.broker.cluster.set_disk_full(is_full, node.broker.cluster.space.reserve_bytes())
            node.broker.cluster.set_avoids_leadership(is_full)

    async def hang_a_disk(self) -> None:
        """In its next flush."""
        node = self.random.choice(list(self.cluster.nodes.values()))
        node.engine.hangs_s = self.random.choice([0.7, 5.0])

    async def move_a_clock(self) -> None:
        node = self.random.choice(list(self.cluster.nodes.values()))
        hour_ms = self.random.choice([-3_600_000, 3_600_000])
        node.clock.wall_offset_ms += hour_ms
        await self._a_while(2.0)
        node.clock.wall_offset_ms -= hour_ms

    async def lose_a_disk(self) -> None:
        """Once: a second one could be the last that has a record."""
        node = self.random.choice(list(self.cluster.nodes.values()))
        if node.is_up and not self._has_lost_a_disk:
            self._has_lost_a_disk = True
            if self.cluster.workers == 1 and node.cluster_id and len(self.happened) % 2:
                await node.crash(forget_synced=FORGETTABLE_BATCHES)
                await node.salvage()
            else:
                await node.crash(wipe=True)
            if not node.is_up:
                node.start()

    async def move_a_replica(self) -> None:
        """It goes on through what happens next."""
        brokers = self.cluster.brokers()
        if not brokers:
            return
        catalog = brokers[0].controller.catalog
        group = catalog.group(self._group())
        if group is None:
            return  # the node has lost its disk, and does not know the catalog yet
        here = group.desired_nodes()
        elsewhere = [node_id for node_id in self.cluster.nodes if node_id not in here]
        move = c.StartOperation(
            kind=OperationKind.MOVE_REPLICA,
            node_id=self.random.choice(here),
            to_node_id=self.random.choice(elsewhere),
            owner=group.owner,
            partition=group.partition,
        )
        with contextlib.suppress(ControllerUnavailable):
            await brokers[0].controller.propose(move, timeout_ms=500)

    async def slow_disks(self) -> None:
        self.sync_s_max = self.random.choice([0.01, 0.1])
        await self._a_while(2.0)
        self.sync_s_max = 0.002

    async def bad_network(self) -> None:
        self.cluster.network.faults = NetworkFaults(
            delay_ms_max=30, loss=0.05, duplicate=0.05, reorder=0.1, stream_break=0.01
        )
        await self._a_while(2.0)
        self.cluster.network.faults = NetworkFaults()

    # --- helpers ---------------------------------------------------------------------------------

    def _group(self) -> int:
        return self.random.choice(self.group_ids)

    async def _a_while(self, seconds: float) -> None:
        """Often much less."""
        await asyncio.sleep(seconds * self.random.random() ** 2)

    def _leading(self, group_id: int) -> SimNode | None:
        leader = self.cluster.leader(group_id)
        if leader is None:
            return None
        for node in self.cluster.nodes.values():
            if node.broker is not None and node.broker.replicas.get(group_id) is leader:
                return node
        raise AssertionError(f"the leader of group {group_id} is on no node")

    async def _successor(self, group_id: int, former: SimNode) -> SimNode | None:
        """None if nobody else leads within some seconds."""
        deadline = self.now + 4.0
        while self.now < deadline:
            node = self._leading(group_id)
            if node is not None and node is not former:
                return node
            await asyncio.sleep(0.002)
        return None

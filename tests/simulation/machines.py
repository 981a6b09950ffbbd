"""Runs several simulated workers as one machine, in the way that the supervisor does.

The workers are ordinary entries of `cluster.nodes`, under their member ids.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from cluster.controller.catalog import Catalog
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from cluster.worker_address import WORKER_ID_STEP

if TYPE_CHECKING:
    from tests.simulation.cluster import SimCluster, SimNode

_POLL_S = 0.05


def voter_violation(catalog: Catalog, group: CatalogGroup) -> str:
    """Returns how the group depends on one machine too much, or "".

    Leaders report every configuration before they leave it, so this covers both halves of each
    joint configuration. Only the single voter of a group may be joined by a sibling, as it moves.
    """
    for voters in (group.desired, group.observed.voters):
        nodes = [node_id for node_id in map(group.node_of, voters) if node_id]
        machines = [catalog.machine_of(node_id) for node_id in nodes]
        is_sole_voter_moving = len(group.desired) == 1 and len(voters) == 2
        if len(set(machines)) < len(machines) and not is_sole_voter_moving:
            return f"group {group.group_id} has two voters on one machine: {nodes}"
    # A forced recovery may make another worker a voter for a while, but never a desired one.
    nodes = group.desired_nodes()
    if group.group_id == CONTROLLER_GROUP_ID and nodes != catalog.desired_machines(group):
        return f"only worker 0 may vote in the controller: {nodes}"
    return ""


class SimMachine:
    """Holds the workers that have a directory. `count` is the configured number."""

    def __init__(self, cluster: SimCluster, first: SimNode) -> None:
        self.cluster = cluster
        self.first = first
        self.count = 1
        self.others: dict[int, SimNode] = {}  # by worker number
        self._directories = 0
        self._supervising: asyncio.Task[None] | None = None

    @property
    def workers(self) -> list[SimNode]:
        return [self.first, *self.others.values()]

    @property
    def is_settled(self) -> bool:
        """Whether exactly the configured workers run and are members."""
        if not all(worker.is_up for worker in self.workers) or len(self.workers) != self.count:
            return False
        members = self.first.broker.catalog.workers_of(self.first.node_id)
        found = {(member.node_id, member.incarnation, member.is_retiring) for member in members}
        return found == {(worker.node_id, worker.incarnation, False) for worker in self.workers}

    def start(self, count: int | None = None) -> None:
        """Starts the workers that are down. Surplus ones retire, and missing ones are created."""
        self.count = count or self.count
        for number, worker in self.others.items():
            worker.is_retiring = number >= self.count
        for worker in self.workers:
            if not worker.is_up:
                worker.start()
        if self._supervising is None:
            self._supervising = asyncio.create_task(self._supervise())

    async def crash(self, *, wipe: bool = False) -> None:
        await self.end_supervision()
        running = [worker for worker in self.workers if worker.is_up]
        await asyncio.gather(*(w.crash(wipe=wipe and w is self.first) for w in running))
        if wipe:
            for number in list(self.others):
                self._delete(number)

    async def stop(self) -> None:
        await self.end_supervision()
        await asyncio.gather(*(worker.stop() for worker in self.workers if worker.is_up))

    async def lose_directory(self, number: int) -> None:
        """Kills a worker other than worker 0, which then starts empty."""
        await self.others[number].crash()
        self._delete(number)

    async def end_supervision(self) -> None:
        task, self._supervising = self._supervising, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled(), task.exception()

    async def _supervise(self) -> None:
        while True:
            broker = self.first.broker
            if broker and broker.catalog.is_current(self.first.node_id, self.first.incarnation):
                await self._follow(broker.catalog)
            await asyncio.sleep(_POLL_S)

    async def _follow(self, catalog: Catalog) -> None:
        for number, worker in list(self.others.items()):
            if catalog.is_gone(worker.node_id, worker.incarnation):
                self._delete(number)
                if worker.is_up:
                    await asyncio.shield(worker.crash())
        for number in range(1, self.count):
            if number not in self.others:
                self.create(number).start()

    def create(self, number: int) -> SimNode:
        first = self.first
        worker = type(first)(self.cluster, first.node_id + number * WORKER_ID_STEP)
        self._directories += 1
        worker.incarnation = f"w{worker.node_id}.{self._directories}"
        worker.parent_id = first.node_id
        worker.clock = first.clock
        worker.initial_peers = {first.node_id: first.endpoint, worker.node_id: worker.endpoint}
        self.others[number] = self.cluster.nodes[worker.node_id] = worker
        return worker

    def _delete(self, number: int) -> None:
        del self.cluster.nodes[self.others.pop(number).node_id]

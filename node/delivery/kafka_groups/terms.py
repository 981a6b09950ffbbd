"""Begins and ends the terms in which a node coordinates groups, and runs their timeouts."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress

from cluster.api import Cluster
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import QUICK_RETRY_S, every, poll_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import WorkPace
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.delivery.kafka_groups.model import ALL_GROUPS_BYTES_MAX, GroupError, GroupRefused
from node.delivery.kafka_groups.offsets import GroupOffsets
from node.delivery.kafka_groups.partitions import GroupPartitions, PartitionLink
from node.delivery.kafka_groups.stores import ControllerStore, GroupRowStore, GroupStore
from node.delivery.kafka_groups.term import STEP_S, CoordinatorTerm
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.partition_router import PartitionRouter

_TICK_S = 0.1


class CoordinatorTerms:
    """Has at most one term for each shard. The terms share one timer and one memory budget."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        objects: CatalogObjects,
        offsets: GroupOffsets,
        locator: CoordinatorLocator,
        tasks: TaskGroup,
    ) -> None:
        self._cluster = cluster
        self._router = router
        self._access = access
        self._objects = objects
        self._offsets = offsets
        self._locator = locator
        self._tasks = tasks
        self._partitions = GroupPartitions(router, locator)
        self._terms: dict[int, CoordinatorTerm] = {}
        self._beginning: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._is_ticking = False

    def current(self) -> dict[int, CoordinatorTerm]:
        """Returns the terms by shard, and drops those that have ended."""
        for shard in [shard for shard, term in self._terms.items() if not term.is_current]:
            self.end(shard)
        return dict(self._terms)

    def end(self, shard: int) -> None:
        if (term := self._terms.pop(shard, None)) is not None:
            term.end()

    async def at(self, shard: int) -> CoordinatorTerm:
        """Raises GroupRefused unless this node coordinates the groups of the shard."""
        if (term := self._terms.get(shard)) is not None and term.is_current:
            return term
        self.end(shard)
        if shard == CONTROLLER_GROUP_ID:
            return self._add(shard, self._controller_store())
        deadline = Deadline(STEP_S)
        try:
            async with asyncio.timeout_at(deadline.at), self._beginning[shard]:
                if (term := self.current().get(shard)) is not None:
                    return term
                return self._add(shard, await self._partition_store(shard, deadline))
        except TimeoutError as error:
            raise GroupRefused(GroupError.NOT_COORDINATOR) from error

    async def catch_up(self) -> None:
        """Waits until the catalog has every change that was made before this call."""
        try:
            await self._access.current(Deadline(STEP_S))
        except RequestRefused as refused:
            raise GroupRefused(GroupError.NOT_COORDINATOR, str(refused)) from refused

    def _controller_store(self) -> GroupStore:
        controller = self._cluster.host.groups.get(CONTROLLER_GROUP_ID)
        if controller is None or not controller.elected_term or not self._locator.is_enabled:
            raise GroupRefused(GroupError.NOT_COORDINATOR)
        if not controller.is_leader:  # It has not applied the log of earlier terms yet.
            raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        return ControllerStore(controller, self._router.catalog)

    async def _partition_store(self, shard: int, deadline: Deadline) -> GroupStore:
        router = self._router

        def is_settled() -> bool:
            return not router.elected_term(shard) or router.led_here(shard) is not None

        await poll_until(is_settled, QUICK_RETRY_S, deadline)
        if self._locator.node_at(shard) != router.node_id:
            raise GroupRefused(GroupError.NOT_COORDINATOR)
        store = GroupRowStore(PartitionLink(self._partitions, shard), self._tasks)
        await store.begin(deadline)
        await self.catch_up()  # The earlier terms have also written to the catalog.
        return store

    def _add(self, shard: int, store: GroupStore) -> CoordinatorTerm:
        store.check()
        term = self._terms[shard] = CoordinatorTerm(
            store,
            self._objects,
            self._offsets,
            self._tasks,
            wall_ms=self._cluster.platform.clock.wall_ms(),
            room=self._room,
            wake=self._wake,
        )
        return term

    def _room(self) -> int:
        return ALL_GROUPS_BYTES_MAX - sum(term.used_bytes for term in self._terms.values())

    def _wake(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            with suppress(TaskGroupClosing):
                self._tasks.start(self._tick(), name="group timeouts")

    async def _tick(self) -> None:
        async for elapsed_ms in every(_TICK_S):
            if not (terms := [term for term in self.current().values() if term.used_bytes]):
                break
            pace = WorkPace()
            for term in terms:
                await term.tick(elapsed_ms, pace)
        self._is_ticking = False

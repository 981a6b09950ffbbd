"""Adds partitions to a topic, which is called a *growth*.

The slot map assigns keys to partitions. *Fencing* makes a partition reject records that the old map
routed, and returns its *boundary offset*, where those records end.

    BeginGrowth in the catalog ──► FenceSlotMap in every partition ──► FinishGrowth in the catalog

The new partitions and the new slot map appear only in the last step. No record can therefore be
routed by the new map while the old one is still accepted somewhere. Each step may be repeated, and
the controller's leader completes every growth that it finds begun.

A change of the topic's `key_hash` also moves keys. It begins a growth that adds no partition.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass

from cluster.api import Cluster
from cluster.controller import commands as c
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.leading import while_leading
from node.base.background.timing import RETRY_S
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.log.partition_growth.subscriptions import AddedSubscriptions
from node.partition.commands import FenceSlotMap, SlotMapFenced
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog_access import CatalogAccess, full_limit
from node.store.metadata.partition_router import PartitionRouter, propose, topic_deleted
from node.store.metadata.public_reasons import public_reason
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.growth import refuse_growth
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.v1 import growth_pb2 as own

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class GrowthDriver:
    """Begins growths for requests to this node, and finishes all while it leads the controller."""

    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    subscriptions: AddedSubscriptions
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._woken = asyncio.Event()
        self._fence = self.router.offer("partition.fence", self._fence_here, relays=True)
        self.router.watch_catalog(self._wake)
        self.tasks.start(while_leading(self.cluster.machine, self._finish_all), name="growth")

    def check(self, topic: Topic, partitions: int) -> None:
        """Raises RequestRefused unless the topic could grow to this many partitions now."""
        catalog = self.access.catalog
        command = self._begin_command(topic, partitions)
        if (refused := refuse_growth(catalog, topic, partitions, command.assignment)) is not None:
            limit = full_limit(catalog, command)
            raise RequestRefused(public_reason(refused.reason), refused.message, limit=limit)

    async def grow(self, topic: Topic, partitions: int, deadline: Deadline) -> None:
        """Returns when the topic has at least this many partitions. Raises RequestRefused."""
        while (topic := self._current(topic)).partitions < partitions:
            if not topic.pending_partitions:
                await self._begin(topic, partitions, deadline)
            await self._await_epoch(topic, "partitions are being added to", deadline)
        await self.subscriptions.open_all(topic, Deadline(min(HOLD_S, deadline.left_s())))

    async def check_partitions(self, topic: Topic, deadline: Deadline) -> None:
        """Raises RequestRefused unless every partition answers. One that cannot be fenced would
        keep the producers of all others waiting."""
        await self._fence_all(topic, 0, deadline)  # Epoch 0 fences nothing.

    async def await_key_hash(self, topic: Topic, deadline: Deadline) -> None:
        """Returns when no producer can use the former key hash. Raises RequestRefused."""
        if (topic := self._current(topic)).pending_partitions:
            await self._await_epoch(topic, "the key hash is being changed in", deadline)

    async def _await_epoch(self, topic: Topic, activity: str, deadline: Deadline) -> None:
        try:
            await self.router.next_epoch(topic, deadline)
        except RequestRefused as refused:
            if not refused.error.retriable:
                raise
            text = f"{activity} {topic.name}, which will finish by itself"
            raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True) from refused

    async def _begin(self, topic: Topic, partitions: int, deadline: Deadline) -> None:
        await self.check_partitions(topic, deadline)
        try:
            await self.access.command(
                lambda: self._begin_command(self._current(topic), partitions), c.Done, deadline
            )
        except RequestRefused as refused:
            if refused.reason != "BAD_REQUEST":
                raise
            # If another growth has ended meanwhile, the assignment was too long. `grow` retries.
            await self.access.current(deadline)
            if self._current(topic).partitions == topic.partitions:
                raise

    def _current(self, topic: Topic) -> Topic:
        if (current := self.access.catalog.topic(topic.number)) is None:
            raise topic_deleted()
        return current

    def _begin_command(self, topic: Topic, partitions: int) -> t.BeginGrowth:
        assignment = self._assignment(topic, partitions)
        return t.BeginGrowth(topic_id=topic.topic_id, partitions=partitions, assignment=assignment)

    def _assignment(self, topic: Topic, partitions: int) -> tuple[int, ...]:
        """Chooses nodes for the added partitions. The catalog refuses too few of them."""
        added = max(0, partitions - topic.partitions)
        rotation = topic.number + topic.partitions
        try:
            return assign_replicas(self.cluster, added, topic.replication_factor, rotation)
        except RequestRefused:
            return ()

    def _wake(self) -> None:
        if self.access.catalog.growing_topics():
            self._woken.set()

    async def _finish_all(self) -> None:
        async with TaskGroup("growths") as tasks:
            growths = KeyedTasks(tasks, "grow")
            while True:
                self._woken.clear()
                for topic in self.access.catalog.growing_topics():
                    if not self.access.catalog.is_passive(topic.number):
                        growths.start(topic.number, self._finish, topic)
                await self._woken.wait()

    async def _finish(self, topic: Topic) -> None:
        """Makes one attempt. `_finish_all` starts another if the topic is still growing."""
        try:
            await self._fence_and_publish(topic)
        except RequestRefused as refused:
            logger.info("adding partitions to %s is delayed: %s", topic.name, refused)
            await asyncio.sleep(RETRY_S)
        self._wake()

    async def _fence_and_publish(self, topic: Topic) -> None:
        epoch = topic.partition_epoch + 1
        boundaries = await self._fence_all(topic, epoch, Deadline(HOLD_S))
        await self.access.command(
            lambda: t.FinishGrowth(
                topic_id=topic.topic_id,
                partition_epoch=epoch,
                boundary_offsets=boundaries,
                assignment=self._assignment(self._current(topic), topic.pending_partitions),
            ),
            c.Done,
            Deadline(HOLD_S),
        )
        with suppress(RequestRefused):
            logger.info("topic %s has %d partitions", topic.name, self._current(topic).partitions)

    async def _fence_all(self, topic: Topic, epoch: int, deadline: Deadline) -> tuple[int, ...]:
        """Returns the boundary offset of each partition. Raises RequestRefused."""
        request = own.FenceRequest(partition_epoch=epoch)
        boundaries: list[int] = []
        for answer in await self.router.ask_all(topic.group_ids, self._fence, request, deadline):
            if isinstance(answer, RequestRefused):
                text = f"partition {len(boundaries)} of {topic.name}: {answer.error.message}"
                raise RequestRefused(answer.reason, text) from answer
            boundaries.append(answer.boundary_offset)
        return tuple(boundaries)

    async def _fence_here(
        self, local: LocalReplica, request: own.FenceRequest
    ) -> own.FenceResponse:
        reply = await propose(local, FenceSlotMap(local.store.stamp(), request.partition_epoch))
        assert isinstance(reply, SlotMapFenced), f"{reply!r} to a FenceSlotMap"
        return own.FenceResponse(boundary_offset=reply.boundary_offset)

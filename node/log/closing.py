"""Keeps new records out of topics while a queue is found empty and deleted.

The partitions know whether a queue is empty, but the catalog deletes it. A record could be
confirmed between these two steps, so the topic is *closed* first, and its leaders hold new records.

    CloseTopics in the catalog ──► RequireCatalog in each group ──► the count ──► the deletion

RequireCatalog follows all appends that were proposed before the leader knew of the closing, and no
later leader proposes anything without knowing of it (write_gate.py).

The controller's leader reopens a topic that stays closed, since the deleting node may have died. It
may also be merely slow, so the catalog refuses its deletion once a topic has been reopened.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from google.protobuf.empty_pb2 import Empty
from google.protobuf.wrappers_pb2 import UInt64Value

from cluster.api import Cluster
from cluster.controller.commands import Done
from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog_access import FRESH_S, CatalogAccess
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.closing import still_closed
from node.store.metadata.topics.model import ClosedTopic
from node.store.metadata.write_gate import require_catalog
from node.store.replica.local import LocalReplica

# The controller's leader reopens a topic after this long, or at most twice as long.
_CLOSED_S = 3.0


@dataclass(eq=False, repr=False)
class TopicClosing:
    """Closes topics for requests to this node, and reopens any while it leads the controller."""

    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._catalog = self.access.catalog
        self._woken = asyncio.Event()
        self._require = self.router.offer("partition.require_catalog", self._require_here)
        self.router.watch_catalog(self._wake)
        self.tasks.start(while_leading(self.cluster.machine, self._reopen_overdue), name="closing")

    @asynccontextmanager
    async def closed(
        self, topic_ids: Collection[str], deadline: Deadline
    ) -> AsyncIterator[tuple[ClosedTopic, ...]]:
        """Yields the condition of a deletion, once no further record can be stored in the topics
        while that condition holds. Raises RequestRefused."""
        topics = filter(None, map(self._catalog.topic_by_id, topic_ids))
        numbers = tuple(sorted({topic.number for topic in topics}))
        # Another deletion may have reopened a topic by the time the reply arrives.
        while True:
            await self.access.submit(lambda: t.CloseTopics(numbers=numbers), Done, deadline)
            if all(number in self._catalog.closed_topics for number in numbers):
                break
        closed = tuple(self._catalog.closed_topics[number] for number in numbers)
        try:
            await self._tell_leaders(numbers, deadline)
            yield closed
        except RequestRefused:
            await self._reopen(closed)
            raise
        await self._reopen(closed)

    def has_reopened(self, closed: tuple[ClosedTopic, ...]) -> bool:
        return still_closed(self._catalog, closed) != closed

    async def _tell_leaders(self, numbers: tuple[int, ...], deadline: Deadline) -> None:
        topics = filter(None, map(self._catalog.topic, numbers))
        group_ids = [group_id for topic in topics for group_id in topic.group_ids]
        version = UInt64Value(value=self._catalog.version)
        for answer in await self.router.ask_all(group_ids, self._require, version, deadline):
            if isinstance(answer, RequestRefused) and answer.reason != "TOPIC_NOT_FOUND":
                raise answer

    async def _require_here(self, local: LocalReplica, version: UInt64Value) -> Empty:
        if self._catalog.version < version.value:
            await self.access.fresh(Deadline(FRESH_S))
            # The topic may have left its shared group, so the next attempt finds its replica anew.
            raise LeaderNotReady("the leader is catching up with the catalog")
        is_instance = local.group is not local.raft
        host = self.router.instances.host(local.group_id) if is_instance else local
        if host is None:
            raise LeaderNotReady("the shared group is not ready")
        await require_catalog(host, self._catalog)
        return Empty()

    async def _reopen(self, closed: tuple[ClosedTopic, ...]) -> None:
        """Leaves the topics to `_reopen_overdue` if the controller does not answer."""
        if remaining := still_closed(self._catalog, closed):
            command = t.ReopenTopics(closed=remaining)
            with suppress(RequestRefused):
                await self.access.submit(lambda: command, Done, Deadline(FRESH_S))

    def _wake(self) -> None:
        if self._catalog.closed_topics:
            self._woken.set()

    async def _reopen_overdue(self) -> None:
        while True:
            self._woken.clear()
            if closed := tuple(self._catalog.closed_topics.values()):
                await asyncio.sleep(_CLOSED_S)
                await self._reopen(closed)
            else:
                await self._woken.wait()

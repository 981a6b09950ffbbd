"""Raises the replication factor of topics once the cluster has enough nodes.

The target is a policy's factor, or the topic's *pending* factor: the default, which it could not
get when it was created in a smaller cluster.
"""

from __future__ import annotations

import asyncio
import logging

from cluster.api import Cluster
from cluster.controller.commands import Done
from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.background.timing import SLOW_RETRY_S
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.topics import topic_factor
from node.store.metadata.read_only import read_only_refusal
from node.store.metadata.topics.apply import may_raise_replication
from node.store.metadata.topics.commands import RaiseReplication
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.replication import pending_factor

logger = logging.getLogger(__name__)

_TOPICS_PER_COMMAND = 200
_TIMEOUT_S = 30.0
_PAUSE_S_PER_TOPIC = 0.000_2  # Checking a topic takes microseconds, so this bounds the CPU share.


class PendingReplication:
    """Runs while this node leads the controller, and changes only the factor. The reconciler then
    adds the replicas, a few at a time."""

    def __init__(self, cluster: Cluster, access: CatalogAccess, tasks: TaskGroup) -> None:
        self._access = access
        self._woken = asyncio.Event()
        self._edits = 0
        cluster.on_change(self._catalog_changed)
        tasks.start(while_leading(cluster.machine, self._run), name="pending replication")

    def _catalog_changed(self, _changes: object) -> None:
        if self._edits != self._access.catalog.edits:
            self._edits = self._access.catalog.edits
            self._woken.set()

    async def _run(self) -> None:
        while True:
            self._woken.clear()
            try:
                await self.raise_due(Deadline(_TIMEOUT_S))
            except RequestRefused as refused:
                logger.warning("raising replication factors was interrupted: %s", refused)
                await asyncio.sleep(SLOW_RETRY_S)
                self._woken.set()
            await asyncio.sleep(self._access.catalog.topic_count * _PAUSE_S_PER_TOPIC)
            await self._woken.wait()

    async def raise_due(self, deadline: Deadline) -> None:
        """Raises every factor that the cluster allows. Any node may call it. Raises
        RequestRefused."""
        while due := await self._due():
            await self._raise_some(due, deadline)

    async def _due(self) -> list[tuple[Topic, int]]:
        """Returns the topics with their new factors."""
        catalog = self._access.catalog
        due = list[tuple[Topic, int]]()
        has_policies = policies_of(catalog).sets("replication_factor")
        async for topic in paced(catalog.topics(with_internal=True)):
            if read_only_refusal(catalog, topic.number) is not None:
                continue  # The pending factor in a copy's settings is that of its source.
            by_policy = topic_factor(catalog, topic) if has_policies else 0
            for factor in sorted((pending_factor(topic), by_policy), reverse=True):
                if catalog.topic(topic.number) and may_raise_replication(catalog, topic, factor):
                    due.append((topic, factor))
                    break
        return due

    async def _raise_some(self, due: list[tuple[Topic, int]], deadline: Deadline) -> None:
        _, factor = due[0]  # A command has one factor for all its topics.
        topics = [topic for topic, wanted in due if wanted == factor][:_TOPICS_PER_COMMAND]
        command = RaiseReplication(
            topic_ids=tuple(topic.topic_id for topic in topics),
            settings_versions=tuple(topic.settings_version for topic in topics),
            replication_factor=factor,
        )
        await self._access.command(lambda: command, Done, deadline)
        logger.info("raised the replication factor of %d topics to %d", len(topics), factor)

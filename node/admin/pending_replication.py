"""Raises topics to their pending replication factor while this node leads the controller."""

from __future__ import annotations

import asyncio
import logging

from cluster import features
from cluster.api import Cluster, ControllerUnavailable
from cluster.controller.model import MemberState
from cluster.tasks import TaskGroup
from node.metadata.catalog import TopicCatalog
from node.metadata.topics.apply import may_raise_replication
from node.metadata.topics.commands import RaiseReplication
from node.metadata.topics.model import Topic
from node.metadata.topics.replication import pending_factor

logger = logging.getLogger(__name__)

_TOPICS_PER_COMMAND = 200
_RETRY_S = 1.0
_PAUSE_S_PER_TOPIC = 0.000_2  # Checking a topic takes microseconds, so this bounds the CPU share.


class PendingReplication:
    """Changes only the factor. The reconciler then adds the replicas, a few at a time."""

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, tasks: TaskGroup) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._woken = asyncio.Event()
        cluster.on_change(lambda _changes: self._wake())
        cluster.machine.on_leadership(lambda _term, _is_leader: self._wake())
        tasks.start(self._run(), name="pending replication")

    def _wake(self) -> None:
        if self._cluster.machine.is_leader:
            self._woken.set()

    async def _run(self) -> None:
        while True:
            await self._woken.wait()
            self._woken.clear()
            while self._cluster.machine.is_leader and (due := self._due()):
                if not await self._raise(due):
                    await asyncio.sleep(_RETRY_S)
            await asyncio.sleep(self._catalog.topic_count * _PAUSE_S_PER_TOPIC)

    def _due(self) -> list[Topic]:
        catalog = self._catalog
        if catalog.counters.machine_version < features.PENDING_REPLICATION:
            return []
        return [
            topic
            for topic in catalog.topics()
            if may_raise_replication(catalog, topic, pending_factor(topic))
        ]

    async def _raise(self, due: list[Topic]) -> bool:
        """Raises some of the topics. Returns False if none can be raised now."""
        # A replica on a node that is down would make a healthy partition wait for that node.
        homes = sum(
            member.state == MemberState.ACTIVE and self._cluster.has_room(member.node_id)
            for member in self._catalog.members()
        )
        factor = min(map(pending_factor, due))
        if factor > homes:
            return False
        topics = [topic for topic in due if pending_factor(topic) == factor][:_TOPICS_PER_COMMAND]
        command = RaiseReplication(
            topic_ids=tuple(topic.topic_id for topic in topics),
            settings_versions=tuple(topic.settings_version for topic in topics),
            replication_factor=factor,
        )
        try:
            await self._cluster.controller.propose(command)
        except ControllerUnavailable as error:
            logger.warning("raising replication factors was interrupted: %s", error)
            return False
        logger.info("raised the replication factor of %d topics to %d", len(topics), factor)
        return True

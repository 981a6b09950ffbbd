"""Hashes the keys of transactions or groups to coordinators, which it creates at first use."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.commands import CreateTopic, TopicCreated
from node.store.metadata.topics.model import Topic
from quorumq.v1.admin_pb2 import TopicConfig

COORDINATORS = 8

# Places the replicas of a new topic, with the default replication factor.
TopicPlanner = Callable[[str, TopicConfig], CreateTopic]


@dataclass(eq=False, repr=False)
class CoordinatorPlacement:
    """Finds the Raft group that coordinates a key.

    The coordinators are the partitions of the internal topic `name`, which holds no records.
    """

    _router: PartitionRouter
    _access: CatalogAccess
    _plan: TopicPlanner
    _name: str

    @property
    def known(self) -> Topic | None:
        """The internal topic, if this node has learned of it."""
        return self._router.catalog.internal_topic(self._name)

    async def existing(self, deadline: Deadline) -> tuple[int, ...]:
        """Returns the groups of all coordinators, or none before their first use."""
        if self.known is None:
            await self._access.current(deadline)
        topic = self.known
        return () if topic is None else topic.group_ids

    async def group_of(self, key: str, deadline: Deadline) -> int:
        """Returns the id of the key's coordinator, and creates the coordinators if there are none.

        Raises RequestRefused.
        """
        topic = self.known or await self.create(deadline)
        return group_among(topic.group_ids, key)

    async def create(self, deadline: Deadline) -> Topic:
        config = TopicConfig(partitions=COORDINATORS)
        try:
            await self._access.command(
                lambda: self._plan(self._name, config), TopicCreated, deadline
            )
        except RequestRefused as refused:
            # Another node may have created the topic, or this command may still succeed.
            if self.known is None and refused.error.outcome_known:
                raise
        if (topic := self.known) is None:
            raise RequestRefused("NO_LEADER", f"{self._name} is being created")
        return topic


def group_among(group_ids: tuple[int, ...], key: str) -> int:
    return group_ids[zlib.crc32(key.encode()) % len(group_ids)]

"""Gives up the shared groups that have lost all of their replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import islice

from cluster.api import Cluster
from cluster.controller.commands import Done
from node.base.rpc.call import Deadline
from node.base.rpc.errors import ignoring
from node.base.rpc.fan_out import ask_each
from node.store.metadata.assignment import assign_replicas
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.shared.commands import ReplaceSharedGroup
from node.store.metadata.topics.commands import DeleteTopic
from node.store.metadata.topics.model import Topic

_TOPICS_PER_TURN = 128


async def replace_lost_groups(
    cluster: Cluster, access: CatalogAccess, group_ids: Sequence[int], deadline: Deadline
) -> None:
    """Deletes the topics of these shared groups, and then replaces the groups by empty ones.

    A topic that is created meanwhile may stay, because it has not stored anything. A repeat
    continues an interrupted call. Raises RequestRefused.
    """
    catalog = access.catalog
    after = ""

    async def delete(topic: Topic) -> None:
        with ignoring("TOPIC_NOT_FOUND"):
            await access.submit(lambda: DeleteTopic(topic_id=topic.topic_id), Done, deadline)

    def replacement(group_id: int) -> ReplaceSharedGroup:
        factor = max(1, min(catalog.shared.factor, catalog.active_machine_count()))
        assignment = assign_replicas(cluster, 1, factor, group_id)
        return ReplaceSharedGroup(group_id=group_id, assignment=assignment)

    while topics := [row.topic for row in islice(catalog.shared.rows("", after), _TOPICS_PER_TURN)]:
        lost = (topic for topic in topics if catalog.host_of(topic.group_ids[0]) in group_ids)
        await ask_each([topic for topic in lost if not topic.is_hidden], delete)
        after = topics[-1].name
        await asyncio.sleep(0)
    for group_id in group_ids:
        await access.command(partial(replacement, group_id), Done, deadline)

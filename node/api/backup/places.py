"""Finds the group that a request of a backup or restore is about."""

from __future__ import annotations

from node.base.rpc.call import Deadline
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import no_partition, topic_deleted
from node.v1 import backup_pb2 as pb


async def group_of(access: CatalogAccess, place: pb.BackupPlace, deadline: Deadline) -> int:
    """Raises RequestRefused if the topic or the partition does not exist."""
    topic = access.catalog.topic_by_id(place.topic_id)
    if topic is None or place.partition >= topic.partitions:
        await access.current(deadline)
        topic = access.catalog.topic_by_id(place.topic_id)
    if topic is None:
        raise topic_deleted()
    if place.partition >= topic.partitions:
        raise no_partition(topic, place.partition)
    return topic.group_ids[place.partition]

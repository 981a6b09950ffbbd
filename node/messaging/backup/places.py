"""Finds the group that a request of a backup or restore is about."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from node.base.rpc.call import Call, Deadline
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter, no_partition, topic_deleted
from node.store.replica.local import LocalReplica
from node.v1 import backup_pb2 as pb
from quorumq.channel import WireMessage


class _PartitionRequest(WireMessage, Protocol):
    @property
    def place(self) -> pb.BackupPlace: ...


def routed[P: _PartitionRequest, N: WireMessage](
    router: PartitionRouter,
    access: CatalogAccess,
    name: str,
    run: Callable[[LocalReplica, P], Awaitable[N]],
) -> Callable[[P, Call], Awaitable[N]]:
    """Returns a call that runs a function on the leader of the request's partition."""
    operation = router.offer(f"backup.{name}", run)

    async def ask(request: P, call: Call) -> N:
        deadline = Deadline.of(call)
        group_id = await group_of(access, request.place, deadline)
        return await router.ask(group_id, operation, request, deadline)

    return ask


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

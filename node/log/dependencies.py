"""Records ordering between partitions, for a standby cluster that mirrors this one.

A standby copies each partition independently, but a dead letter or a transaction spans several.
An `AwaitPlaces` entry makes the standby pause one partition until the others have reached given log
indexes (`LogPlace`), so that it never copies an effect before its cause.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from node.base.rpc.errors import refused_of
from node.partition.commands import UNSTAMPED, AwaitPlaces, LogPlace
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.partition_router import propose
from node.store.replica.local import LocalReplica
from node.v1.consume_pb2 import DeadLettersRequest


def log_places(catalog: TopicCatalog, indexes: Iterable[tuple[int, int]]) -> tuple[LogPlace, ...]:
    """Converts pairs of a group id and a log index, and omits those of deleted partitions."""
    places = []
    for group_id, index in indexes:
        location = catalog.place_of(group_id)
        if location is None:
            continue
        topic_name, partition = location
        if topic := catalog.topic_by_name(topic_name):
            places.append(LogPlace(topic.topic_id, partition, index))
    return tuple(places)


async def depend_on(catalog: TopicCatalog, local: LocalReplica, group_id: int, index: int) -> None:
    """Makes a standby copy entry `index` of `group_id` before any later entry of `local`.
    Raises RequestRefused."""
    if catalog.is_mirrored and group_id != local.group_id:
        try:
            await propose(local, AwaitPlaces(UNSTAMPED, log_places(catalog, [(group_id, index)])))
        except (RaftRefused, ProposalLost, ProposalOutcomeUnknown) as error:
            raise refused_of(error) from error


async def depend_on_sender(
    catalog: TopicCatalog, local: LocalReplica, request: DeadLettersRequest
) -> None:
    """Precedes the storing of dead letters or redriven records. A standby that had their arrival
    without their departure would deliver them in both places. Raises RequestRefused."""
    if request.batch and request.sender_index and not catalog.is_passive(local.topic):
        await depend_on(catalog, local, request.sender_group_id, request.sender_index)

"""Logs what a partition's next commands depend on, while another cluster copies this one.

A standby follows each partition by itself. These entries keep it from storing a dead letter at its
receiver, dropping it at its sender, or committing a transaction anywhere, before it has the rest.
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
    """Takes the ids of partitions with an index in each, and omits the deleted ones."""
    places = []
    for group_id, index in indexes:
        if (place := catalog.place_of(group_id)) and (topic := catalog.topic_by_name(place[0])):
            places.append(LogPlace(topic.topic_id, place[1], index))
    return tuple(places)


async def depend_on(catalog: TopicCatalog, local: LocalReplica, group_id: int, index: int) -> None:
    """Returns once the later entries of `local` follow that one. Raises RequestRefused."""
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

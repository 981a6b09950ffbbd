"""Asks the cluster whether rights and quotas allow all changes of a dry run, taken together."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby

from node.api.provisioning.rules import CHECKED_CALLS_MAX
from node.base.rpc.provisioning_methods import CHECK_CALLS
from node.base.work.pace import paced
from node.definitions.plan.planner import Change, Item
from node.definitions.plan.topology import ends_of
from node.definitions.preview.ordering import planned_call
from node.v1.provisioning_pb2 import CheckCallsRequest, PlannedCall, Resource
from quorumq import Client
from quorumq.errors import BY_REASON, QuorumqError

_REQUEST_BYTES = 256 << 10

Changes = Iterable[tuple[Item, Change]]


async def refused_changes(client: Client, changes: Changes) -> dict[Item, QuorumqError]:
    """Returns the reason for each planned change that the cluster would refuse."""
    refusals = {}
    effects = None  # Each request passes on the accumulated effects of the earlier batches.
    calls = [planned async for planned in paced(_calls(changes))]
    async for batch in paced(_batches(calls)):
        request = CheckCallsRequest(calls=[call for _, call in batch], effects=effects)
        response = await client.admin._call(CHECK_CALLS, request)
        effects = response.effects
        for index, text in sorted(response.refusals.items()):
            item, _ = batch[index]
            reason, _, message = text.partition(": ")
            refusals[item] = BY_REASON.get(reason, QuorumqError)(message, reason=reason)
    return refusals


def _batches(calls: Iterable[tuple[Item, PlannedCall]]) -> Iterator[list[tuple[Item, PlannedCall]]]:
    batch = []
    size = 0
    for item, call in _by_destination(calls):
        batch.append((item, call))
        size += call.ByteSize()
        if len(batch) == CHECKED_CALLS_MAX or size >= _REQUEST_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _calls(changes: Changes) -> Iterator[tuple[Item, PlannedCall]]:
    planned_topics: dict[str, Resource] = {}
    for item, change in changes:
        for request in change.requests:
            call = planned_call(request, creates=change.outcome == "created")
            resource = call.put_resource.resource
            topic = resource.topic or call.set_mqtt_mapping.mapping.topic
            if topic in planned_topics:
                call.planned_topic.CopyFrom(planned_topics[topic])
            elif resource.HasField("storage"):
                planned_topics[topic] = resource
            yield item, call


def _by_destination(
    calls: Iterable[tuple[Item, PlannedCall]],
) -> Iterator[tuple[Item, PlannedCall]]:
    """Sorts the new bindings, because the node counts those of one destination at a time."""

    def destination(planned: tuple[Item, PlannedCall]) -> Item:
        _, call = planned
        _, end = ends_of(call.bind.bindings[0])
        return end

    for are_bindings, group in groupby(calls, lambda planned: planned[1].HasField("bind")):
        adjacent = list(group)
        if are_bindings:
            adjacent.sort(key=destination)
        yield from adjacent

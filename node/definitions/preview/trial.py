"""Asks the cluster whether rights and quotas allow all changes of a dry run, taken together."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from node.api.provisioning.rules import CHECKED_CALLS_MAX
from node.base.rpc.provisioning_methods import CHECK_CALLS
from node.definitions.plan.planner import Item, Planner
from node.definitions.plan.topology import ends_of
from node.definitions.preview.ordering import planned_call
from node.v1.provisioning_pb2 import CheckCallsRequest, PlannedCall, Resource
from quorumq import Client

_REQUEST_BYTES = 256 << 10


async def refused_changes(client: Client, planner: Planner) -> dict[Item, str]:
    """Returns the reason for each planned change that the cluster would refuse."""
    refusals = {}
    effects = None  # Each request passes on the accumulated effects of the earlier batches.
    for batch in _batches(planner):
        request = CheckCallsRequest(calls=[call for _, call in batch], effects=effects)
        response = await client.admin._call(CHECK_CALLS, request)
        effects = response.effects
        for index, text in sorted(response.refusals.items()):
            item, _ = batch[index]
            refusals[item] = text
    return refusals


def _batches(planner: Planner) -> Iterator[list[tuple[Item, PlannedCall]]]:
    batch = []
    size = 0
    for item, call in _by_destination(_calls(planner)):
        batch.append((item, call))
        size += call.ByteSize()
        if len(batch) == CHECKED_CALLS_MAX or size >= _REQUEST_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _calls(planner: Planner) -> Iterator[tuple[Item, PlannedCall]]:
    planned_topics: dict[str, Resource] = {}
    for item, change in planner.changes:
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
    calls: Iterator[tuple[Item, PlannedCall]],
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

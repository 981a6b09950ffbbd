"""Stores and interprets the arguments of a redrive."""

from __future__ import annotations

from node.store.metadata.catalog import TopicCatalog
from quorumq.v1 import admin_pb2 as pb

SELECTED_RECORDS_MAX = 1_000

# The stored form has this prefix, with which no topic name starts, if the request has a selection
# or `kept_by`. The catalog recognizes a repeated request by its bytes, so all nodes must write it.
_GUARD = "?"


def encode_arguments(request: pb.RedriveRequest) -> bytes:
    """Returns the form in which the catalog keeps a request."""
    stored = pb.RedriveRequest()
    stored.CopyFrom(request)
    if stored.HasField("selection") or stored.kept_by:
        stored.source_topic = _GUARD + stored.source_topic
    return stored.SerializeToString(deterministic=True)


def decode_arguments(arguments: bytes) -> pb.RedriveRequest:
    """Reverses `encode_arguments`."""
    request = pb.RedriveRequest.FromString(arguments)
    request.source_topic = request.source_topic.removeprefix(_GUARD)
    return request


def task_of(request: pb.RedriveRequest) -> str:
    """Says what an operation does, for its events. The text begins with a verb."""
    what = f"messages of {request.subscription}" if request.moves_backlog else "dead letters"
    if request.discard:
        return f"discard {what}"
    where = "the source"
    if request.destination_topic:
        where = f"{request.destination_subscription} of {request.destination_topic}"
    if not request.HasField("value"):
        return f"move {what} to {where}"
    (at,) = request.selection.records
    return f"replace the body of {at.partition}:{at.offset}, and move it to {where}"


def is_move(request: pb.RedriveRequest) -> bool:
    """Returns whether the request has options that choose the records or their destination."""
    return bool(request.subscription or request.destination_topic or request.allowed_topics)


def has_other_subscriptions(catalog: TopicCatalog, topic: int) -> bool:
    """Returns whether the records that a move takes from one queue have to stay in their topic."""
    return len(catalog.subscriptions_of(topic)) > 1


def takes_any_record(request: pb.RedriveRequest, catalog: TopicCatalog, topic: int) -> bool:
    """Returns whether a move also takes records that are no dead letters. Those that it names leave
    the whole topic, so several subscriptions must not depend on them."""
    if request.subscription:
        return True
    is_named = bool(request.selection.records and request.destination_topic)
    return is_named and not has_other_subscriptions(catalog, topic)


def names_records(request: pb.RedriveRequest) -> bool:
    """Returns whether the request is for particular records, so that finding none is a failure."""
    return bool(request.selection.records or request.dedup_ids) or request.HasField("key")


def only_queue_of(request: pb.RedriveRequest) -> str:
    """Returns the subscription if the request takes records from it alone, or an empty name."""
    return request.subscription if request.moves_backlog else request.kept_by


def selected_offsets(request: pb.RedriveRequest, partition: int) -> list[int] | None:
    """Returns the selected offsets of a partition in order, or None if any offset may match."""
    if not request.selection.records:
        return None
    return sorted({one.offset for one in request.selection.records if one.partition == partition})

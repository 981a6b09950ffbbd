"""Decides who may trace a record, and removes from a trace what its caller may not see."""

from __future__ import annotations

from collections.abc import Iterator

from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from quorumq.v1 import admin_pb2 as pb


def trace_rule(request: pb.TraceRecordRequest, context: RequestContext) -> Iterator[Permission]:
    """Requires `describe` for a position, and `consume` for a search, which tests content."""
    topic = context.qualify(request.topic) or None
    subscription = request.subscription or None
    yield Permission(Action.DESCRIBE, topic, subscription, via_subscription=subscription is None)
    if request.HasField("key") or request.HasField("dedup_id"):
        yield Permission(Action.CONSUME, topic)


def redact(response: pb.TraceRecordResponse, context: RequestContext) -> None:
    """Applies the caller's rights. The service has already left out hidden subscriptions."""
    for trace in (*response.traces, *response.originals):
        may_read = context.has(Permission(Action.CONSUME, trace.topic))
        if not may_read and trace.presence == pb.RECORD_PRESENCE_STORED:
            trace.ClearField("record")
            trace.ClearField("value_bytes")
            trace.notes.append("The record's content needs the right 'consume' on the topic.")
        if trace.HasField("producer") and not context.has(Permission(Action.DESCRIBE, trace.topic)):
            trace.ClearField("producer")
            trace.notes.append("The producer needs the right 'describe' on the topic.")
        origin = trace.origin
        if origin.topic and not context.may_list(origin.topic, origin.subscription or None):
            origin.CopyFrom(pb.RecordOrigin(kind=origin.kind))
            trace.notes.append("The origin needs the right 'describe' on its subscription.")
        for subscription in trace.subscriptions:
            may_consume = context.has(Permission(Action.CONSUME, trace.topic, subscription.name))
            for delivery in subscription.deliveries:
                _redact_delivery(delivery, context, may_consume=may_consume)


def _redact_delivery(
    delivery: pb.DeliveryTrace, context: RequestContext, *, may_consume: bool
) -> None:
    letter = delivery.dead_letter
    # Consumers write the reasons and often quote the record in them.
    if not may_consume and (delivery.attempts or letter.reason):
        for attempt in delivery.attempts:
            attempt.reason = ""
        if letter.reason:
            letter.reason = ""
        delivery.notes.append("Reasons need the right 'consume' on the subscription.")
    if letter.topic and not context.may_list(letter.topic):
        letter.topic = ""
        letter.ClearField("position")
        delivery.notes.append("The dead letter's position needs the right 'describe' on its topic.")

"""Describes the messages that the broker drops at a limit, and names that limit."""

from __future__ import annotations

from typing import NamedTuple

from node.partition.accounts.account import Cause
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.events.model import EventResource, StoredEvent
from node.store.metadata.events.names import queue_resource
from node.store.metadata.events.resources import Limits, Target
from node.store.metadata.policies.precedence import RETENTION_FIELDS
from node.store.metadata.topics.model import STREAM_PLACEHOLDER
from node.store.metadata.topics.topic_settings import settings_of
from node.v1.definitions_pb2 import StoredRedisKey


class _Drop(NamedTuple):
    operation: str
    text: str
    settings: tuple[str, ...] = ()


_LETTER_DROP = "DeadLetterDrop"
# The other causes lose nothing, or are requests, whose events also name the caller.
_DROPS = {
    Cause.TTL: _Drop("MessageTtl", "they expired", ("message_ttl_ms",)),
    Cause.LENGTH_LIMIT: _Drop(
        "LengthLimit", "the queue was full", ("length_max", "length_bytes_max")
    ),
    Cause.DELIVERY_LIMIT: _Drop("DeliveryLimit", "they failed too often", ("delivery_limit",)),
    Cause.REJECTION: _Drop("Rejection", "a consumer rejected them"),
    Cause.RETENTION: _Drop("Retention", "the topic no longer kept them", RETENTION_FIELDS),
    Cause.DAMAGE: _Drop("Damage", "they were unreadable"),
}


def drop_event(resource: EventResource, cause: Cause, limits: Limits) -> StoredEvent | None:
    """Returns the event for messages that a resource drops, or None if the cause needs none."""
    if (drop := _DROPS.get(cause)) is None:
        return None
    values = limits.describe(drop.settings)
    detail = f"{drop.text} ({values})" if values else drop.text
    policy = limits.policy_of(drop.settings)
    return StoredEvent(drop.operation, resource, policy=policy, detail=detail)


def partition_drop(
    catalog: TopicCatalog, group_id: int, subscription_id: str, cause: Cause
) -> StoredEvent | None:
    """Returns the event for records that a subscription has lost, or the whole partition if the id
    is empty. A mirror's copy has no events, because it only repeats what its source did."""
    place = catalog.place_of(group_id)
    topic = None if place is None else catalog.topic_by_name(place[0])
    if topic is None or topic.is_internal or catalog.is_passive(topic.number):
        return None
    whole = Target(catalog, topic)
    if not subscription_id:
        return _topic_drop(whole, cause)
    if (target := Target.of_subscription(catalog, subscription_id)) is None:
        return None
    limits = whole.limits() if cause is Cause.RETENTION else target.limits()
    is_redis_stream = StoredRedisKey.FromString(topic.settings).HasField("redis_key")
    if (
        cause is Cause.LENGTH_LIMIT
        and is_redis_stream
        and not limits.describe(_DROPS[cause].settings)
    ):
        return target.event("LengthLimit", "the stream was trimmed before they were consumed")
    return drop_event(target.resource(), cause, limits)


def refused_letters(
    catalog: TopicCatalog, topic: str, subscription: str, reason: str
) -> StoredEvent | None:
    """Returns the event for dead letters that this destination has refused for good."""
    why = "it was full" if reason == "QUOTA" else f"it could not store them ({reason})"
    return _letter_drop(catalog, topic, subscription, f"it refused dead letters because {why}")


def unsent_letters(catalog: TopicCatalog, topic: str, subscription: str) -> StoredEvent | None:
    """Returns the event for refused messages that this queue could not dead-letter."""
    return _letter_drop(catalog, topic, subscription, "too many dead letters waited on its node")


def _letter_drop(
    catalog: TopicCatalog, name: str, subscription: str, detail: str
) -> StoredEvent | None:
    if (topic := catalog.topic_by_name(name)) is not None:
        row = catalog.subscription_by_name(topic.number, subscription or STREAM_PLACEHOLDER)
        return Target(catalog, topic, row).event(_LETTER_DROP, detail)
    # The queue is exclusive. A reply address has no name.
    return StoredEvent(_LETTER_DROP, queue_resource(name), detail=detail) if name else None


def _topic_drop(target: Target, cause: Cause) -> StoredEvent | None:
    if cause is Cause.LENGTH_LIMIT:
        return target.event("TrimEntries", "XADD asked for it with MAXLEN or MINID")
    if settings_of(target.topic).retention_consumed:
        return None  # Its subscriptions report the records that they had not consumed.
    limits = target.limits()
    if not limits.describe(RETENTION_FIELDS):
        return None  # Redriven dead letters are trimmed too.
    return drop_event(target.resource(), cause, limits)

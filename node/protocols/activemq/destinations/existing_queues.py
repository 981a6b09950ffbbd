"""Compares the queue settings in a STOMP frame with those of a queue that exists already.

A frame never alters a queue, because the right to send or consume must not suffice to discard the
messages of others.
"""

from __future__ import annotations

from dataclasses import replace

from node.base.records.ingest import PRIORITY_MAX
from node.protocols.activemq.destinations.message import Message
from node.protocols.amqp.arguments import ARGUMENT_OF_FIELD
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import QueueConfig

_DELIVERY_SETTINGS = (
    *("message_ttl_ms", "length_max", "length_bytes_max", "stream", "retention_ms"),
    *("dead_letter_exchange", "dead_letter_routing_key"),
)
_LIFETIME_SETTINGS = ("auto_delete", "idle_expiry_ms")
_HEADER_OF_FIELD = ARGUMENT_OF_FIELD | {
    "auto_delete": "auto-delete",
    "shows_delivery_count": "x-queue-type",
}


def unmet_headers(wanted: QueueConfig, config: SubscriptionConfig, *, is_send: bool) -> list[str]:
    """Returns the headers that neither the queue nor, for a SEND, the message can honour."""
    missing = _missing_settings(wanted, config)
    if is_send and _shortens_ttl(wanted, config.declared):
        missing.discard("message_ttl_ms")
    # Replies to an auto-delete queue need `x-expires`, and either side may create the queue.
    if (is_send or wanted.auto_delete) and _has_lifetime(config):
        missing.difference_update(_LIFETIME_SETTINGS)
    return sorted(_HEADER_OF_FIELD[field] for field in missing)


def _missing_settings(wanted: QueueConfig, config: SubscriptionConfig) -> set[str]:
    """Returns the names of the requested settings that the existing queue does not satisfy."""
    declared = config.declared
    current = {field.name: value for field, value in declared.ListFields()}
    different = {
        field.name for field, value in wanted.ListFields() if current.get(field.name) != value
    }
    missing = different.intersection(_DELIVERY_SETTINGS + _LIFETIME_SETTINGS)
    if min(wanted.priority_max, PRIORITY_MAX) > _priority_max(config):
        missing.add("priority_max")
    # Earlier releases did not record the type that a frame gave to its new queue.
    has_type = declared.stream or declared.HasField("arguments_json")
    if has_type and "shows_delivery_count" in different:
        missing.add("shows_delivery_count")
    return missing


def _priority_max(config: SubscriptionConfig) -> int:
    if config.ordered_by_key:
        return 0
    if not config.HasField("declared"):
        return PRIORITY_MAX
    return config.policy.priority_max or config.declared.priority_max


def _has_lifetime(config: SubscriptionConfig) -> bool:
    declared = config.declared
    return bool(declared.auto_delete or declared.idle_expiry_ms or config.policy.idle_expiry_ms)


def with_queue_ttl(message: Message, wanted: QueueConfig, declared: QueueConfig) -> Message:
    """Sets the message's expiry to emulate a requested queue TTL that the queue does not have."""
    if not _shortens_ttl(wanted, declared):
        return message
    at_ms = message.received_at_ms + wanted.message_ttl_ms
    return replace(message, expires_at_ms=min(message.expires_at_ms or at_ms, at_ms))


def _shortens_ttl(wanted: QueueConfig, declared: QueueConfig) -> bool:
    """Returns whether the requested TTL is shorter than the queue's, and can be set per message.

    A TTL of 0 cannot: such a queue still serves a waiting consumer, which no expiry time expresses.
    """
    if declared.stream or not wanted.message_ttl_ms:
        return False
    has_ttl = declared.HasField("message_ttl_ms")
    return not has_ttl or wanted.message_ttl_ms < declared.message_ttl_ms

"""Decides whether a preview can show that a destination keeps the dead letters sent to it.

This module lists the settings that are known to be harmless, and the limits whose effect a preview
evaluates. Every other setting that a destination has is *unevaluated*, including any that is added
later, and its dead letters then count as deleted.
"""

from __future__ import annotations

from math import inf
from typing import Any

from google.protobuf.message import Message

from node.messaging.policies.change import QueueVersion
from node.messaging.policies.stricter import plain_values
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.matching import ResourceKind, Subject, policies_of
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS, RETRY_FIELDS
from node.store.metadata.policies.queues import exclusive_values
from node.store.metadata.policies.subjects import topic_subject
from node.store.metadata.policies.topics import effective_settings, topic_values
from node.store.metadata.topics.delivery_controls import CONTROL_FIELDS
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE
from node.store.metadata.topics.subscription_settings import DECLARED_FIELDS, effective_config
from node.store.metadata.topics.topic_settings import TIERING_FIELDS, own_config
from node.v1.definitions_pb2 import StoredFormerQueue, StoredKafkaConfigs
from quorumq.v1.admin_pb2 import SubscriptionConfig, TopicConfig
from quorumq.v1.queues_pb2 import QueueConfig

_HARMLESS_FOR_TOPICS = {
    *("partitions", "replication_factor", "placement", "feature_level", *TIERING_FIELDS),
    *("producer_expiry_ms", "ack_timeout_ms", "key_hash", "protected"),
    # Dead letters are exempt from these.
    *("record_bytes_max", "batch_bytes_max"),
    *("dedup_window_count", "dedup_overflow", "dedup_window_ms"),
    # These only modify settings that are not harmless.
    *("retention_keeps_backlog", "compaction_lag_ms", "tombstone_retention_ms"),
}
_FILTERS = {"subject_filter", "filter", "selector"}
_HARMLESS_FOR_QUEUES = {
    *("kind", "durable", *DECLARED_FIELDS, "arguments_json", "arguments_added_later"),
    *_FILTERS,  # `unevaluated_settings` allows for them.
    # These choose the order or the consumer.
    *("priority_max", "high_priority_from", "ordered_by_key", "message_groups", "tenant_header"),
    *("single_active_consumer", "leased_records_max"),
    *CONTROL_FIELDS,  # These only postpone deliveries.
    # These act only after a delivery.
    *("lease_ms", "lease_total_ms_max", "ack_timeout_ms", "accept_late_acks", *RETRY_FIELDS),
    *("failed_attempts_max", "delivery_limit", "default_delivery_limit"),
    *("count_every_delivery", "shows_delivery_count"),
    # These decide what becomes of the messages that other settings remove.
    *("overflow", *DEAD_LETTER_FIELDS, "dead_letter_strategy"),
    *("dead_letter_topic", "dead_letter_expired"),
}
# `advice.removing_settings` reports these, and letters.py follows the messages that they remove.
_EVALUATED_LIMITS = {"message_ttl_ms", "idle_expiry_ms", "length_max", "length_bytes_max"}


def unevaluated_settings(
    catalog: TopicCatalog, topic: Topic, is_accepted: bool, lifetime_ms: float
) -> set[str]:
    """Returns the names of such settings of a topic and its queues.

    `is_accepted` says that the router has found a queue whose filters accept the dead letters.
    `lifetime_ms` is that of their source, from `backlog_lifetime_ms`.
    """
    config = own_config(topic.settings)
    subject = topic_subject(catalog, topic)
    values = _given(config) | plain_values(
        topic_values(topic, subject, policies_of(catalog).matching(subject))
    )
    names = {name for name, value in values.items() if value} - _HARMLESS_FOR_TOPICS
    if values.get("retention_ms", 0) >= lifetime_ms:
        names.discard("retention_ms")  # They would not have lasted longer where they were.
    if _has_other_fields(topic):
        names.add("settings of another protocol")
    queues = [_settings_of_queue(catalog, row) for row in catalog.queues_of(topic.number)]
    if is_accepted or any(map(_FILTERS.isdisjoint, queues)):
        # These spare the records that a queue has yet to settle.
        names -= {"retention_consumed", "compaction"}
        if effective_settings(catalog, topic).retention_keeps_backlog:
            names.discard("retention_ms")
    elif not queues:
        names.discard("retention_consumed")  # It removes only what has been read.
    return names.union(*(one - _HARMLESS_FOR_QUEUES - _EVALUATED_LIMITS for one in queues))


def backlog_lifetime_ms(catalog: TopicCatalog, row: Subscription) -> float:
    """Returns the time after which the retention of its topic deletes a queue's messages."""
    topic = catalog.topic(row.topic)
    settings = topic and effective_settings(catalog, topic)
    if not settings or settings.retention_keeps_backlog:
        return inf
    return settings.retention_ms or inf


def unevaluated_in_activemq_dlq(catalog: TopicCatalog, namespace: str) -> set[str]:
    """Returns what policies would give the queue that the first dead letter of JMS creates."""
    subject = Subject(namespace, DEAD_LETTER_QUEUE, ResourceKind.CLASSIC_QUEUE)
    values = exclusive_values(QueueConfig(), policies_of(catalog).matching(subject))
    return values.keys() - _HARMLESS_FOR_QUEUES - {"idle_expiry_ms"}  # It never expires.


def _has_other_fields(topic: Topic) -> bool:
    """Returns whether the stored settings have more than these messages know, such as the mark of
    a Redis key, which can have a deadline."""
    rest = topic.settings
    for kind in (TopicConfig, StoredKafkaConfigs, StoredFormerQueue):
        message: Message = kind.FromString(rest)
        for name in _given(message):
            message.ClearField(name)
        rest = message.SerializeToString()
    return bool(rest)


def _settings_of_queue(catalog: TopicCatalog, row: Subscription) -> set[str]:
    """Returns the names of the settings that a queue has, by itself or through policies."""
    config = SubscriptionConfig.FromString(row.settings)
    values = _given(config) | _given(effective_config(config)) | QueueVersion(catalog, row).values
    return {name for name, value in values.items() if value is not False and value != ""}


def _given(config: Message) -> dict[str, Any]:
    return {field.name: value for field, value in config.ListFields()}

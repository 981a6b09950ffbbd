"""Translates a queue's SQS attributes into the settings of its topic and its subscription."""

from __future__ import annotations

from collections.abc import Mapping

from node.api.queues.calls import QueueChange, QueueSpec
from node.protocols.sqs import queue_attributes
from node.protocols.sqs.messages import TENANT_HEADER
from node.protocols.sqs.queue_attributes import DEFAULTS, VISIBILITY_S_MAX
from node.protocols.sqs.sqs_queue import SqsQueue, encoded
from quorumq.v1 import admin_pb2 as pb

IN_FLIGHT_MAX = 120_000
DEDUPLICATION_WINDOW_MS = 300_000
DEDUPLICATION_IDS_MAX = 1_000_000
_REDRIVE_FIELDS = ("dead_letter_topic", "failed_attempts_max")


def spec_of(
    attributes: Mapping[str, str], tags: Mapping[str, str], dead_letter_topic: str
) -> QueueSpec:
    """Describes a new queue with these normalized attributes."""
    subscription = _redrive_config(attributes, dead_letter_topic)
    subscription.retry_delay_ms = 0
    subscription.count_every_delivery = True
    subscription.leased_records_max = IN_FLIGHT_MAX
    subscription.lease_total_ms_max = 1000 * VISIBILITY_S_MAX
    topic = _retention_config({**DEFAULTS, **attributes})
    if attributes.get("FifoQueue"):
        subscription.ordered_by_key = True
        topic.dedup_window_ms = DEDUPLICATION_WINDOW_MS
        topic.dedup_window_count = DEDUPLICATION_IDS_MAX
        # Forgetting an id early would let a duplicate through.
        topic.dedup_overflow = pb.DEDUP_OVERFLOW_REFUSE
    else:
        subscription.accept_late_acks = True
        subscription.tenant_header = TENANT_HEADER
    return QueueSpec(
        subscription_config=subscription, topic_config=topic, attributes=encoded(attributes, tags)
    )


def change_of(queue: SqsQueue, changes: Mapping[str, str], dead_letter_topic: str) -> QueueChange:
    """Applies normalized attributes to a queue. Raises SqsError."""
    sets_redrive, sets_retention = "RedrivePolicy" in changes, "MessageRetentionPeriod" in changes
    return QueueChange(
        attributes=encoded(queue_attributes.merged(queue.stored, changes), queue.tags),
        subscription_config=_redrive_config(changes, dead_letter_topic) if sets_redrive else None,
        subscription_fields=_REDRIVE_FIELDS if sets_redrive else (),
        topic_config=_retention_config(changes) if sets_retention else None,
        topic_fields=("retention_ms",) if sets_retention else (),
    )


def _redrive_config(attributes: Mapping[str, str], dead_letter_topic: str) -> pb.SubscriptionConfig:
    if not dead_letter_topic:
        return pb.SubscriptionConfig()
    policy = queue_attributes.redrive_policy(attributes["RedrivePolicy"])
    return pb.SubscriptionConfig(
        dead_letter_topic=dead_letter_topic, failed_attempts_max=policy.receives_max
    )


def _retention_config(attributes: Mapping[str, str]) -> pb.TopicConfig:
    return pb.TopicConfig(retention_ms=1000 * int(attributes["MessageRetentionPeriod"]))

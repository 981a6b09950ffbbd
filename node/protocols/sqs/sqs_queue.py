"""Translates between a queue of the broker and its SQS attributes and tags.

They are stored in the queue's catalog object, under `STORED_AS`, as a JSON object with the members
`attributes` and `tags`. Every later release must read that. Settings that the broker enforces are
read from the topic and the subscription, because other protocols can change them there.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import orjson

from node.api.queues.specs import Queue, QueueChange, QueueSpec
from node.protocols.sqs import queue_attributes
from node.protocols.sqs.errors import NOT_TEXT, SqsError
from node.protocols.sqs.messages import TENANT_HEADER
from node.protocols.sqs.queue_attributes import (
    DEFAULTS,
    FIFO_DEFAULTS,
    KEY_REUSE_DEFAULT,
    RETENTION_S_MAX,
    VISIBILITY_S_MAX,
)
from quorumq.v1 import admin_pb2 as pb

STORED_AS = "sqs"
FIFO_SUFFIX = ".fifo"

IN_FLIGHT_MAX = 120_000
DEDUPLICATION_WINDOW_MS = 300_000
DEDUPLICATION_IDS_MAX = 1_000_000
_REDRIVE_FIELDS = ("dead_letter_topic", "failed_attempts_max")


class SqsQueue:
    """Parses one version of a queue once, for all the requests that use it."""

    def __init__(self, queue: Queue) -> None:
        self.queue = queue
        self.name = queue.name
        self.is_fifo = queue.name.endswith(FIFO_SUFFIX) and queue.subscription_config.ordered_by_key
        self.stored, self.tags = decoded(queue.attributes.get(STORED_AS, b""))
        self.attributes = attributes = self._effective()
        self.delay_s = int(attributes["DelaySeconds"])
        self.visibility_s = int(attributes["VisibilityTimeout"])
        self.wait_s = int(attributes["ReceiveMessageWaitTimeSeconds"])
        self.message_bytes_max = int(attributes["MaximumMessageSize"])
        self.deduplicates_content = attributes.get("ContentBasedDeduplication") == "true"
        self.deduplicates_per_group = attributes.get("DeduplicationScope") == "messageGroup"

    def _effective(self) -> dict[str, str]:
        """Returns the writable attributes with their defaults, except RedrivePolicy."""
        queue = self.queue
        attributes = DEFAULTS | FIFO_DEFAULTS if self.is_fifo else dict(DEFAULTS)
        if lease_ms := queue.subscription_config.lease_ms:
            attributes["VisibilityTimeout"] = str(lease_ms // 1000)
        attributes |= self.stored
        attributes.pop("RedrivePolicy", None)
        if queue.owns_topic or "MessageRetentionPeriod" not in self.stored:
            retention_s = queue.topic_config.retention_ms // 1000
            attributes["MessageRetentionPeriod"] = str(retention_s or RETENTION_S_MAX)
        reuse_s = attributes.pop("KmsDataKeyReusePeriodSeconds", KEY_REUSE_DEFAULT)
        if "KmsMasterKeyId" in attributes or reuse_s != KEY_REUSE_DEFAULT:
            attributes["KmsDataKeyReusePeriodSeconds"] = reuse_s
        return attributes


def encoded(attributes: Mapping[str, str], tags: Mapping[str, str]) -> dict[str, bytes]:
    """Returns the entry of the queue's catalog object."""
    return {STORED_AS: orjson.dumps({"attributes": attributes, "tags": tags})}


def decoded(data: bytes) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the stored attributes and tags. It skips invalid ones, so the queue stays usable."""
    document = None
    with suppress(orjson.JSONDecodeError):
        document = orjson.loads(data)
    attributes = {}
    for name, value in _texts(document, "attributes").items():
        if name in queue_attributes.WRITABLE:
            with suppress(SqsError):
                attributes[name] = queue_attributes.normalized_value(name, value)
    return attributes, _texts(document, "tags")


def _texts(document: Any, member: str) -> dict[str, str]:
    entries = document.get(member) if isinstance(document, dict) else None
    if not isinstance(entries, dict):
        return {}
    return {
        name: value
        for name, value in entries.items()
        if isinstance(value, str) and not NOT_TEXT.search(name + value)
    }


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
    sets_redrive = "RedrivePolicy" in changes
    sets_retention = "MessageRetentionPeriod" in changes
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

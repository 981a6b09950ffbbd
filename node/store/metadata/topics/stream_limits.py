"""Maps the limits of a stream queue to the retention of its topic, and back.

A stream queue's declared limits never change, because clients repeat their declarations. Its
topic's retention can be altered, though. Exported definitions express the difference as a policy
for that queue.
"""

from __future__ import annotations

from node.store.metadata.topics.topic_settings import RETENTION_BYTES_MIN
from quorumq.v1.admin_pb2 import TopicConfig
from quorumq.v1.queues_pb2 import QueueConfig

# RabbitMQ's policies have no value that lifts a limit.
_UNLIMITED_MS = 365_000 * 86_400_000
_UNLIMITED_BYTES = 2**53 - 1


def topic_limits(declared: QueueConfig, policy: QueueConfig | None = None) -> TopicConfig:
    """Returns the retention for the declared limits, which those in `policy` override."""
    limits = TopicConfig()
    for given in (declared, policy or QueueConfig()):
        if given.HasField("retention_ms"):
            limits.retention_ms = given.retention_ms
        if given.HasField("length_bytes_max"):
            limits.retention_bytes = max(given.length_bytes_max, RETENTION_BYTES_MIN)
    return limits


def altered_limits(declared: QueueConfig, topic: TopicConfig) -> QueueConfig:
    """Returns the limits of the topic that differ from the declaration, in whole seconds."""
    original = topic_limits(declared)
    policy = QueueConfig()
    if topic.retention_ms != original.retention_ms:
        rounded_up_ms = (topic.retention_ms + 999) // 1_000 * 1_000
        policy.retention_ms = rounded_up_ms or _UNLIMITED_MS
    if topic.retention_bytes != original.retention_bytes:
        policy.length_bytes_max = topic.retention_bytes or _UNLIMITED_BYTES
    return policy

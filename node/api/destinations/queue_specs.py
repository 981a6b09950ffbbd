"""Builds the settings with which JMS and STOMP clients create a queue."""

from __future__ import annotations

from node.api.context import RequestContext
from node.api.destinations.directory import DEAD_LETTER_QUEUE, QUEUE_SUFFIX
from node.base.records.ingest import BYTES_LIMIT, PRIORITY_MAX
from node.messaging.queues.spec import QueueSpec, stream_spec
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from node.store.metadata.topics.queue_settings import subscription_config_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import QueueConfig

# The deduplication window can be short, as a client resends as soon as it has lost its node.
STORAGE = pb.TopicConfig(record_bytes_max=BYTES_LIMIT, dedup_window_ms=600_000)
# As in ActiveMQ, messages that are not persistent are dropped instead of being dead-lettered.
_DEAD_LETTER_SELECTOR = (
    f"JMSDeliveryMode = 'PERSISTENT' OR JMSDestination = 'queue://{DEAD_LETTER_QUEUE}'"
)


def subscription_config_for(
    name: str, settings: QueueConfig | None = None, *, has_groups: bool
) -> pb.SubscriptionConfig:
    """Builds a queue's config. ActiveMQ's defaults go into its policy rather than its declaration,
    so that an AMQP client's plain declaration of the queue still matches."""
    policy = QueueConfig(priority_max=PRIORITY_MAX)
    declared = QueueConfig(durable=True, message_groups=has_groups)
    if settings is not None and name != DEAD_LETTER_QUEUE:  # That has other clients' messages.
        declared.MergeFrom(settings)
    if declared.HasField("priority_max"):
        policy.ClearField("priority_max")
    if name != DEAD_LETTER_QUEUE and not declared.HasField("dead_letter_exchange"):
        policy.dead_letter_exchange = DEFAULT_EXCHANGE
        policy.dead_letter_routing_key = DEAD_LETTER_QUEUE
    config = subscription_config_of(declared, policy)
    if name == DEAD_LETTER_QUEUE:
        config.selector = _DEAD_LETTER_SELECTOR
    return config


def queue_spec(
    name: str, context: RequestContext, settings: QueueConfig | None = None
) -> QueueSpec:
    if settings is not None and settings.stream and name != DEAD_LETTER_QUEUE:
        return stream_spec(settings, STORAGE)
    config = subscription_config_for(name, settings, has_groups=True)
    spare = context.queue_key(name + QUEUE_SUFFIX)
    return QueueSpec(subscription_config=config, topic_config=STORAGE, spare_topic=spare)

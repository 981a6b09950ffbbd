"""Describes the queue that a declaration or a change asks for."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from node.base.records.ingest import BYTES_LIMIT
from node.store.metadata.topics.model import STREAM_PLACEHOLDER
from node.store.metadata.topics.queue_settings import check_config, subscription_config_of
from node.store.metadata.topics.stream_limits import topic_limits
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import StartPosition
from quorumq.v1.queues_pb2 import DeclareQueueRequest, QueueConfig

# A message of 1 MiB fits with its attributes, even if an adapter stores them twice.
RECORD_BYTES_MAX = (2 << 20) + (64 << 10)
BATCH_BYTES_MAX = 4 << 20

# Dead letters carry dedup ids. A sender repeats at most its last 1,000, so a small window suffices.
_DEDUP_IDS_MAX = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueSpec:
    """Describes a queue to create. An existing topic or subscription keeps its settings."""

    subscription_config: pb.SubscriptionConfig = field(default_factory=pb.SubscriptionConfig)
    # These fields override the defaults of a queue's topic.
    topic_config: pb.TopicConfig = field(default_factory=pb.TopicConfig)
    attributes: Mapping[str, bytes] = field(default_factory=dict)  # by protocol
    prefers_shared: bool = True  # unless `topic_config` or a policy has a placement
    # By default the topic has the queue's name, and the subscription is called `queue`.
    topic: str = ""
    subscription: str = ""
    # This full name is used instead if that topic keeps a backlog, as those of ActiveMQ clients do.
    spare_topic: str = ""
    # Whether the name TOPIC::SUBSCRIPTION may stand for an existing subscription of this topic.
    may_name: Callable[[str], bool] = lambda _topic: False
    # Where a new subscription begins in an existing topic. The default is its end.
    start: StartPosition = field(default_factory=StartPosition)
    # This replaces the policy of an existing queue.
    policy: QueueConfig | None = None

    @property
    def config(self) -> QueueConfig | None:
        """The settings of DeclareQueue, or None if a protocol adapter has settings of its own."""
        subscription = self.subscription_config
        return subscription.declared if subscription.HasField("declared") else None

    @property
    def is_stream(self) -> bool:
        return self.subscription == STREAM_PLACEHOLDER


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueChange:
    """Describes a change. The `_fields` are update masks, as in AlterTopic."""

    attributes: Mapping[str, bytes] = field(default_factory=dict)  # Other protocols keep theirs.
    subscription_config: pb.SubscriptionConfig | None = None
    subscription_fields: Sequence[str] = ()
    # This is ignored unless the topic was created for the queue.
    topic_config: pb.TopicConfig | None = None
    topic_fields: Sequence[str] = ()


def spec_of(request: DeclareQueueRequest) -> QueueSpec:
    """Validates and converts a declaration. Raises RequestRefused BAD_CONFIG."""
    check_config(request.config, request.policy)
    topic_config = pb.TopicConfig(record_bytes_max=BYTES_LIMIT, dedup_window_count=_DEDUP_IDS_MAX)
    if request.HasField("partitions"):
        topic_config.partitions = request.partitions
    if request.HasField("replication_factor"):
        topic_config.replication_factor = request.replication_factor
    if request.HasField("shared"):
        topic_config.placement = pb.PLACEMENT_SHARED if request.shared else pb.PLACEMENT_DEDICATED
    if request.config.stream:
        policy = request.policy if request.policy.ByteSize() else None
        return stream_spec(request.config, topic_config, policy)
    return QueueSpec(
        subscription_config=subscription_config_of(request.config, request.policy),
        topic_config=topic_config,
        policy=request.policy if request.HasField("policy") else None,
    )


def stream_spec(
    config: QueueConfig, storage: pb.TopicConfig, policy: QueueConfig | None = None
) -> QueueSpec:
    """Returns the spec of a stream queue from validated settings. Its topic is dedicated by
    default, because policies do not tier shared topics."""
    topic_config = topic_limits(config, policy)
    topic_config.retention_consumed = False
    topic_config.MergeFrom(storage)
    return QueueSpec(
        subscription_config=subscription_config_of(config, None),
        topic_config=topic_config,
        prefers_shared=False,
        subscription=STREAM_PLACEHOLDER,
        policy=policy,
    )


def storage_config(overrides: pb.TopicConfig) -> pb.TopicConfig:
    """Returns the settings of a topic that is created for a queue."""
    record_bytes = overrides.record_bytes_max or RECORD_BYTES_MAX
    config = pb.TopicConfig(
        retention_consumed=True,
        record_bytes_max=record_bytes,
        batch_bytes_max=max(BATCH_BYTES_MAX, record_bytes),
    )
    config.MergeFrom(overrides)
    return config

"""Converts catalog rows into messages of the public API."""

from __future__ import annotations

from functools import lru_cache

from cluster.controller.model import Operation, OperationKind
from node.base.rpc.errors import KIND_OF
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import former_names, is_inert
from node.store.metadata.policies.active_controls import active_controls
from node.store.metadata.protection import protected_by, topic_protection
from node.store.metadata.public_reasons import public_reason
from node.store.metadata.topics import subscription_settings
from node.store.metadata.topics.model import Subscription, Topic
from node.store.metadata.topics.replication import pending_factor
from node.store.metadata.topics.topic_settings import (
    TIERING_FIELDS,
    own_config,
    settings_of,
    with_defaults,
)
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2

# Of these, 0 and absence both mean "no limit"; answers leave them out.
_NO_LIMIT = ("retention_bytes", "retention_ms", "dedup_window_ms", *TIERING_FIELDS)


def topic_config(topic: Topic) -> pb.TopicConfig:
    """Returns the effective settings, including the defaults."""
    config = pb.TopicConfig()
    config.CopyFrom(cached_topic_config(topic))
    return config


def cached_topic_config(topic: Topic) -> pb.TopicConfig:
    """Works like `topic_config`, but the caller must not modify the result."""
    return _config(topic.settings, topic.partitions, topic.replication_factor, topic.is_shared)


@lru_cache(maxsize=64)  # The topics of a long list have few different settings.
def _config(settings: bytes, partitions: int, factor: int, is_shared: bool) -> pb.TopicConfig:
    config = with_defaults(own_config(settings))
    config.partitions = partitions
    config.replication_factor = factor
    if is_shared:
        config.placement = pb.PLACEMENT_SHARED
    for name in _NO_LIMIT:
        if not getattr(config, name):
            config.ClearField(name)
    return config


def described_topic(catalog: TopicCatalog, topic: Topic) -> pb.TopicInfo:
    """Adds to `topic_info` what mirrors and policies decide."""
    info = topic_info(topic)
    reason = catalog.why_read_only(topic)
    protection = topic_protection(catalog, topic)
    info.MergeFrom(pb.TopicInfo(read_only_reason=reason, protected_by=protected_by(protection)))
    return info


def topic_info(topic: Topic) -> pb.TopicInfo:
    return pb.TopicInfo(
        name=topic.name,
        topic_id=topic.topic_id,
        config=topic_config(topic),
        created_at_ms=topic.created_at_ms,
        partition_epoch=topic.partition_epoch,
        hash_slots=topic.hash_slots,
        pending_replication_factor=pending_factor(topic) or None,
        is_inert=is_inert(topic) or None,
        former_names=former_names(topic.name, topic.former_names),
        uses_append_time=settings_of(topic).uses_append_time or None,
    )


def subscription_info(
    catalog: TopicCatalog, topic: Topic, row: Subscription, wall_ms: int
) -> pb.SubscriptionInfo:
    return pb.SubscriptionInfo(
        name=row.name,
        subscription_id=row.subscription_id,
        topic=topic.name,
        topic_id=topic.topic_id,
        config=subscription_settings.with_defaults(row.kind, row.settings),
        created_at_ms=row.created_at_ms,
        controls=active_controls(catalog, row, wall_ms),
    )


def operation_message(row: Operation) -> pb.Operation:
    operation = pb.Operation(
        operation_id=row.operation_id,
        kind=f"OPERATION_KIND_{row.kind.name}",
        state=f"OPERATION_STATE_{row.state.name}",
        version=row.version,
        steps_done=row.steps_done,
        steps_total=row.steps_total,
        progress=row.progress,
        started_at_ms=row.started_at_ms,
        node_id=row.node_id,
        topic=row.owner_name,
        ended_at_ms=row.ended_at_ms or None,
        partition=row.partition if row.kind == OperationKind.MOVE_REPLICA else None,
        error=_error(row) if row.reason else None,
    )
    if row.kind == OperationKind.REDRIVE:
        wanted = pb.RedriveRequest.FromString(row.arguments)
        operation.dry_run = wanted.dry_run
        operation.discard = wanted.discard
        operation.moves_backlog = wanted.moves_backlog
        operation.subscription = wanted.subscription
        operation.destination_topic = wanted.destination_topic
        operation.records_per_s_max = wanted.records_per_s_max
    return operation


def _error(row: Operation) -> errors_pb2.Error:
    """Returns the error that the controller recorded when the operation failed."""
    reason = public_reason(row.reason)
    reason = reason if reason in KIND_OF else "UNSPECIFIED"
    return errors_pb2.Error(reason=f"REASON_{reason}", message=row.message, outcome_known=True)

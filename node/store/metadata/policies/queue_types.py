"""Decides which types of queues a policy skips, so that one of a lower priority applies to them.

A policy skips a type of queue for which its settings were not meant, as a TTL is not for a stream.
The exact rule has changed between releases, so each policy stores its own in `Policy.matching`. An
upgrade, a restore or a mirror therefore never brings a queue under another policy.
"""

from __future__ import annotations

import json
from enum import Enum
from typing import Any

from node.store.metadata.topics.delivery_controls import CONTROL_FIELDS
from node.store.metadata.topics.topic_settings import asks_for_tiering
from quorumq.v1 import policies_pb2 as pb


class ResourceKind(Enum):
    """Lists, for each kind of resource, the targets that cover it besides ALL."""

    CLASSIC_QUEUE = pb.POLICY_TARGET_QUEUES, pb.POLICY_TARGET_CLASSIC_QUEUES
    QUORUM_QUEUE = pb.POLICY_TARGET_QUEUES, pb.POLICY_TARGET_QUORUM_QUEUES
    STREAM_QUEUE = pb.POLICY_TARGET_QUEUES, pb.POLICY_TARGET_TOPICS
    TOPIC = (pb.POLICY_TARGET_TOPICS,)
    EXCHANGE = (pb.POLICY_TARGET_EXCHANGES,)

    def is_covered_by(self, target: int) -> bool:
        return target == pb.POLICY_TARGET_ALL or target in self.value


RETENTION_FIELDS = ("retention_ms", "retention_bytes")
# Stream queues have no use for these fields of PolicySettings.
BACKLOG_FIELDS = (
    *("message_ttl_ms", "idle_expiry_ms", "length_max", "overflow", "delivery_limit"),
    *("dead_letter_exchange", "dead_letter_routing_key", "dead_letter_strategy"),
    *CONTROL_FIELDS,
)

# RabbitMQ 4.2 has these keys for only one type of queue.
_CLASSIC_KEYS = {
    *("queue-mode", "queue-master-locator", "max-priority", "ha-mode", "ha-params"),
    *("ha-sync-mode", "ha-promote-on-shutdown", "ha-promote-on-failure"),
}
_QUORUM_KEYS = {
    *("delivery-limit", "dead-letter-strategy", "target-group-size"),
    *("max-in-memory-length", "max-in-memory-bytes"),
}
_STREAM_KEYS = {"max-age", "stream-max-segment-size-bytes", "initial-cluster-size"}
_BACKLOG_KEYS = {
    *("message-ttl", "expires", "max-length", "overflow"),
    *("dead-letter-exchange", "dead-letter-routing-key"),
}
_UNSUPPORTED_KEYS = {
    ResourceKind.CLASSIC_QUEUE: _QUORUM_KEYS | _STREAM_KEYS,
    ResourceKind.QUORUM_QUEUE: _CLASSIC_KEYS | _STREAM_KEYS,
    ResourceKind.STREAM_QUEUE: _CLASSIC_KEYS | _QUORUM_KEYS | _BACKLOG_KEYS,
}
# RabbitMQ's key for a field of PolicySettings, where it is not just the field's name with hyphens.
_KEYS_BY_FIELD = {
    "message_ttl_ms": "message-ttl",
    "idle_expiry_ms": "expires",
    "length_max": "max-length",
    "replication_factor": "target-group-size",
}


def skipped_kinds(policy: pb.Policy, matching: int | None = None) -> dict[ResourceKind, list[str]]:
    """Returns the types of queues within its target that the policy skips, each with the keys or
    settings that cause this. `matching` replaces the policy's own rule."""
    if matching is None:
        matching = policy.matching
    fields = [field.name for field, _ in policy.settings.ListFields() if field.name != "protected"]
    retention = [name for name in fields if name in RETENTION_FIELDS]
    causes = {}
    if is_for_backlogs(policy) and not (retention or asks_for_tiering(policy.settings)):
        causes[ResourceKind.STREAM_QUEUE] = fields
    has_only_retention = bool(retention) and fields == retention
    if has_only_retention and matching != pb.POLICY_MATCHING_UNSPECIFIED:
        causes[ResourceKind.CLASSIC_QUEUE] = fields
        causes[ResourceKind.QUORUM_QUEUE] = fields
    if matching == pb.POLICY_MATCHING_RABBITMQ:
        keys = _rabbitmq_keys(policy, fields)
        for kind, unsupported in _UNSUPPORTED_KEYS.items():
            if keys & unsupported:
                causes[kind] = sorted(keys & unsupported)
    return {kind: names for kind, names in causes.items() if kind.is_covered_by(policy.target)}


def differences_from_rabbitmq(policy: pb.Policy) -> set[ResourceKind]:
    """Returns the types of queues that the policy matches, although RabbitMQ would skip them."""
    return skipped_kinds(policy, pb.POLICY_MATCHING_RABBITMQ).keys() - skipped_kinds(policy).keys()


def is_for_backlogs(policy: pb.Policy) -> bool:
    """Returns whether the policy has a setting that stream queues have no use for."""
    fields = {field.name for field, _ in policy.settings.ListFields()}
    if policy.matching == pb.POLICY_MATCHING_UNSPECIFIED:
        fields.discard("dead_letter_strategy")  # Earlier releases ignored it.
    return not fields.isdisjoint(BACKLOG_FIELDS)


def untyped_keys(policy: pb.Policy) -> dict[str, Any]:
    """Returns the part of a RabbitMQ definition that the policy's settings do not reproduce."""
    try:
        keys = json.loads(policy.ignored_keys_json or "{}")
    except ValueError, RecursionError:  # Only a restore can store an unchecked value.
        return {}
    return keys if isinstance(keys, dict) else {}


def _rabbitmq_keys(policy: pb.Policy, fields: list[str]) -> set[str]:
    """Returns the keys that the policy would have as a RabbitMQ definition."""
    keys = set(untyped_keys(policy))
    is_age = "retention_ms" in fields and policy.settings.retention_ms % 1_000 == 0
    if is_age and "retention-ms" not in keys:
        keys.add("max-age")
    return keys | {_KEYS_BY_FIELD.get(name, name.replace("_", "-")) for name in fields}

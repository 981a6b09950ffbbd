"""Describes settings, and changes of those that decide how long messages stay."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from node.store.metadata.events.resources import Target
from node.store.metadata.policies.precedence import QUEUE_FIELDS, TOPIC_LIMITS
from node.store.metadata.public_rows import topic_config
from node.store.metadata.topics.subscription_settings import with_defaults

_LIMITS = frozenset(
    (
        *QUEUE_FIELDS,
        *TOPIC_LIMITS,
        *("retention_consumed", "retention_keeps_backlog", "replication_factor"),
        *("compaction", "compaction_lag_ms", "tombstone_retention_ms"),
        *("record_bytes_max", "batch_bytes_max", "dedup_window_count", "dedup_window_ms"),
        *("failed_attempts_max", "dead_letter_topic", "dead_letter_expired", "lease_ms"),
        *("subject_filter", "filter", "selector"),
    )
)


def own_limits(target: Target) -> dict[str, object]:
    """Returns the limits of the target and its topic, without those of the cluster's policies."""
    values = _values(topic_config(target.topic))
    if (row := target.subscription) is not None:
        config = with_defaults(row.kind, row.settings)
        values |= _values(config) | _values(config.declared) | _values(config.policy)
    return {name: value for name, value in values.items() if name in _LIMITS}


def describe_difference(old: Mapping[str, object], new: Mapping[str, object]) -> str:
    changed = [name for name in sorted({*old, *new}) if old.get(name) != new.get(name)]
    return ", ".join(f"{n}: {old.get(n, 'unset')} -> {new.get(n, 'unset')}" for n in changed)


def describe_fields(message: Message) -> str:
    return ", ".join(f"{name}={value}" for name, value in _values(message).items())


def _values(message: Message) -> dict[str, object]:
    return MessageToDict(message, preserving_proto_field_name=True)

"""Combines a resource's own settings with those of its policies, by RabbitMQ's rules.

The policy applies first, and then the operator policy, which administrators use to cap values. For
most of a queue's limits, the lowest value wins. Each result records where its value came from.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf
from typing import Any, NamedTuple

from google.protobuf.message import Message

from node.store.metadata.policies.matching import Matched
from node.store.metadata.policies.queue_types import RETENTION_FIELDS as RETENTION_FIELDS
from node.store.metadata.topics.topic_settings import TIERING_FIELDS
from quorumq.v1 import policies_pb2 as pb

DEFAULT = pb.SETTING_SOURCE_DEFAULT
OWN = pb.SETTING_SOURCE_OWN
POLICY = pb.SETTING_SOURCE_POLICY
OPERATOR = pb.SETTING_SOURCE_OPERATOR_POLICY

DEAD_LETTER_FIELDS = ("dead_letter_exchange", "dead_letter_routing_key")
RETRY_FIELDS = ("retry_delay_ms", "retry_delay_ms_max")
_LIMITS = (
    *("message_ttl_ms", "length_max", "length_bytes_max", "delivery_limit", "idle_expiry_ms"),
    *RETRY_FIELDS,
    "ack_timeout_ms",
)
QUEUE_FIELDS = (*_LIMITS, "overflow", *DEAD_LETTER_FIELDS, "dead_letter_strategy")
STORAGE_FIELDS = ("replication_factor", "placement", *TIERING_FIELDS)
TOPIC_LIMITS = (*RETENTION_FIELDS, *TIERING_FIELDS)  # 0 means no limit.


class Sourced(NamedTuple):
    value: Any
    source: pb.SettingSource


Settings = dict[str, Sourced]  # by the names of PolicySettings


def values_of(message: Message, fields: Collection[str]) -> dict[str, Any]:
    """Returns those of the named fields that are set in the message."""
    return {field.name: value for field, value in message.ListFields() if field.name in fields}


def with_source(values: Mapping[str, Any], source: pb.SettingSource) -> Settings:
    return {name: Sourced(value, source) for name, value in values.items()}


def combine(
    base: Settings,
    matched: Matched,
    fields: Collection[str],
    *,
    own: Mapping[str, Any],
    is_quorum: bool = False,
) -> Settings:
    """Applies the `matched` policies' values for `fields` to `base`, the settings without policies.

    `own` has the values that the resource has chosen, which can win against a policy. A policy
    always replaces the other values of `base`.
    """
    settings = dict(base)
    if matched.policy is not None:
        for name, value in values_of(matched.policy.settings, fields).items():
            is_kept = name in own and _keeps_own(name, own[name], value, is_quorum)
            settings[name] = Sourced(own[name], OWN) if is_kept else Sourced(value, POLICY)
    if matched.operator is not None:
        for name, value in values_of(matched.operator.settings, fields).items():
            current = settings.get(name)
            if current is None or _is_overruled(name, current, value, is_quorum):
                settings[name] = Sourced(value, OPERATOR)
    return settings


def stream_timeout(matched: Matched) -> Settings:
    """Returns the acknowledgement timeout of a stream queue, which only RabbitMQ's policies set."""
    policies = (
        policy if policy and policy.matching == pb.POLICY_MATCHING_RABBITMQ else None
        for policy in matched
    )
    return combine({}, Matched(*policies), ("ack_timeout_ms",), own={})


def _keeps_own(name: str, own: Any, by_policy: Any, is_quorum: bool) -> bool:
    """Returns whether a resource's own value wins against that of a policy."""
    if name in _LIMITS:
        return bool(own <= by_policy)
    if name == "replication_factor":
        return bool(own > by_policy)
    if name == "overflow":
        return not is_quorum
    return name not in TOPIC_LIMITS


def _is_overruled(name: str, current: Sourced, by_operator: Any, is_quorum: bool) -> bool:
    """Returns whether the value of an operator policy replaces the current one."""
    if current.source == DEFAULT:
        return True
    if name == "overflow":
        return is_quorum or current.source == POLICY
    if name in ("retry_delay_ms", "replication_factor"):
        return bool(by_operator > current.value)
    if name in TOPIC_LIMITS:
        return bool((by_operator or inf) < (current.value or inf))
    return bool(by_operator < current.value)

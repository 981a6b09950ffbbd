"""Validates a policy before it is stored."""

from __future__ import annotations

import json

from cluster.controller.model import REPLICATION_FACTOR_MAX
from node.base.rpc.field_masks import refuse_unknown_fields
from node.store.metadata.policies.patterns import check_new_pattern
from node.store.metadata.policies.precedence import DEAD_LETTER_FIELDS, TOPIC_LIMITS, values_of
from node.store.metadata.topics.delivery_controls import control_violations
from node.store.metadata.topics.queue_settings import TEXT_BYTES_MAX, check_values
from node.store.metadata.topics.subscription_settings import RETRY_DELAY_MS_MAX, bad_config
from node.store.metadata.topics.topic_settings import violations
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.admin_pb2 import TopicConfig

POLICIES_MAX = 2_000
NAMESPACE_POLICIES_MAX = 256
IGNORED_KEYS_BYTES_MAX = 4_096

_NOT_FOR_OPERATORS = (*DEAD_LETTER_FIELDS, "dead_letter_strategy", "alternate_exchange")
_RANGES = {
    "retry_delay_ms": (0, RETRY_DELAY_MS_MAX),
    "retry_delay_ms_max": (0, RETRY_DELAY_MS_MAX),
    "replication_factor": (1, REPLICATION_FACTOR_MAX),
    "overflow": (1, 3),
    "placement": (1, 2),
}


def check_policy(policy: pb.Policy) -> None:
    """Raises RequestRefused BAD_CONFIG, with a violation that names the field."""
    refuse_unknown_fields(policy, "policy")
    if not 0 < len(policy.name.encode()) <= TEXT_BYTES_MAX:
        raise bad_config("policy.name", f"must have 1 to {TEXT_BYTES_MAX} bytes")
    try:
        check_new_pattern(policy.pattern)
    except ValueError as error:
        raise bad_config("policy.pattern", str(error)) from None
    if policy.target not in pb.PolicyTarget.values():
        raise bad_config("policy.target", f"{policy.target} is unknown")
    if policy.matching not in pb.PolicyMatching.values():
        raise bad_config("policy.matching", f"{policy.matching} is unknown")
    if policy.ignored_keys_json and not _is_small_object(policy.ignored_keys_json):
        text = f"must be a JSON object of at most {IGNORED_KEYS_BYTES_MAX} bytes"
        raise bad_config("policy.ignored_keys_json", text)
    settings = policy.settings
    check_values(settings, "policy.settings", _RANGES)
    for name, text in control_violations(settings):
        raise bad_config(f"policy.settings.{name}", text)
    if settings.protected and policy.target == pb.POLICY_TARGET_EXCHANGES:
        raise bad_config("policy.settings.protected", "applies only to queues and topics")
    retention = TopicConfig(**values_of(settings, TOPIC_LIMITS))
    for field, text in violations(retention, feature_level_max=1):
        raise bad_config(field.replace("config", "policy.settings", 1), text)
    for name in _NOT_FOR_OPERATORS:
        if policy.is_operator and values_of(settings, (name,)):
            raise bad_config(f"policy.settings.{name}", "cannot be set by an operator policy")


def _is_small_object(text: str) -> bool:
    try:
        return len(text.encode()) <= IGNORED_KEYS_BYTES_MAX and isinstance(json.loads(text), dict)
    except ValueError, RecursionError:
        return False

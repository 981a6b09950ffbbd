"""Converts policies from and to RabbitMQ's JSON.

A *definition* is RabbitMQ's object of *keys*, such as `message-ttl`. A policy here has the typed
*fields* of `PolicySettings`, such as `message_ttl_ms`. `_settings_of` and `_keys_of` convert them.
Keys that do not survive the round trip are kept in `ignored_keys_json`, so that a definition is
returned exactly as it was given.
"""

from __future__ import annotations

import json
import re
from collections.abc import Container, Mapping
from typing import Any

from node.api.policy_rules import RETRY_DELAY_MS_MAX, differences_from_rabbitmq, merged_values
from node.api.queues.ages import format_age, parse_age_ms
from node.api.queues.arguments import DELIVERY_LIMIT_MAX, REPLICATION_FACTOR_MAX
from node.protocols.amqp.arguments import TEN_YEARS_MS
from node.protocols.amqp.vhosts import vhost_of
from node.protocols.rabbitmq_json.items import Definition, InvalidDefinitions
from quorumq.arguments import PLACEMENTS
from quorumq.policies import POLICY_MATCHINGS
from quorumq.routing import DEAD_LETTER_STRATEGIES, OVERFLOWS
from quorumq.v1 import policies_pb2 as pb

TARGETS = {
    "all": pb.POLICY_TARGET_ALL,
    "queues": pb.POLICY_TARGET_QUEUES,
    "classic_queues": pb.POLICY_TARGET_CLASSIC_QUEUES,
    "quorum_queues": pb.POLICY_TARGET_QUORUM_QUEUES,
    "streams": pb.POLICY_TARGET_TOPICS,
    "exchanges": pb.POLICY_TARGET_EXCHANGES,
}
# These choose how RabbitMQ stores and replicates a queue. With `x-` they are also arguments.
STORAGE_KEYS = (
    *("ha-mode", "ha-params", "ha-sync-mode", "ha-sync-batch-size", "ha-promote-on-shutdown"),
    *("ha-promote-on-failure", "queue-mode", "queue-version", "queue-master-locator"),
    *("queue-leader-locator", "max-in-memory-length", "max-in-memory-bytes"),
    *("quorum-initial-group-size", "quorum-target-group-size"),
    *("initial-cluster-size", "stream-max-segment-size-bytes", "stream-filter-size-bytes"),
    *("member-placement-tag", "consumer-disconnected-timeout"),
)
REMATCH_ADVICE = "Review and confirm that with `quorumq policy set-matching`."

_NUMBER_MAX = 2**53 - 1
_STREAM_BYTES_MIN = 1 << 20
# For each numeric key: its field, the lowest valid value, and the field's highest value.
_NUMBERS = {
    "message-ttl": ("message_ttl_ms", 0, TEN_YEARS_MS),
    "expires": ("idle_expiry_ms", 1, TEN_YEARS_MS),
    "max-length": ("length_max", 0, _NUMBER_MAX),
    "max-length-bytes": ("length_bytes_max", 0, _NUMBER_MAX),
    "delivery-limit": ("delivery_limit", -_NUMBER_MAX, _NUMBER_MAX),
    "consumer-timeout": ("ack_timeout_ms", 0, TEN_YEARS_MS),
    "delayed-retry-min": ("retry_delay_ms", 1, RETRY_DELAY_MS_MAX),
    "delayed-retry-max": ("retry_delay_ms_max", 0, RETRY_DELAY_MS_MAX),
    "target-group-size": ("replication_factor", 1, REPLICATION_FACTOR_MAX),
    # RabbitMQ lacks these two. They appear only for values that its own keys cannot express.
    "retention-ms": ("retention_ms", 0, _NUMBER_MAX),
    "retention-bytes": ("retention_bytes", 0, _NUMBER_MAX),
    # RabbitMQ has no tiered storage.
    "local-retention-ms": ("local_retention_ms", 0, _NUMBER_MAX),
    "local-retention-bytes": ("local_retention_bytes", 0, _NUMBER_MAX),
    # Nor can it pause a queue or limit its rate.
    "paused-until-ms": ("paused_until_ms", 0, _NUMBER_MAX),
    "rate-limit": ("rate_limit", 0, 2**32 - 1),
    "rate-period-ms": ("rate_period_ms", 0, _NUMBER_MAX),
}
_NAMES = {
    "dead-letter-exchange": "dead_letter_exchange",
    "dead-letter-routing-key": "dead_letter_routing_key",
    "alternate-exchange": "alternate_exchange",
}
_FLAGS = ("protected", "paused")  # RabbitMQ lacks these. Their fields have the same names.
_RETRY_TYPE = "delayed-retry-type"
# The fields of these keys have the same names, with underscores. RabbitMQ lacks `placement`.
_ENUMS: dict[str, Mapping[Any, int]] = {
    "overflow": OVERFLOWS,
    "dead-letter-strategy": DEAD_LETTER_STRATEGIES,
    "placement": PLACEMENTS,
}
_CHOICES: dict[str, Container[str]] = {
    **_ENUMS,
    _RETRY_TYPE: ("all", "failed", "returned", "disabled"),
}
# Of the values that a policy and an operator policy were given for these, the lower one is shown.
_LOWER_KEYS = (
    *("message-ttl", "expires", "max-length", "max-length-bytes", "delivery-limit"),
    *("max-in-memory-length", "max-in-memory-bytes"),
)
_SPECIAL = re.compile(r"[\\^$.|?*+()\[\]{}]")

EFFECTIVE_KEYS = frozenset((*_NUMBERS, *_NAMES, *_CHOICES, "max-age", *_FLAGS))


def policy_of(given: Definition, namespace: str, name: str, *, is_operator: bool) -> pb.Policy:
    """Raises InvalidDefinitions for a malformed policy, and ValueError for an invalid value."""
    pattern = given.get("pattern", str)
    definition = given.table("definition")
    apply_to = given.get("apply-to", str, "all")
    priority = given.get("priority", int, 0)
    if apply_to not in TARGETS:
        raise InvalidDefinitions(f"{given.location}: apply-to cannot be {apply_to!r}")
    matching = given.get("matching", str, "rabbitmq")
    if matching not in POLICY_MATCHINGS:
        raise InvalidDefinitions(f"{given.location}: matching cannot be {matching!r}")
    if not -(2**31) <= priority < 2**31:
        raise ValueError(f"the priority {priority} needs more than 32 bits")
    policy = pb.Policy(
        namespace=namespace,
        name=name,
        pattern=pattern,
        target=TARGETS[apply_to],
        priority=priority,
        is_operator=is_operator,
        matching=POLICY_MATCHINGS[matching],
        settings=_settings_of(definition, is_for_streams=apply_to == "streams"),
    )
    restored = definition_of(policy)
    ignored = {
        key: value
        for key, value in definition.items()
        if key not in restored or restored[key] != value
    }
    if ignored:
        policy.ignored_keys_json = json.dumps(ignored, sort_keys=True, ensure_ascii=False)
    return policy


def unsupported_retry(definition: Mapping[str, Any]) -> str:
    """Returns a sentence if the definition delays only some retries, and otherwise ""."""
    if (retry := definition.get(_RETRY_TYPE)) not in ("failed", "returned"):
        return ""
    return f"{_RETRY_TYPE} {retry} is not supported: a delay applies to all retries."


def ignored_settings(definition: Mapping[str, Any]) -> list[str]:
    """Names what a valid definition asks for in vain."""
    names = [key for key in STORAGE_KEYS if key in definition]
    if unsupported_retry(definition):
        names.append(f"the restriction of {_RETRY_TYPE} to {definition[_RETRY_TYPE]} messages")
    return names


def policy_item(policy: pb.Policy) -> dict[str, Any]:
    """Adds the field `matching` to a native policy that an import would otherwise change."""
    item = _rabbitmq_item(policy)
    if policy.matching == pb.POLICY_MATCHING_NATIVE and differences_from_rabbitmq(policy):
        item["matching"] = "native"
    return item


def changes_only_matching(stored: pb.Policy, given: pb.Policy) -> bool:
    """Returns whether the policies differ only in `matching`, the rule for queue types."""
    if (stored.name, stored.is_operator) != (given.name, given.is_operator):
        return False
    return stored.matching != given.matching and _rabbitmq_item(stored) == _rabbitmq_item(given)


def _rabbitmq_item(policy: pb.Policy) -> dict[str, Any]:
    return {
        "vhost": vhost_of(policy.namespace),
        "name": policy.name,
        "pattern": policy.pattern,
        "apply-to": next((name for name in TARGETS if TARGETS[name] == policy.target), "all"),
        "definition": definition_of(policy),
        "priority": policy.priority,
    }


def definition_of(policy: pb.Policy) -> dict[str, Any]:
    values = {field.name: value for field, value in policy.settings.ListFields()}
    if policy.target == pb.POLICY_TARGET_TOPICS:  # For a stream, max-length-bytes is its retention.
        values.pop("length_bytes_max", None)
        if values.get("retention_bytes"):
            values["length_bytes_max"] = values.pop("retention_bytes")
    definition = _keys_of(values)
    ignored = json.loads(policy.ignored_keys_json or "{}")
    if "max-age" in definition and "retention-ms" in ignored:
        del definition["max-age"]  # Both stand for one field, and retention-ms was given.
    return {**definition, **ignored}


def effective_definition(policy: pb.Policy | None, operator: pb.Policy | None) -> dict[str, Any]:
    """Merges the definitions of a resource's policies. As in RabbitMQ, arguments play no part."""
    ordinary_keys = definition_of(policy) if policy else {}
    operator_keys = definition_of(operator) if operator else {}
    merged = _keys_of(merged_values(policy, operator))
    definition = ordinary_keys | operator_keys
    for key in ordinary_keys.keys() & operator_keys.keys():
        values = ordinary_keys[key], operator_keys[key]
        if key in _LOWER_KEYS and all(isinstance(one, int) for one in values):
            # A negative delivery-limit is no limit.
            definition[key] = min(values) if min(values) >= 0 else max(values)
        elif key in merged:
            definition[key] = merged[key]
    return definition


def own_policy_identity(kind: str, name: str) -> tuple[str, str]:
    """Returns the name and the pattern under which the own policy of one resource is shown."""
    literal = _SPECIAL.sub(r"\\\g<0>", name)  # a backslash before each special character
    return f"{kind}.{name}", f"^{literal}$"


def _keys_of(values: dict[str, Any]) -> dict[str, Any]:
    """Converts the fields of `PolicySettings`, given by name, to RabbitMQ's keys."""
    fields = {key: field for key, (field, _, _) in _NUMBERS.items()} | _NAMES
    definition = {key: values[field] for key, field in fields.items() if field in values}
    definition |= {key: True for key in _FLAGS if values.get(key)}
    for key, numbers in _ENUMS.items():
        for name, number in numbers.items():
            if values.get(key.replace("-", "_")) == number:
                definition[key] = name
    if (delay := values.get("retry_delay_ms")) is not None:
        definition[_RETRY_TYPE] = "all" if delay else "disabled"
        if not delay:
            del definition["delayed-retry-min"]
    if (age := values.get("retention_ms")) and age % 1_000 == 0:
        definition["max-age"] = format_age(definition.pop("retention-ms"))
    return definition


def _settings_of(definition: Mapping[str, Any], *, is_for_streams: bool) -> pb.PolicySettings:
    values: dict[str, Any] = {}
    for key, value in definition.items():
        if key in EFFECTIVE_KEYS and not _is_valid(key, value):
            raise ValueError(f"{json.dumps(value)[:200]} is not a valid {key}")
        if key in _NUMBERS:
            field, _, most = _NUMBERS[key]
            values[field] = min(value, most)
        elif key in _NAMES:
            values[_NAMES[key]] = value
        elif key in _ENUMS:
            values[key.replace("-", "_")] = _ENUMS[key][value]
    if definition.get("protected"):
        values["protected"] = True
    if "paused" in definition:  # In a file, `false` differs from not mentioning it.
        values["paused"] = definition["paused"]
    if age_ms := parse_age_ms(definition.get("max-age", "")):
        values["retention_ms"] = age_ms
    if not 0 <= values.get("delivery_limit", 0) <= DELIVERY_LIMIT_MAX:
        del values["delivery_limit"]  # The queues take it from `ignored_keys_json`.
    if values.get("ack_timeout_ms") == 0:
        values["ack_timeout_ms"] = 1
    if is_for_streams and "length_bytes_max" in values:
        values["retention_bytes"] = max(values.pop("length_bytes_max"), _STREAM_BYTES_MIN)
    if (retry := definition.get(_RETRY_TYPE)) is None:
        values.pop("retry_delay_ms", None)
    elif retry == "disabled":
        values["retry_delay_ms"] = 0
    elif "retry_delay_ms" not in values:
        raise ValueError(f"delayed-retry-min is required when {_RETRY_TYPE} is {retry}")
    return pb.PolicySettings(**values)


def _is_valid(key: str, value: object) -> bool:
    if key in _NUMBERS:
        _, least, _ = _NUMBERS[key]
        return type(value) is int and value >= least
    if key in _FLAGS:
        return isinstance(value, bool)
    if not isinstance(value, str):
        return False
    if key in _CHOICES:
        return value in _CHOICES[key]
    return key in _NAMES or parse_age_ms(value) is not None

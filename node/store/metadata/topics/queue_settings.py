"""Checks and compares the settings of named queues, and maps them to those of a subscription.

A declaration has a `config`, which a repeated declaration must match as in RabbitMQ. It may also
have a `policy`: a second QueueConfig that overrides the first and is not compared. That is distinct
from the cluster's policies, which match queues by name.
"""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.message import Message

from node.base.rpc.errors import RequestRefused
from node.base.rpc.field_masks import refuse_unknown_fields
from node.store.metadata.topics.delivery_limits import DELIVERY_LIMIT_MAX
from node.store.metadata.topics.recorded_arguments import check_arguments, has_original_arguments
from node.store.metadata.topics.subscription_settings import (
    LEASED_RECORDS_MAX,
    bad_config,
    check_selector_setting,
    effective_config,
)
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.admin_pb2 import SubscriptionConfig

FIXED_FIELDS = "auto_delete", "priority_max", "high_priority_from"  # These cannot be altered.
_TEN_YEARS_MS = 315_360_000_000
TEXT_BYTES_MAX = 255
_RANGES = {
    "message_ttl_ms": (0, _TEN_YEARS_MS),
    "idle_expiry_ms": (1, _TEN_YEARS_MS),
    "ack_timeout_ms": (1, _TEN_YEARS_MS),
    "priority_max": (0, 255),
    "length_max": (0, 2**53 - 1),
    "length_bytes_max": (0, 2**53 - 1),
    "overflow": (0, pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX),
    "delivery_limit": (0, DELIVERY_LIMIT_MAX),
    "default_delivery_limit": (0, DELIVERY_LIMIT_MAX),
    "high_priority_from": (1, 255),
    "dead_letter_strategy": (1, pb.DEAD_LETTER_STRATEGY_AT_LEAST_ONCE),
}
_RETENTION_RANGE = {"retention_ms": (1_000, 2**53 - 1)}
_ARGUMENT_FIELDS = ("arguments_json", "arguments_added_later")  # record the client's arguments
_TYPE_DEFAULTS = ("default_delivery_limit", "high_priority_from")  # follow from the queue's type
_NOT_IN_POLICY = (
    *_ARGUMENT_FIELDS,
    *_TYPE_DEFAULTS,
    "durable",
    "auto_delete",
    "single_active_consumer",
    "priority_max",
    "message_groups",
    "selector",
    "stream",
    "retention_ms",
)
STREAM_LIMITS = ("retention_ms", "length_bytes_max")
STREAM_FIELDS = ("stream", "durable", "ack_timeout_ms", *STREAM_LIMITS, *_ARGUMENT_FIELDS)
# A repeated declaration may differ from the queue in these fields.
_NOT_COMPARED = (
    "dead_letter_strategy",
    "shows_delivery_count",
    "message_groups",
    "ack_timeout_ms",
    *_ARGUMENT_FIELDS,
    *_TYPE_DEFAULTS,
)


class NotForStreams(RequestRefused):
    """Reports an operation that only a queue with leases has."""

    def __init__(self, operation: str) -> None:
        super().__init__("BAD_REQUEST", f"a stream queue does not support {operation}")


def queue_type(config: pb.QueueConfig) -> str:
    """Returns RabbitMQ's name for the kind of queue."""
    if config.stream:
        return "stream"
    return "quorum" if config.shows_delivery_count else "classic"


def check_config(config: pb.QueueConfig, policy: pb.QueueConfig | None = None) -> None:
    """Raises RequestRefused BAD_CONFIG, with a violation that names the field."""
    check_values(config, "config", _RETENTION_RANGE)
    if config.stream:
        _check_stream(config, policy)
        return
    if config.HasField("retention_ms"):
        raise bad_config("config.retention_ms", "applies only to a stream queue")
    if policy is not None:
        for field, _ in policy.ListFields():
            if field.name in _NOT_IN_POLICY:
                raise bad_config(f"policy.{field.name}", "cannot be set by a policy")
        check_values(policy, "policy", {})
    if config.HasField("dead_letter_routing_key") and not config.HasField("dead_letter_exchange"):
        raise bad_config("config.dead_letter_routing_key", "needs a dead_letter_exchange")


def _check_stream(config: pb.QueueConfig, policy: pb.QueueConfig | None) -> None:
    for field, _ in config.ListFields():
        if field.name not in STREAM_FIELDS:
            raise bad_config(f"config.{field.name}", "does not apply to a stream queue")
    if not config.durable:
        raise bad_config("config.durable", "must be set for a stream queue")
    if config.retention_ms % 1_000:
        raise bad_config("config.retention_ms", "must be a whole number of seconds")
    if policy is not None:
        if any(field.name not in STREAM_LIMITS for field, _ in policy.ListFields()):
            raise bad_config("policy", "does not apply to a stream queue, apart from its retention")
        check_values(policy, "policy", _RETENTION_RANGE)


def check_values(settings: Message, prefix: str, ranges: Mapping[str, tuple[int, int]]) -> None:
    """Checks the fields that have the names of QueueConfig, and those in `ranges`."""
    refuse_unknown_fields(settings, prefix)
    for field, value in settings.ListFields():
        name = f"{prefix}.{field.name}"
        if field.name == "selector":
            check_selector_setting(value)
        elif field.name == "arguments_json":
            check_arguments(value)
        elif isinstance(value, str) and len(value.encode()) > TEXT_BYTES_MAX:
            raise bad_config(name, f"is longer than {TEXT_BYTES_MAX} bytes")
        if allowed := ranges.get(field.name) or _RANGES.get(field.name):
            least, most = allowed
            if not least <= value <= most:
                raise bad_config(name, f"{value} is not within {least} to {most}")


def check_partitionable(config: pb.QueueConfig, field: str) -> None:
    """Raises RequestRefused BAD_CONFIG, for `field`, unless several partitions are possible."""
    for setting, _ in config.ListFields():
        if setting.name in ("auto_delete", "idle_expiry_ms"):
            raise bad_config(field, f"a queue with {setting.name} needs a topic with one partition")
    if config.stream:
        raise bad_config(field, "a stream queue needs a topic with one partition")


def refuse_other_config(name: str, *, asked: pb.QueueConfig, current: pb.QueueConfig) -> None:
    """Raises RequestRefused ALREADY_EXISTS, with a violation for the first field that differs."""
    if asked == current:
        return
    if asked.stream != current.stream:
        raise other_setting(name, "stream", f"'{queue_type(asked)}'", f"'{queue_type(current)}'")
    fields = pb.QueueConfig.DESCRIPTOR.fields
    compared = [field.name for field in fields if field.name not in _NOT_COMPARED]
    if asked.dead_letter_strategy and not _may_add_strategy(asked, current):
        compared.append("dead_letter_strategy")
    for field in compared:
        received = _text(asked, field)
        stored = _text(current, field)
        if received != stored:
            raise other_setting(name, field, received, stored)


def _may_add_strategy(asked: pb.QueueConfig, current: pb.QueueConfig) -> bool:
    """Returns whether an earlier release may have dropped the argument that a client repeats."""
    is_known = has_original_arguments(current) or current.HasField("dead_letter_strategy")
    return asked.HasField("arguments_json") and not is_known


def other_setting(queue: str, field: str, received: str, stored: str) -> RequestRefused:
    text = f"received {received} but current is {stored}"
    setting = "type" if field == "stream" else field
    return RequestRefused(
        "ALREADY_EXISTS",
        f"queue {queue!r} exists with another {setting}: {text}",
        violations=[(f"config.{field}", text)],
    )


def _text(config: pb.QueueConfig, name: str) -> str:
    """Formats a setting for comparison and for the error message."""
    value = getattr(config, name)
    if name == "overflow":
        label = pb.QueueOverflow.Name(value or pb.QUEUE_OVERFLOW_DROP_HEAD)
        return repr(label.removeprefix("QUEUE_OVERFLOW_").lower().replace("_", "-"))
    if name == "dead_letter_strategy":
        is_at_least_once = value == pb.DEAD_LETTER_STRATEGY_AT_LEAST_ONCE
        return "'at-least-once'" if is_at_least_once else "'at-most-once'"
    if isinstance(value, bool):
        return f"'{str(value).lower()}'"
    is_set = any(field.name == name for field, _ in config.ListFields())
    return f"'{value}'" if is_set else "none"


def config_of(subscription: SubscriptionConfig) -> pb.QueueConfig:
    """Returns the declared settings, or their equivalent if the queue was created otherwise."""
    if subscription.HasField("declared"):
        return subscription.declared
    return pb.QueueConfig(
        durable=True,
        idle_expiry_ms=subscription.idle_expiry_ms or None,
        single_active_consumer=subscription.single_active_consumer,
        message_groups=subscription.message_groups,
        selector=subscription.selector,
    )


def subscription_config_of(
    config: pb.QueueConfig, policy: pb.QueueConfig | None
) -> SubscriptionConfig:
    """Returns the settings of the subscription that delivers a declared queue's messages."""
    if config.stream:
        return SubscriptionConfig(declared=config)
    subscription = SubscriptionConfig(
        declared=config,
        policy=policy if policy is not None and policy.ByteSize() else None,
        retry_delay_ms=0,
        leased_records_max=LEASED_RECORDS_MAX,
        single_active_consumer=config.single_active_consumer,
        message_groups=config.message_groups or None,
        selector=config.selector or None,
        count_every_delivery=True,
    )
    subscription.declared.ClearField("stream")  # Older nodes do not know it, even if it is false.
    effective = effective_config(subscription)
    if effective.HasField("delivery_limit"):
        subscription.failed_attempts_max = effective.delivery_limit + 1
    return subscription

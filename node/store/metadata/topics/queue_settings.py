"""Checks and compares the settings of named queues, and maps them to those of a subscription."""

from __future__ import annotations

from collections.abc import Mapping

from google.protobuf.message import Message

from node.base.rpc.errors import RequestRefused
from node.base.rpc.field_masks import refuse_unknown_fields
from node.store.metadata.topics.subscription_settings import (
    LEASED_RECORDS_MAX,
    bad_config,
    check_selector_setting,
    effective_config,
)
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.admin_pb2 import SubscriptionConfig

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
    "delivery_limit": (0, 9_999),
}
_NOT_IN_POLICY = (
    "durable",
    "auto_delete",
    "single_active_consumer",
    "priority_max",
    "message_groups",
    "selector",
)
_NOT_COMPARED = ("shows_delivery_count", "message_groups", "ack_timeout_ms")


def check_config(config: pb.QueueConfig, policy: pb.QueueConfig | None = None) -> None:
    """Raises RequestRefused BAD_CONFIG, with a violation that names the field."""
    check_values(config, "config", {})
    if policy is not None:
        for field, _ in policy.ListFields():
            if field.name in _NOT_IN_POLICY:
                raise bad_config(f"policy.{field.name}", "cannot be set by a policy")
        check_values(policy, "policy", {})
    if config.HasField("dead_letter_routing_key") and not config.HasField("dead_letter_exchange"):
        raise bad_config("config.dead_letter_routing_key", "needs a dead_letter_exchange")


def check_values(settings: Message, prefix: str, ranges: Mapping[str, tuple[int, int]]) -> None:
    """Checks the fields that have the names of QueueConfig, and those in `ranges`."""
    refuse_unknown_fields(settings, prefix)
    for field, value in settings.ListFields():
        name = f"{prefix}.{field.name}"
        if field.name == "selector":
            check_selector_setting(value)
        elif isinstance(value, str) and len(value.encode()) > TEXT_BYTES_MAX:
            raise bad_config(name, f"is longer than {TEXT_BYTES_MAX} bytes")
        if allowed := ranges.get(field.name) or _RANGES.get(field.name):
            least, most = allowed
            if not least <= value <= most:
                raise bad_config(name, f"{value} is not within {least} to {most}")


def refuse_lifetime(config: pb.QueueConfig, field: str) -> None:
    """Raises RequestRefused BAD_CONFIG, for `field`, unless several partitions are possible."""
    for setting, _ in config.ListFields():
        if setting.name in ("auto_delete", "idle_expiry_ms"):
            raise bad_config(field, f"a queue with {setting.name} needs a topic with one partition")


def refuse_other_config(name: str, *, asked: pb.QueueConfig, current: pb.QueueConfig) -> None:
    """Raises RequestRefused ALREADY_EXISTS, with a violation for the first field that differs."""
    if asked == current:
        return
    for field in pb.QueueConfig.DESCRIPTOR.fields:
        received, stored = _text(asked, field.name), _text(current, field.name)
        if received != stored and field.name not in _NOT_COMPARED:
            text = f"received {received} but current is {stored}"
            raise RequestRefused(
                "ALREADY_EXISTS",
                f"queue {name!r} exists with another {field.name}: {text}",
                violations=[(f"config.{field.name}", text)],
            )


def _text(config: pb.QueueConfig, name: str) -> str:
    value = getattr(config, name)
    if name == "overflow":
        label = pb.QueueOverflow.Name(value or pb.QUEUE_OVERFLOW_DROP_HEAD)
        return repr(label.removeprefix("QUEUE_OVERFLOW_").lower().replace("_", "-"))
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
    subscription = SubscriptionConfig(
        declared=config,
        policy=policy if policy is not None and policy.ByteSize() else None,
        retry_delay_ms=0,
        leased_records_max=LEASED_RECORDS_MAX,
        single_active_consumer=config.single_active_consumer,
        message_groups=config.message_groups or None,
        selector=config.selector or None,
        # This also turns off the isolation of suspects, which would override a prefetch count.
        count_every_delivery=True,
    )
    effective = effective_config(subscription)
    if effective.HasField("delivery_limit"):
        subscription.failed_attempts_max = effective.delivery_limit + 1
    return subscription

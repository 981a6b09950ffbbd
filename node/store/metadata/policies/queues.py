"""Applies policies to queue subscriptions and to exclusive queues.

A value comes from a default, from the queue's own declaration, or from a policy or an operator
policy. precedence.py chooses among them, and exemptions.py lists what a queue skips. A queue never
expires while it is protected, a persistent MQTT session belongs to it, or a mirror drains into it.

*Values* (`Settings`) map the name of each setting to its value and its source, and are also shown
to users. `_with_values` turns them into the `QueueSettings` that a queue's leader works with.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import fields, replace
from functools import lru_cache
from typing import Any, NamedTuple

from node.store.metadata.drained_queues import is_drained
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.policies.delivery_controls import as_controls, control_values
from node.store.metadata.policies.earlier_ttls import ttl_periods
from node.store.metadata.policies.exemptions import (
    exemptions_version,
    queue_exemptions,
    without_exempt,
)
from node.store.metadata.policies.matching import UNMATCHED, Matched, policies_of
from node.store.metadata.policies.precedence import (
    DEAD_LETTER_FIELDS,
    DEFAULT,
    OPERATOR,
    OWN,
    POLICY,
    QUEUE_FIELDS,
    RETRY_FIELDS,
    Settings,
    Sourced,
    combine,
    values_of,
    with_source,
)
from node.store.metadata.policies.queue_types import untyped_keys
from node.store.metadata.policies.subjects import is_mqtt_queue, queue_subject
from node.store.metadata.protection import subscription_protection
from node.store.metadata.routing.filter_index import SHARE_SUBSCRIPTION
from node.store.metadata.topics.delivery_controls import pause_end_ms, rate_limit_of
from node.store.metadata.topics.delivery_limits import COUNTED_DELIVERIES_MAX, wide_delivery_limit
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE
from node.store.metadata.topics.subscription_settings import (
    IDLE_EXPIRY_MS_MIN,
    RETRY_DELAY_MS_LONGEST,
    QueueRules,
    QueueSettings,
    queue_settings,
    with_ack_timeout,
)
from node.store.metadata.topics.tables import TopicTables
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import DEAD_LETTER_STRATEGY_AT_LEAST_ONCE, QueueConfig

_RULE_FIELDS = tuple(field.name for field in fields(QueueRules) if field.name in QUEUE_FIELDS)
_UNLIMITED = -1  # A delivery limit is `failed_attempts_max` - 1, and 0 attempts mean no limit.
# MQTT sessions and shared subscriptions of earlier releases store this limit, which nobody chose.
_FORMER_MQTT_LENGTH = 100_000


class _Derived(NamedTuple):
    """A cached result, which is valid while the queue's `exemptions_version` stays the same."""

    settings: QueueSettings
    exemptions_version: int


def settings_with_policies(catalog: MirrorTables, row: Subscription) -> QueueSettings:
    """Returns the settings of a subscription. Leaders call this several times per update."""
    settings = _cached_settings(catalog, row)
    if row.name == SHARE_SUBSCRIPTION and settings.rules and catalog.has_persistent_members(row):
        rules = replace(settings.rules, auto_delete=False, idle_expiry_ms=None)
        return replace(settings, rules=rules)
    has_expiry = settings.idle_expiry_ms or (settings.rules and settings.rules.idle_expiry_ms)
    is_protected = has_expiry and subscription_protection(catalog, row)
    if is_protected or (catalog.mirrors and _may_expire(settings) and is_drained(catalog, row)):
        lasting_rules = settings.rules and replace(
            settings.rules, auto_delete=False, idle_expiry_ms=None
        )
        return replace(settings, rules=lasting_rules, idle_expiry_ms=0)
    return settings


def _may_expire(settings: QueueSettings) -> bool:
    rules = settings.rules
    return bool(settings.idle_expiry_ms or (rules and (rules.auto_delete or rules.idle_expiry_ms)))


def _has_former_mqtt_limit(catalog: TopicTables, row: Subscription, plain: QueueSettings) -> bool:
    has_length = plain.rules is not None and plain.rules.length_max == _FORMER_MQTT_LENGTH
    return has_length and is_mqtt_queue(catalog, row)


def _own_settings(catalog: TopicTables, row: Subscription) -> QueueSettings:
    settings = queue_settings(row.settings)
    return _unlimited(row.settings) if _has_former_mqtt_limit(catalog, row, settings) else settings


@lru_cache(maxsize=8)
def _unlimited(settings: bytes) -> QueueSettings:
    config = SubscriptionConfig.FromString(settings)
    config.policy.ClearField("length_max")
    return queue_settings(config.SerializeToString())


def _cached_settings(catalog: TopicTables, row: Subscription) -> QueueSettings:
    if not (policies := policies_of(catalog)):
        return _own_settings(catalog, row)
    version = exemptions_version(catalog, row) if policies.sets("idle_expiry_ms") else 0
    cached = catalog.policy_results.get(row.subscription_id)
    if isinstance(cached, _Derived) and cached.exemptions_version == version:
        return cached.settings
    # The caller's row may be outdated, and must not determine what is cached.
    if (current := catalog.subscription(row.number)) is None:
        return queue_settings(row.settings)
    settings = _own_settings(catalog, current)
    topic = catalog.topic(row.topic)
    subject = queue_subject(catalog, current)
    if topic and subject and (matched := policies.matching(subject)) != UNMATCHED:
        own_ms = settings.message_ttl_ms
        values = subscription_values(catalog, current, matched)
        settings = _with_values(settings, values, max(topic.partitions, topic.pending_partitions))
        if settings.rules is not None and "message_ttl_ms" in settings.by_policy:
            present_ms = values["message_ttl_ms"].value
            periods = ttl_periods(policies, subject, own_ms=own_ms, present_ms=present_ms)
            settings = replace(settings, rules=replace(settings.rules, earlier_ttls=periods))
    catalog.policy_results[row.subscription_id] = _Derived(settings, version)
    return settings


def subscription_values(catalog: TopicTables, row: Subscription, matched: Matched) -> Settings:
    """Returns what applies to a queue subscription under these policies."""
    config = SubscriptionConfig.FromString(row.settings)
    plain = queue_settings(row.settings)  # without policies, and with the defaults filled in
    if _has_former_mqtt_limit(catalog, row, plain):
        config.policy.ClearField("length_max")
    own = values_of(config.declared, QUEUE_FIELDS)
    overrides = _declared_policy_values(config, matched)

    # AlterSubscription may have changed the attempt limit since the declaration.
    limit = plain.failed_attempts_max - 1
    defaults = dict[str, Any]()
    if overrides.get("delivery_limit") != (limit, OWN):
        overrides.pop("delivery_limit", None)
        own.pop("delivery_limit", None)
        if limit > _UNLIMITED:
            is_own = config.HasField("failed_attempts_max") or wide_delivery_limit(config.declared)
            if is_own:
                own["delivery_limit"] = limit
            else:
                defaults["delivery_limit"] = limit
    if config.idle_expiry_ms:
        declared_ms = own.get("idle_expiry_ms", 2**63)
        own["idle_expiry_ms"] = min(config.idle_expiry_ms, declared_ms)
    for name in RETRY_FIELDS:
        if _is_chosen_delay(config, plain, name):
            own[name] = getattr(plain, name)
        else:
            defaults[name] = getattr(plain, name)

    base = with_source(defaults, DEFAULT) | with_source(own, OWN) | overrides
    names = without_exempt(QUEUE_FIELDS, queue_exemptions(catalog, row))
    return _completed(base, matched, own, config.declared, names) | control_values(config, matched)


def _is_chosen_delay(config: SubscriptionConfig, plain: QueueSettings, name: str) -> bool:
    """Returns whether a client has set the retry delay with this field name. The protocols that
    count every delivery store a delay of 0, which no client chose."""
    is_implied = plain.count_every_delivery and not getattr(config, name)
    return config.HasField(name) and not is_implied


def _declared_policy_values(config: SubscriptionConfig, matched: Matched) -> Settings:
    """Returns the values of the `policy` field that a queue was declared with.

    They override the queue's arguments, but give way to the cluster's policies.
    """
    values = with_source(values_of(config.policy, QUEUE_FIELDS), OWN)
    if config.policy.dead_letter_routing_key == DEAD_LETTER_QUEUE:
        values |= with_source(values_of(config.policy, DEAD_LETTER_FIELDS), DEFAULT)
    if matched.policy is not None and matched.policy.settings.HasField("dead_letter_exchange"):
        values.pop("dead_letter_routing_key", None)
    return values


def exclusive_values(declared: QueueConfig, matched: Matched) -> Settings:
    """Returns what applies to an exclusive queue under these policies."""
    own = values_of(declared, QUEUE_FIELDS)
    if limit := wide_delivery_limit(declared):
        own["delivery_limit"] = limit
    names = [name for name in QUEUE_FIELDS if name != "dead_letter_strategy"]
    return _completed(with_source(own, OWN), matched, own, declared, names)


def exclusive_config(
    declared: QueueConfig, matched: Matched
) -> tuple[QueueConfig, tuple[int, int]]:
    """Returns the settings of an exclusive queue, and its first and its longest retry delay."""
    values = {name: setting.value for name, setting in exclusive_values(declared, matched).items()}
    first_ms = values.pop("retry_delay_ms", 0)
    longest_ms = values.pop("retry_delay_ms_max", max(first_ms, RETRY_DELAY_MS_LONGEST))
    config = QueueConfig()
    config.CopyFrom(declared)
    for name, value in values.items():
        setattr(config, name, value)
    return config, (first_ms, longest_ms)


def _completed(
    base: Settings,
    matched: Matched,
    own: dict[str, Any],
    declared: QueueConfig,
    names: Collection[str],
) -> Settings:
    """Applies the policies, and then adjusts the settings that depend on others."""
    settings = combine(base, matched, names, own=own, is_quorum=declared.shows_delivery_count)
    if "delivery_limit" in names:
        _apply_wide_delivery_limits(settings, matched)
    if "dead_letter_exchange" not in settings:
        settings.pop("dead_letter_routing_key", None)
    delay = settings.get("retry_delay_ms")
    longest = settings.get("retry_delay_ms_max")
    # The default maximum must not shorten a retry delay that a policy has set.
    if delay and longest and longest.source == DEFAULT and delay.source not in (DEFAULT, OWN):
        settings["retry_delay_ms_max"] = Sourced(max(delay.value, longest.value), DEFAULT)
    return settings


def _apply_wide_delivery_limits(settings: Settings, matched: Matched) -> None:
    """Applies a RabbitMQ `delivery-limit` outside the range of its field. A negative one means no
    limit."""
    for policy, source in zip(matched, (POLICY, OPERATOR), strict=True):
        limit = untyped_keys(policy).get("delivery-limit") if policy else None
        if policy is None or not isinstance(limit, int):
            continue
        current = settings.get("delivery_limit")
        if current is not None and current.source == DEFAULT:
            del settings["delivery_limit"]
            current = None
        is_lower = current is None or limit < current.value
        # A policy without `matching` predates machine version 25, and only lifts the default.
        if policy.matching and limit >= 0 and is_lower:
            settings["delivery_limit"] = Sourced(min(limit, COUNTED_DELIVERIES_MAX), source)


def is_at_least_once(values: Settings) -> bool:
    rules = {name: values[name].value for name in _RULE_FIELDS if name in values}
    return QueueRules(**rules).is_at_least_once


def strategy_warnings(values: Settings) -> list[str]:
    """Reports a dead-letter strategy that the queue's other settings switch off."""
    strategy = values.get("dead_letter_strategy")
    is_wanted = strategy is not None and strategy.value == DEAD_LETTER_STRATEGY_AT_LEAST_ONCE
    if not is_wanted or is_at_least_once(values):
        return []
    return ["at-least-once needs a dead-letter exchange and the overflow mode reject-publish"]


def dead_letters_expired(own: QueueSettings, values: Settings) -> bool:
    """Returns whether expired messages go to the queue's own dead-letter topic.

    They do under a policy's TTL, which the queue's owner has not chosen.
    """
    ttl = values.get("message_ttl_ms")
    is_imposed = ttl is not None and ttl.source in (POLICY, OPERATOR)
    return own.dead_letter_expired or (is_imposed and bool(own.dead_letter_topic))


def _with_values(settings: QueueSettings, effective: Settings, partitions: int) -> QueueSettings:
    """Converts the effective values into the settings that a queue's leader uses."""
    values = {name: setting.value for name, setting in effective.items()}
    idle_expiry_ms = settings.idle_expiry_ms
    rules = {name: values[name] for name in _RULE_FIELDS if name in values}
    if "idle_expiry_ms" in rules and (partitions > 1 or not settings.is_declared):
        # The leader of one partition cannot see every use of such a queue, so that is polled.
        idle_expiry_ms = max(IDLE_EXPIRY_MS_MIN, rules.pop("idle_expiry_ms"))
    if settings.rules is not None:
        rules.update(
            auto_delete=settings.rules.auto_delete, priority_max=settings.rules.priority_max
        )
    controls = as_controls(values)
    return replace(
        with_ack_timeout(settings, values.get("ack_timeout_ms", 0)),
        rules=QueueRules(**rules) if rules else None,
        failed_attempts_max=values.get("delivery_limit", _UNLIMITED) + 1,
        retry_delay_ms=values["retry_delay_ms"],
        retry_delay_ms_max=values["retry_delay_ms_max"],
        idle_expiry_ms=idle_expiry_ms,
        dead_letter_expired=dead_letters_expired(settings, effective),
        pause_end_ms=pause_end_ms(controls),
        rate=rate_limit_of(controls),
        by_policy=frozenset(
            name for name, setting in effective.items() if setting.source in (POLICY, OPERATOR)
        ),
    )

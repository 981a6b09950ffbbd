"""Combines the pause and the rate limit of a queue subscription with those of its policies.

The longest pause and the lowest rate apply, so neither a queue nor a policy can lift what the
other has set. Each of the two consists of two fields, which come from the same source.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from node.store.metadata.policies.matching import Matched
from node.store.metadata.policies.precedence import OPERATOR, OWN, POLICY, Settings, with_source
from node.store.metadata.topics.delivery_controls import (
    CONTROL_FIELDS,
    UNTIL_RESUMED,
    WithControls,
    pause_end_ms,
    rate_limit_of,
)
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.policies_pb2 import PolicySettings, SettingSource


def control_values(own: SubscriptionConfig, matched: Matched) -> Settings:
    """Returns the pause and the rate limit that apply. A pause may have ended already."""
    # Among equal values the first wins, and removing the queue's own would then change nothing.
    sources: dict[SettingSource, WithControls] = {}
    if matched.operator is not None:
        sources[OPERATOR] = matched.operator.settings
    if matched.policy is not None:
        sources[POLICY] = matched.policy.settings
    sources[OWN] = own
    return _longest_pause(sources) | _lowest_rate(sources)


def as_controls(values: Mapping[str, Any]) -> PolicySettings:
    """Returns the pause and the rate limit among plain values, in the form that they are stored."""
    return PolicySettings(**{name: values[name] for name in CONTROL_FIELDS if name in values})


def _longest_pause(sources: Mapping[SettingSource, WithControls]) -> Settings:
    source = max(sources, key=lambda one: pause_end_ms(sources[one]))
    end_ms = pause_end_ms(sources[source])
    if end_ms == UNTIL_RESUMED:
        return with_source({"paused": True}, source)
    return with_source({"paused_until_ms": end_ms}, source) if end_ms else {}


def _lowest_rate(sources: Mapping[SettingSource, WithControls]) -> Settings:
    rates = {source: rate for source, one in sources.items() if (rate := rate_limit_of(one))}
    if not rates:
        return {}
    source = min(rates, key=lambda one: rates[one].per_second)
    rate = rates[source]
    return with_source({"rate_limit": rate.deliveries, "rate_period_ms": rate.period_ms}, source)

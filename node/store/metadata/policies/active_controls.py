"""Describes the pause and the rate limit that apply to a subscription at a given time."""

from __future__ import annotations

from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.objects.group_records import active_group
from node.store.metadata.policies.delivery_controls import control_values
from node.store.metadata.policies.matching import Matched, policies_of
from node.store.metadata.policies.precedence import OPERATOR, POLICY, Sourced
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.subjects import queue_subject
from node.store.metadata.topics.delivery_controls import UNTIL_RESUMED
from node.store.metadata.topics.model import Subscription
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import DeliveryControls


def active_controls(
    catalog: MirrorTables, row: Subscription, wall_ms: int
) -> DeliveryControls | None:
    """Returns None if the subscription is neither paused nor limited."""
    settings = settings_with_policies(catalog, row)
    is_paused = settings.is_paused(wall_ms)
    if not is_paused and settings.rate is None:
        return None
    if (topic := catalog.topic(row.topic)) and active_group(catalog, topic, row):
        return None  # The group has joined at the moment of the pause, which cannot stop it.
    matched = policies_of(catalog).matching(queue_subject(catalog, row))
    values = control_values(SubscriptionConfig.FromString(row.settings), matched)
    controls = DeliveryControls(paused=is_paused)
    if is_paused:
        controls.paused_by = _setter(values.get("paused") or values.get("paused_until_ms"), matched)
        if settings.pause_end_ms != UNTIL_RESUMED:
            controls.paused_until_ms = settings.pause_end_ms
    if settings.rate is not None:
        controls.rate_limit = settings.rate.deliveries
        controls.rate_period_ms = settings.rate.period_ms
        controls.limited_by = _setter(values.get("rate_limit"), matched)
    return controls


def _setter(value: Sourced | None, matched: Matched) -> str:
    """Names the policy that a value comes from. Returns "" for the subscription's own."""
    source = value and value.source
    if source == OPERATOR and matched.operator is not None:
        return f"operator policy {matched.operator.name!r}"
    if source == POLICY and matched.policy is not None:
        return f"policy {matched.policy.name!r}"
    return ""

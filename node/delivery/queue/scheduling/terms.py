"""Finds the priority and the expiry that all records of a batch share.

These are the batch's *terms*. Records with a priority or a TTL normally pass through waiting rows,
which store both. If a whole batch shares them, its leases carry the terms, and it needs no rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from node.base.records.compression import COMPRESSED
from node.base.records.ingest import ADAPTED_PRIORITY_MAX, FEATURES
from node.delivery.queue.scheduling.delay import wall_times_ms
from node.delivery.queue.scheduling.expiry import declared_expiries_ms
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.partition.commands import ADDRESSED, Append
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.v1.command_pb2 import Columns


class LeaseTerms(NamedTuple):
    priority: int = 0
    expires_at_ms: int = 0


NO_TERMS = LeaseTerms()


def priority_max(settings: QueueSettings) -> int:
    """Returns the highest priority that the queue distinguishes."""
    if settings.ordered_by_key:
        return 0
    if settings.rules and settings.is_declared:
        return settings.rules.priority_max or settings.high_priority_from
    return ADAPTED_PRIORITY_MAX


def priorities_of(
    columns: Columns, deltas: Sequence[int], settings: QueueSettings
) -> Sequence[int]:
    """Returns the priorities that these records of a batch have in the queue."""
    priorities = columns.priorities
    highest = priority_max(settings)
    if not (priorities and highest):
        return bytes(len(deltas))  # all zeros
    if settings.high_priority_from:
        return [highest if priorities[delta] >= highest else 0 for delta in deltas]
    return [min(priorities[delta], highest) for delta in deltas]


def priority_range(batch_features: int, columns: bytes, settings: QueueSettings) -> tuple[int, int]:
    """Returns the lowest and the highest priority that a batch's records have in the queue."""
    limit = priority_max(settings) if batch_features & FEATURES["priority"] else 0
    if not limit:
        return 0, 0
    priorities = set(Columns.FromString(columns).priorities) or {0}
    if settings.high_priority_from:  # The queue has only two levels.
        priorities = {limit if priority >= limit else 0 for priority in priorities}
    return min(*priorities, limit), min(max(priorities), limit)


def _may_have_tenants(append: Append, settings: QueueSettings) -> bool:
    """Returns False if no record has a tenant. A lease from the cursor cannot carry one, which
    its records need if they return."""
    name = settings.tenant_header.encode()
    return bool(append.features & COMPRESSED) or name in bytes(append.batch)


def terms_of(
    append: Append, priority: int, settings: QueueSettings, groups: GroupKeys
) -> LeaseTerms | None:
    """Returns the terms of a stamped batch whose records have this priority. Returns None unless
    they are all due, unexpired and alike, and belong to no transaction or message group."""
    if append.transaction is not None or groups.may_be_in(append):
        return None
    if append.features & (FEATURES["delay"] | ADDRESSED):
        return None
    if settings.tenant_header and _may_have_tenants(append, settings):
        return None
    rules = settings.rules
    now_ms = append.stamp.wall_time_ms
    queue_ttl_ms = None if rules is None else rules.message_ttl_ms
    if queue_ttl_ms is None and not append.features & FEATURES["ttl"]:
        return LeaseTerms(priority) if priority else NO_TERMS
    columns = Columns.FromString(append.columns)
    at_ms = columns.expires_at_ms
    after_ms = columns.ttl_ms
    if len(set(at_ms)) > 1 or len(set(after_ms)) > 1:
        return None
    if at_ms and at_ms[0] <= now_ms:
        return None
    first_record = [0]  # It stands for all.
    if rules is None:
        (expires_at_ms,) = wall_times_ms(now_ms, at_ms, after_ms, first_record)
    else:
        (expires_at_ms,) = declared_expiries_ms(now_ms, columns, first_record, queue_ttl_ms)
    return LeaseTerms(priority, expires_at_ms)

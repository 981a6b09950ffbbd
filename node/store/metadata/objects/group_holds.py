"""Decides for how long a Kafka consumer group keeps the messages of a named queue.

A queue's topic deletes a record once all its subscriptions have processed it, and any Kafka client
that reads the topic with a group id adds a subscription. If that counted for ever, one look at a
queue would keep all its later messages. If it never counted, a group would lose messages whenever
its members restart. A group that has stopped therefore counts for as long as it had been reading:

    read the topic for     counts after its last use for
    less than a minute     no time
    three hours            three hours
    a week or more         a week

A subscription that somebody has created or altered for the group always counts.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from node.store.metadata.former_queues import former_queue
from node.store.metadata.objects.group_records import has_members, object_name, using_group
from node.store.metadata.objects.model import GROUP_KIND
from node.store.metadata.policies.subjects import owning_queue
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import idle_expiry_ms
from node.store.metadata.topics.tables import TopicTables

OFFSET_RETENTION_MS = 7 * 86_400_000  # the idle expiry with which a group creates a subscription
_BRIEF_USE_MS = 60_000


def group_holds(
    catalog: TopicTables,
    topic: Topic,
    now_ms: int,
    committed_at_ms: Callable[[Subscription], int] | None = None,
) -> dict[str, float]:
    """Returns the wall time until which each stream subscription of a queue's topic counts, by its
    id. A time may be extended later. The result is empty for any other topic.

    `committed_at_ms` returns the time of a subscription's last commit. Without it, a group counts
    if it may be committing without being a member of the topic.
    """
    if not catalog.count_subscriptions(SubscriptionKind.STREAM, topic.number):
        return {}
    is_for_queue = owning_queue(catalog, topic) or former_queue(topic.settings)
    if not is_for_queue or not catalog.queues_of(topic.number):
        return {}
    return {
        row.subscription_id: _held_until_ms(
            catalog, topic, row, now_ms, committed_at_ms(row) if committed_at_ms else None
        )
        for row in catalog.consuming_subscriptions(topic.number)
        if row.kind is SubscriptionKind.STREAM
    }


def needed_subscriptions(catalog: TopicTables, topic: Topic, now_ms: int) -> list[Subscription]:
    """Returns a topic's subscriptions, without the groups that no longer count."""
    holds = group_holds(catalog, topic, now_ms)
    rows = catalog.subscriptions_of(topic.number)
    return [row for row in rows if holds.get(row.subscription_id, inf) > now_ms]


def _held_until_ms(
    catalog: TopicTables, topic: Topic, row: Subscription, now_ms: int, committed_at_ms: int | None
) -> float:
    group = using_group(catalog, topic, row)
    stored = catalog.object_by_name(GROUP_KIND, object_name(row.name))
    if group is None or stored is None or idle_expiry_ms(row.settings) != OFFSET_RETENTION_MS:
        return inf
    if group.cluster_id != catalog.cluster_id:
        return inf  # A restore or a mirror has brought it, and its members have yet to move.
    is_active = topic.name in group.active_topics
    # The catalog is written when the last member leaves, but not when a group commits.
    has_left = bool(group.protocol_type) and not has_members(group) and not is_active
    if is_active:
        used_at_ms = now_ms
    elif has_left:
        used_at_ms = max(stored.modified_at_ms, committed_at_ms or 0)
    else:
        used_at_ms = now_ms if committed_at_ms is None else max(committed_at_ms, row.created_at_ms)
    used_for_ms = used_at_ms - row.created_at_ms
    if has_left and used_for_ms < _BRIEF_USE_MS:
        return 0
    return used_at_ms + min(max(used_for_ms, _BRIEF_USE_MS), OFFSET_RETENTION_MS)

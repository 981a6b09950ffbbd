"""Decides which idle groups keep their offsets beyond the default expiry.

A group that returns without its offsets skips its backlog, or reads everything again. The default
expiry therefore waits until the records are gone. Topics without a retention would then collect
abandoned groups until no new one fits. Near the limits, the groups that have been idle longest
lose this protection. Every node derives the same order from the catalog's idle marks.
"""

from __future__ import annotations

from math import inf

from node.base.work.pace import paced
from node.delivery.kafka_groups.model import GROUPS_MAX
from node.delivery.kafka_groups.offsets import find_subscription, is_automatic
from node.store.metadata.objects.group_records import key_of, record_of, using_group
from node.store.metadata.objects.model import GROUP_KIND, StoredObject
from node.store.metadata.topics.model import STREAMS_MAX, Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.tables import TopicTables
from node.v1.groups_pb2 import STORED_GROUP_TYPE_SHARE

_FILLED_SHARE = 0.75  # of the limits on groups and on streams; the rest stays free for new groups


def has_default_expiry(catalog: TopicTables, topic: Topic, row: Subscription) -> bool:
    """Returns whether a subscription holds a group's offsets, and nobody has chosen its expiry."""
    return is_automatic(row) and using_group(catalog, topic, row) is not None


async def excess_groups(catalog: TopicTables) -> set[str]:
    """Returns the keys of the groups that have to make room, which are those idle longest."""
    groups = catalog.count_objects(GROUP_KIND) - int(GROUPS_MAX * _FILLED_SHARE)
    streams = catalog.count_subscriptions(SubscriptionKind.STREAM)
    streams -= int(STREAMS_MAX * _FILLED_SHARE)
    if groups <= 0 and streams <= 0:
        return set()
    idle = []
    async for group in paced(list(catalog.objects_of(GROUP_KIND))):
        rows = _subscriptions_of(catalog, group)
        if rows and all(map(is_automatic, rows)):
            since_ms = max(_idle_since_ms(catalog, row) for row in rows)
            idle.append((since_ms, key_of(group), len(rows)))
        elif not rows:
            groups -= 1  # Its coordinator is about to delete it, unless it has members.
    excess = set()
    for _, key, subscriptions in sorted(idle):
        if groups <= 0 and streams <= 0:
            break
        excess.add(key)
        groups -= 1
        streams -= subscriptions
    return excess


def _subscriptions_of(catalog: TopicTables, group: StoredObject) -> list[Subscription]:
    record = record_of(catalog, group)
    kind = SubscriptionKind.STREAM
    if record.type == STORED_GROUP_TYPE_SHARE:
        kind = SubscriptionKind.QUEUE
    found = (find_subscription(catalog, key_of(group), topic, kind) for topic in record.topics)
    return [row for _, row in filter(None, found)]


def _idle_since_ms(catalog: TopicTables, row: Subscription) -> float:
    mark = catalog.idle_mark(row.number)
    return inf if mark is None else mark.since_ms

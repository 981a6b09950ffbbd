"""Summarizes the stored consumer groups, so that periodic work need not decode each of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from node.store.metadata.objects.group_records import has_members, key_of, record_of
from node.store.metadata.objects.model import GROUP_KIND, StoredObject
from node.store.metadata.topics.model import (
    SUBSCRIPTIONS_PER_TOPIC_MAX,
    Subscription,
    SubscriptionKind,
    Topic,
)
from node.store.metadata.topics.tables import TopicTables

MONITORED_EMPTY_GROUPS = 100


class GroupSummary(NamedTuple):
    """Has the parts of a group's record that decide whether the group needs attention."""

    row: StoredObject
    topics: tuple[str, ...]
    has_members: bool
    stored_type: int
    has_all_offsets: bool  # The group is known to have offsets in each of its topics.


@dataclass(slots=True)
class _Derived:
    """The cache for one catalog. It is valid while its two counters equal the catalog's."""

    object_changes: int = 0
    subscription_changes: int = 0
    summaries: Mapping[str, GroupSummary] = field(default_factory=dict)
    monitored: dict[int, list[Subscription]] = field(default_factory=dict)  # by topic


_DERIVED: WeakKeyDictionary[TopicTables, _Derived] = WeakKeyDictionary()


def group_summaries(catalog: TopicTables) -> Mapping[str, GroupSummary]:
    """Returns all summaries by escaped group name. An unchanged group keeps the same summary
    object."""
    return _derived(catalog).summaries


def monitored_subscriptions(catalog: TopicTables, topic: Topic) -> Sequence[Subscription]:
    """Returns the subscriptions that metrics and statistics cover. If the topic has very many, that
    leaves out the groups without members, except those that were active last."""
    count = sum(catalog.count_subscriptions(kind, topic.number) for kind in SubscriptionKind)
    if count <= SUBSCRIPTIONS_PER_TOPIC_MAX:
        return catalog.consuming_subscriptions(topic.number)
    derived = _derived(catalog)
    if topic.number not in derived.monitored:
        empty: list[Subscription] = []
        others: list[Subscription] = []
        for row in catalog.consuming_subscriptions(topic.number):
            group = derived.summaries.get(row.name) if row.kind is SubscriptionKind.STREAM else None
            is_empty = group is not None and topic.name in group.topics and not group.has_members
            if is_empty:
                empty.append(row)
            else:
                others.append(row)
        empty.sort(key=lambda row: -derived.summaries[row.name].row.revision)
        derived.monitored[topic.number] = others + empty[:MONITORED_EMPTY_GROUPS]
    return derived.monitored[topic.number]


def _derived(catalog: TopicTables) -> _Derived:
    """Returns the catalog's cache, after decoding the groups that have changed."""
    derived = _DERIVED.setdefault(catalog, _Derived())
    if derived.object_changes != catalog.object_changes:
        summaries = {}
        for row in catalog.objects_of(GROUP_KIND):
            key = key_of(row)
            old = derived.summaries.get(key)
            summaries[key] = old if old and old.row is row else _summarize(catalog, row)
        derived.object_changes = catalog.object_changes
        derived.summaries = summaries
        derived.monitored.clear()
    if derived.subscription_changes != catalog.subscription_changes:
        derived.subscription_changes = catalog.subscription_changes
        derived.monitored.clear()
    return derived


def _summarize(catalog: TopicTables, row: StoredObject) -> GroupSummary:
    record = record_of(catalog, row)
    has_all = record.committed_topics == record.topics
    return GroupSummary(row, tuple(record.topics), has_members(record), record.type, has_all)

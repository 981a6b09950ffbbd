"""Computes when a shared topic that was restored from a backup next has work to do.

Its instance can stay on disk until then. This module handles only the common cases, in which
records wait for a consumer, retention or a deadline. In any other case the instance is loaded, and
its services decide.
"""

from __future__ import annotations

from itertools import islice
from math import inf

from node.base.records.ingest import FEATURES
from node.partition.commands import ADDRESSED
from node.partition.redis_streams.expiry import NEVER
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import idle_expiry_ms
from node.store.replica.instance import InstanceStore
from node.store.replica.rows import row_features

# An instance with more subscriptions, or a queue with more batches, is loaded instead of examined.
_SUBSCRIPTIONS_MAX = 4
_BATCHES_MAX = 16
# A queue's leader must examine delayed, expiring and redriven records even without a consumer.
_NEEDS_CLASSIFYING = FEATURES["delay"] | FEATURES["ttl"] | ADDRESSED


def time_to_work_ms(catalog: TopicCatalog, topic: Topic, store: InstanceStore) -> float:
    """Returns the time until the instance's next work: infinite if it has none, and at most 0 if
    it has to be loaded now. Raises CorruptRow or UnknownFormat."""
    machine = store.machine
    settings = effective_settings(catalog, topic)
    subscriptions = catalog.consuming_subscriptions(topic.number)
    now = store.parked_stamp()
    if now is None or store.paged_names or len(subscriptions) > _SUBSCRIPTIONS_MAX:
        return 0
    if settings.compaction or 0 < settings.retention_bytes < machine.stored_bytes_ever:
        return 0
    if store.lacks_settings(settings.machine) or machine.mqtt.is_used or machine.redrives.is_used:
        return 0
    if any(_may_have_work(catalog, store, subscription) for subscription in subscriptions):
        return 0
    done_below = min(
        (machine.done_below(subscription.subscription_id) for subscription in subscriptions),
        default=0,
    )
    if settings.retention_consumed and done_below > machine.first_offset:
        return 0
    deadline_ms = machine.entries.expiry.earliest_ms
    due_at_ms = inf if deadline_ms == NEVER else deadline_ms
    if settings.retention_ms and machine.first_offset < machine.next_offset:
        oldest_ms = store.appended_at_ms(machine.first_offset) or 0
        due_at_ms = min(due_at_ms, oldest_ms + settings.retention_ms)
    return due_at_ms - now.wall_time_ms


def _may_have_work(catalog: TopicCatalog, store: InstanceStore, subscription: Subscription) -> bool:
    """Returns False only if the subscription certainly does nothing until a consumer arrives."""
    if subscription.kind is not SubscriptionKind.QUEUE:
        return idle_expiry_ms(subscription.settings) > 0
    settings = settings_with_policies(catalog, subscription)
    is_filtered = settings.subject_filter or settings.filter or settings.selector
    if settings.idle_expiry_ms or is_filtered:
        return True
    if (rules := settings.rules) is not None:
        has_limit = rules.has_length_limit or rules.message_ttl_ms is not None
        if has_limit or rules.auto_delete or rules.idle_expiry_ms:
            return True
    queue = store.machine.queues.get(subscription.subscription_id)
    if queue is None:
        return True  # It has yet to be opened.
    if queue.sessions or queue.leases or queue.waiting or queue.dead_letters:
        return True
    if queue.kept_letters and settings.keeps_dead_letters:
        return True
    batches = list(islice(store.index.rows(queue.done_below), _BATCHES_MAX + 1))
    if len(batches) > _BATCHES_MAX:
        return True
    return any(row_features(batch) & _NEEDS_CLASSIFYING for batch in batches)

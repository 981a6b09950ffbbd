"""Merges the samples of all leaders into statistics per topic and subscription.

Each node reports a *share* of a topic: the sums over the partitions that it leads (see
leader_sample.py). The *surveyed* topics are those that every sample visits. They exclude the shared
topics if the cluster has too many.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain

from node.api.admin.leader_sample import keep_oldest_blocking
from node.base.filters.destination_patterns import DURABLE_PREFIX, VIRTUAL_PREFIX
from node.base.work.pace import BACKGROUND_PAUSE_S, paced, pause_if_due
from node.delivery.dead_letters.held import NO_LETTERS, HeldLetters
from node.delivery.dead_letters.targets import TargetFinder, lacks_target
from node.messaging.mqtt.mappings.names import SUBSCRIPTION as MAPPING_SUBSCRIPTION
from node.messaging.routing.hashing import choice_for_key
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.events.names import QUEUE_SUBSCRIPTION
from node.store.metadata.objects.group_records import stored_group
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.store.metadata.policies.active_controls import active_controls
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.routing.filter_index import SHARE_SUBSCRIPTION
from node.store.metadata.survey import is_surveyed, surveyed_topics
from node.store.metadata.topics.model import (
    SESSION_QUEUE_PREFIX,
    SHARE_QUEUE_PREFIX,
    Subscription,
    SubscriptionKind,
    Topic,
)
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE, readable_start
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

_SHARED_COST = 4  # the extra cost of a shared topic, whose rows may have to be read from disk

_TOPIC_SUMS = (
    *("under_replicated_partitions", "record_count", "appended_records"),
    *("stored_bytes", "remote_bytes"),
)
# These figures of a subscription are merged by their maximum, and all others by their sum.
_MAXIMA = (
    *("last_removed_at_ms", "oldest_unsettled_ms", "consumers"),
    *("dead_letter_wait_reason", "known_as", "retention_dropped_at_ms", "oldest_dead_letter_ms"),
    *("has_no_offsets", "oldest_lease_ms"),
)

_CountedShare = tuple[int, own.SubscriptionShare]  # with the number of partitions that it covers


@dataclass(slots=True)
class ClusterSample:
    """Lists all topics and subscriptions, those with problems first.

    `cost` counts the topics, partitions and subscriptions per partition that the nodes visited.
    `omitted` is the number of shared topics that it leaves out because they are too many.
    `has_rates` is set if a recent sample of the same topics preceded it.
    """

    topics: list[pb.TopicStatistics] = field(default_factory=list)
    subscriptions: list[pb.SubscriptionStatistics] = field(default_factory=list)
    totals: pb.StatisticsTotals = field(default_factory=pb.StatisticsTotals)
    problems: list[pb.Problem] = field(default_factory=list)
    cost: int = 0
    omitted: int = 0
    has_rates: bool = False

    @property
    def has_unread(self) -> bool:
        """Whether a partition has a leader but was not reported. That happens when a new leader has
        many shared topics to read from disk."""
        return self.totals.unreported_partitions - self.omitted > self.totals.leaderless_partitions


async def merge_samples(
    router: PartitionRouter,
    samples: Iterable[own.LeaderSample],
    only: Sequence[Topic] | None = None,
) -> ClusterSample:
    """Returns an entry for each surveyed topic, whether or not a leader reported it, and for each
    other one that was reported. `only` takes the place of the surveyed topics."""
    shares: dict[int, list[own.TopicShare]] = {}  # by topic number
    for sample in samples:
        for share in sample.topics:
            shares.setdefault(share.number, []).append(share)
        await asyncio.sleep(0)
    merged = ClusterSample()
    dead_letters = _DeadLetterTargets(router.catalog)
    topics = await surveyed_topics(router.catalog) if only is None else only
    other_numbers = sorted(shares.keys() - {topic.number for topic in topics})
    other_topics = filter(None, map(router.catalog.topic, other_numbers))
    for topic in chain(topics, other_topics):
        topic_shares = shares.get(topic.number, [])
        merged.topics.append(_topic(router, topic, topic_shares))
        dead_letters.add_held(topic.name, topic_shares)
        by_subscription = _by_subscription(topic_shares)
        rows = router.catalog.consuming_subscriptions(topic.number)
        extra_cost = _SHARED_COST if topic.is_shared else 0
        merged.cost += (1 + topic.partitions) * (1 + len(rows)) + extra_cost
        for row in rows:
            figures = _subscription(router, topic, row, by_subscription.get(row.number, []))
            merged.subscriptions.append(figures)
            await dead_letters.add_source(row, figures)
            await pause_if_due(BACKGROUND_PAUSE_S)
        await pause_if_due(BACKGROUND_PAUSE_S)
    await _mark_dead_letter_targets(merged, dead_letters)
    # A sort cannot yield to the event loop, so each gets a turn of its own.
    await asyncio.sleep(0)
    merged.topics.sort(key=_topic_rank)
    await asyncio.sleep(0)
    merged.subscriptions.sort(key=_subscription_rank)
    merged.totals = await totals_of(merged.topics, merged.subscriptions)
    if only is None and not is_surveyed(router.catalog):
        _count_omitted(merged, router.catalog)
    return merged


def _by_subscription(shares: Sequence[own.TopicShare]) -> dict[int, list[_CountedShare]]:
    """Regroups the nodes' shares of one topic by subscription number."""
    parts: dict[int, list[_CountedShare]] = {}
    for share in shares:
        for part in share.subscriptions:
            parts.setdefault(part.number, []).append((len(share.partitions), part))
    return parts


async def _mark_dead_letter_targets(
    sample: ClusterSample, dead_letters: _DeadLetterTargets
) -> None:
    for topic in sample.topics:
        dead_letters.classify(topic)
    await asyncio.sleep(0)
    targets = {topic.name for topic in sample.topics if topic.is_dead_letter_topic}
    if targets:
        async for subscription in paced(sample.subscriptions):
            subscription.is_dead_letter_queue = subscription.topic in targets


def _count_omitted(sample: ClusterSample, catalog: TopicCatalog) -> None:
    """Adds the shared topics that were not sampled to the totals, as one partition each."""
    totals = sample.totals
    topic_count = catalog.topic_count + catalog.shared.counters.topics
    sample.omitted = max(0, topic_count - totals.topics)
    totals.partitions += sample.omitted
    totals.unreported_partitions += sample.omitted
    totals.topics = topic_count
    totals.subscriptions = catalog.subscription_count + catalog.shared.counters.subscriptions


async def add_rates(sample: ClusterSample, previous: ClusterSample, seconds: float) -> None:
    """Sets the rates of each topic and subscription that is complete in both samples."""
    before = {
        one.name: one.appended_records
        async for one in paced(previous.topics)
        if one.reported_partitions == one.partitions
    }
    async for one in paced(sample.topics):
        if one.name in before and one.reported_partitions == one.partitions:
            one.appended_per_s = max(0, one.appended_records - before[one.name]) / seconds
    earlier = {
        (old.topic, old.name): old
        async for old in paced(previous.subscriptions)
        if not old.is_partial
    }
    async for new in paced(sample.subscriptions):
        old = earlier.get((new.topic, new.name))
        if old is not None and not new.is_partial:
            new.received_per_s = max(0, new.received_records - old.received_records) / seconds
            acknowledged = new.acknowledged_records - old.acknowledged_records
            new.acknowledged_per_s = max(0, acknowledged) / seconds


async def totals_of(
    topics: Sequence[pb.TopicStatistics], subscriptions: Sequence[pb.SubscriptionStatistics]
) -> pb.StatisticsTotals:
    """Adds up the given entries."""
    totals = pb.StatisticsTotals(topics=len(topics), subscriptions=len(subscriptions))
    async for topic in paced(topics):
        totals.partitions += topic.partitions
        totals.unreported_partitions += topic.partitions - topic.reported_partitions
        totals.leaderless_partitions += topic.leaderless_partitions
        totals.under_replicated_partitions += topic.under_replicated_partitions
        totals.stored_bytes += topic.stored_bytes
        totals.remote_bytes += topic.remote_bytes
        if topic.is_dead_letter_topic:
            totals.dead_letter_records += topic.dead_letter_records
    async for subscription in paced(subscriptions):
        totals.backlog_records += subscription.backlog_records
        totals.leased_records += subscription.leased_records
        totals.failing_records += subscription.failing_records
        if subscription.dead_letter_wait_reason:
            totals.dead_letter_records += subscription.dead_lettering_records
    return totals


def _topic(
    router: PartitionRouter, topic: Topic, shares: Sequence[own.TopicShare]
) -> pb.TopicStatistics:
    reported = {partition for share in shares for partition in share.partitions}
    leaderless = sum(
        partition not in reported and not router.reaches_leader(group_id)
        for partition, group_id in enumerate(topic.group_ids)
    )
    merged = pb.TopicStatistics(
        name=topic.name,
        partitions=topic.partitions,
        reported_partitions=len(reported),
        leaderless_partitions=leaderless,
    )
    for name in _TOPIC_SUMS:
        setattr(merged, name, sum(getattr(share.sums, name) for share in shares))
    if held_back := [share.sums for share in shares if share.sums.withheld_records]:
        merged.withheld_records = sum(one.withheld_records for one in held_back)
        oldest = max(held_back, key=lambda one: one.blocking_transaction.age_ms)
        merged.blocking_transaction.CopyFrom(oldest.blocking_transaction)
    # This is an upper bound, the unsettled records, which `classify` may reduce.
    merged.dead_letter_records = merged.record_count - sum(one.settled_records for one in shares)
    return merged


def _subscription(
    router: PartitionRouter,
    topic: Topic,
    row: Subscription,
    parts: Sequence[_CountedShare],
) -> pb.SubscriptionStatistics:
    """Merges the nodes' shares of one subscription."""
    catalog = router.catalog
    reported_partitions = sum(partitions for partitions, _ in parts)
    merged = pb.SubscriptionStatistics(
        topic=topic.name,
        name=row.name,
        kind=pb.SubscriptionKind.Name(row.kind),
        is_partial=reported_partitions < topic.partitions,
        is_unknown=reported_partitions == 0,
        is_read_only=catalog.why_read_only(topic) is not None,
        controls=active_controls(catalog, row, router.wall_ms()),
    )
    for _, part in parts:
        for descriptor, value in part.sums.ListFields():
            if descriptor.name == "blocking_record":
                keep_oldest_blocking(merged, value)
                continue
            known = getattr(merged, descriptor.name)
            total = max(known, value) if descriptor.name in _MAXIMA else known + value
            setattr(merged, descriptor.name, total)
    led = [part.sums for partitions, part in parts if partitions]
    merged.has_no_offsets = not merged.is_partial and all(sums.has_no_offsets for sums in led)
    if known_as := _known_as(catalog, topic, row):
        merged.known_as = known_as
    if row.kind is SubscriptionKind.STREAM:
        merged.consumers = len({owner for _, part in parts for owner in part.owners})
    settings = settings_with_policies(catalog, row)
    if not merged.is_read_only:
        merged.lacks_dead_letter_target = lacks_target(catalog, topic, settings)
    if settings.dead_letter_topic:
        merged.dead_letter_topic = full_name(settings.dead_letter_topic)
    if settings.delay_ms is not None and not (merged.consumers or merged.polled_partitions):
        merged.delayed_records = merged.backlog_records  # They wait for their time to expire.
        merged.oldest_unsettled_ms = max(0, merged.oldest_unsettled_ms - settings.delay_ms)
    return merged


def _known_as(catalog: TopicCatalog, topic: Topic, row: Subscription) -> str:
    """Returns the word that the clients of another protocol have for a subscription, or ""."""
    is_queue = row.kind is SubscriptionKind.QUEUE
    _, _, topic_name = topic.name.partition("/")
    if topic_name.startswith(SESSION_QUEUE_PREFIX) and row.name == QUEUE_SUBSCRIPTION:
        return "MQTT session"
    if topic_name.startswith(SHARE_QUEUE_PREFIX) and row.name == SHARE_SUBSCRIPTION:
        return "shared MQTT subscription"
    if row.name == MAPPING_SUBSCRIPTION:
        return "MQTT mapping"
    if is_queue and row.name == QUEUE_SUBSCRIPTION:
        return "queue"
    group = stored_group(catalog, row.name)
    if group is not None and topic.name in group.topics:
        return "share group" if is_queue else "consumer group"
    given_name = readable_start(row.name) if is_queue else ""
    if given_name.startswith(DURABLE_PREFIX):
        return "durable subscriber"
    return "queue" if given_name.startswith(VIRTUAL_PREFIX) else ""


def _topic_rank(topic: pb.TopicStatistics) -> tuple[int, int, int, bool, int, str]:
    """Returns a sort key that puts the worst problems first, and then the largest topics."""
    return (
        -topic.leaderless_partitions,
        -topic.under_replicated_partitions,
        -(topic.blocking_transaction.age_ms // 60_000),
        not (topic.is_dead_letter_topic and topic.dead_letter_records),
        -topic.stored_bytes,
        topic.name,
    )


def _subscription_rank(one: pb.SubscriptionStatistics) -> tuple[int, int, str, str]:
    troubled = one.failing_records + one.dead_lettering_records + one.lacks_dead_letter_target
    return -troubled, -one.backlog_records, one.topic, one.name


class _DeadLetterTargets:
    """Decides which topics hold dead letters. Add every source before calling `classify`.

    An exchange may route to ordinary work queues, so a target counts no more dead letters than its
    sources have given up. A *delay queue* has no consumers, and passes its messages on to a *delay
    target* when they expire. Those messages have not failed.

    A topic also counts if its records are dead letters, whose route may no longer exist.
    """

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._finder = TargetFinder(catalog, choice_for_key)
        self._named: set[str] = set()  # targets that a queue names without an exchange
        self._delay_queues: set[str] = set()
        # The dead letters ever sent toward each target: after a failure, and after a delay.
        self._failed: Counter[str] = Counter()
        self._delayed: Counter[str] = Counter()
        self._held: dict[str, HeldLetters] = {}

    def add_held(self, name: str, shares: Sequence[own.TopicShare]) -> None:
        failed = sum(share.failed_letters for share in shares)
        expired = sum(share.expired_letters for share in shares)
        if failed or expired:
            self._held[name] = HeldLetters(failed, expired)

    async def add_source(self, row: Subscription, figures: pb.SubscriptionStatistics) -> None:
        settings = settings_with_policies(self._catalog, row)
        targets = self._finder.targets_of(row)
        if settings.rules is None or settings.rules.dead_letter_exchange is None:
            self._named.update(targets)
            return
        delayed = 0 if figures.consumers else min(figures.expired_records, figures.given_up_records)
        failed = figures.given_up_records - delayed
        is_delaying = not figures.consumers and (delayed > 0 or settings.delay_ms is not None)
        if is_delaying and not failed:
            self._delay_queues.add(figures.topic)
        for name in targets:
            self._delayed[name] += delayed
            if failed or not is_delaying:
                self._failed[name] += failed  # Even adding 0 marks it as a dead-letter target.
        await pause_if_due(BACKGROUND_PAUSE_S)

    def classify(self, topic: pb.TopicStatistics) -> None:
        """Sets the topic's flags, and reduces `dead_letter_records` from its unsettled records."""
        name = topic.name
        # The sources of ActiveMQ's queue may be temporary, or deleted long before their letters.
        if name in self._named or name.endswith(f"/{DEAD_LETTER_QUEUE}"):
            topic.is_dead_letter_topic = True
            return
        held = NO_LETTERS if name in self._delay_queues else self._held.get(name, NO_LETTERS)
        has_failures = name in self._failed or held.failed > 0
        has_delays = name in self._delayed or held.expired > 0
        topic.is_dead_letter_topic = has_failures and name not in self._delay_queues
        topic.is_delay_target = has_delays and not topic.is_dead_letter_topic
        given_up = max(self._failed[name], held.failed)
        if topic.is_delay_target:
            given_up += max(self._delayed[name], held.expired)
        topic.dead_letter_records = min(topic.dead_letter_records, given_up)

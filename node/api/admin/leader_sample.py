"""Sums up the partitions that this node leads, for GetStatistics.

The result has this node's *share* of each topic, and cluster_sample.py merges the shares of all
nodes. Sampling reads applied state and wakes no Raft group.

A shared topic is *parked* while its state is only on disk. It is sampled without being loaded.
A subscription's *owners* identify its consumers, so that the merge can count each one once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter

from cluster.api import Cluster
from cluster.interfaces import CorruptRow
from node.base.background.timing import wait_at_most
from node.base.rpc.call import Deadline
from node.base.work.pace import BACKGROUND_PAUSE_S, in_turns, paced, pause_if_due
from node.delivery.dead_letters.pending import PendingLetters
from node.delivery.kafka_groups.locator import local_readers
from node.delivery.subscriptions.readings import (
    READING_S,
    InstanceReader,
    PartitionReading,
    SubscriptionReading,
    read_partition,
)
from node.partition.accounts.account import HARMLESS_CAUSES, Cause
from node.partition.accounts.balance import Balance
from node.store.metadata.objects.group_summary import monitored_subscriptions
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import GROUPS_TOPIC, Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

# Topics beyond the limit report no subscriptions.
SUBSCRIPTION_PARTITIONS_MAX = 50_000
_FETCHING_S = 0.5  # A sample waits this long for the remote store in all.


class LeaderSampler:
    """Takes one sample, and yields to the event loop every few milliseconds."""

    def __init__(self, cluster: Cluster, instances: InstanceReader) -> None:
        self._cluster = cluster
        self._router = instances.router
        self._instances = instances
        self._examined = 0  # sampled so far; see SUBSCRIPTION_PARTITIONS_MAX
        self._fetch_deadline: Deadline | None = None  # It starts with the first remote fetch.

    async def take(self) -> own.LeaderSample:
        topics = await self._instances.select_topics()
        topics += await self._instances.select_backlogged_topics()
        return await self.take_of(list({topic.number: topic for topic in topics}.values()))

    async def take_of(self, topics: Sequence[Topic]) -> own.LeaderSample:
        sample = own.LeaderSample()
        led_here = partial(self._router.led_here, loads=False)
        parked_deadline = Deadline(READING_S)
        await _add_group_members(self._router, sample, topics)
        for topic in topics:
            await pause_if_due(BACKGROUND_PAUSE_S)
            leaders = [local for local in map(led_here, topic.group_ids) if local]
            if leaders:
                await self._add_loaded(sample.topics.add(number=topic.number), topic, leaders)
                await pause_if_due(BACKGROUND_PAUSE_S)
            elif topic.is_shared and not topic.is_hidden:
                host = self._router.instances.host(topic.group_ids[0])
                reading = await self._instances.read_parked(topic, parked_deadline)
                if host is not None and reading is not None:
                    await self._add(sample.topics.add(number=topic.number), topic, host, reading)
        return sample

    async def take_for_ranking(self, topics: Sequence[Topic]) -> own.LeaderSample:
        """Works like `take_of`. A shared topic for which the time does not suffice, as after a
        restart, gets only the size and the largest backlog that were logged when it was parked."""
        sample = await self.take_of(topics)
        read = {share.number for share in sample.topics if share.partitions}
        async for topic in paced(topics):
            host = self._router.instances.host(topic.group_ids[0]) if topic.is_shared else None
            if topic.number in read or host is None or not isinstance(host.store, SharedStore):
                continue
            with suppress(CorruptRow):  # Requests report the damage.
                _, stored_bytes = host.store.sizes.of(topic.number)
                backlog = host.store.sizes.backlog_of(topic.number)
                share = sample.topics.add(number=topic.number, partitions=[0])
                share.sums.stored_bytes = stored_bytes
                for row in monitored_subscriptions(self._router.catalog, topic):
                    share.subscriptions.add(number=row.number).sums.backlog_records = backlog
        return sample

    async def _add_loaded(
        self, share: own.TopicShare, topic: Topic, leaders: Sequence[LocalReplica]
    ) -> None:
        """Adds the partitions of a topic that are in memory and led by this node."""
        subscriptions = monitored_subscriptions(self._router.catalog, topic)
        if self._examined + len(leaders) * len(subscriptions) > SUBSCRIPTION_PARTITIONS_MAX:
            subscriptions = []
        self._examined += len(leaders) * len(subscriptions)
        for local in leaders:
            if subscriptions and local.store.remote is not None:
                await self._fetch_starts(local)
            # The leadership may have moved while the event loop ran.
            if self._router.led_here(local.group_id, loads=False) is not None:
                steps = read_partition(
                    self._router.catalog, topic, local, subscriptions, scans=True
                )
                await self._add(share, topic, local, await in_turns(steps, BACKGROUND_PAUSE_S))

    async def _fetch_starts(self, local: LocalReplica) -> None:
        """Fetches the offloaded rows that show where the queues began. Without them, none of the
        partition's records counts as settled."""
        self._fetch_deadline = self._fetch_deadline or Deadline(_FETCHING_S)
        with suppress(CorruptRow):
            # The constructor of PendingLetters reads those rows. Its result is not needed.
            reading = Fetcher().read(PendingLetters, self._router.catalog, local)
            await wait_at_most(self._fetch_deadline.left_s(), reading)
        await pause_if_due(BACKGROUND_PAUSE_S)

    async def _add(
        self, share: own.TopicShare, topic: Topic, local: LocalReplica, reading: PartitionReading
    ) -> None:
        """Adds a partition to a topic's share. Every reading must list the same subscriptions."""
        if not share.partitions:
            for subscription in reading.subscriptions:
                # The first partition with an offset clears this flag.
                share.subscriptions.add(number=subscription.row.number).sums.has_no_offsets = True
        share.partitions.append(reading.partition)
        share.settled_records += reading.settled_records
        share.failed_letters += reading.letters.failed
        share.expired_letters += reading.letters.expired
        sums = share.sums
        if self._cluster.replicas_at_work(local.raft) < topic.replication_factor:
            sums.under_replicated_partitions += 1
        sums.appended_records += reading.appended_records
        sums.record_count += reading.present_records
        sums.stored_bytes += reading.stored_bytes
        sums.remote_bytes += reading.remote_bytes
        if (blocking := reading.blocking) is not None:
            sums.withheld_records += blocking.withheld_records
            if blocking.age_ms >= sums.blocking_transaction.age_ms:
                sums.blocking_transaction.CopyFrom(blocking)
        now_ms = self._cluster.time.now_ms()
        stopped = self._stopped_backlogs(topic, reading)
        for part, subscription in zip(share.subscriptions, reading.subscriptions, strict=True):
            part.owners.extend(subscription.owners)  # The merge counts each owner once.
            part.sums.stopped_partitions += int(part.number in stopped)
            _add_subscription(part.sums, subscription, now_ms)
        await pause_if_due(BACKGROUND_PAUSE_S)

    def _stopped_backlogs(self, topic: Topic, reading: PartitionReading) -> set[int]:
        """Returns the numbers of the subscriptions that stop the partition's publishers. A parked
        instance is loaded only if it is large enough for that."""
        if reading.stored_bytes <= self._cluster.space.backlog_bytes_max(is_early=True):
            return set()
        if (led := self._router.led_here(topic.group_ids[reading.partition])) is None:
            return set()
        return {row.number for row in self._router.stopped_backlogs(led, is_early=True)}


def _add_subscription(
    sums: pb.SubscriptionStatistics, reading: SubscriptionReading, now_ms: int
) -> None:
    sums.consumers = max(sums.consumers, reading.consumers or 0)
    sums.polled_partitions += int(reading.is_polled)
    if reading.is_redis_group:  # Only the partition knows this; see cluster_sample.py for the rest.
        sums.known_as = "Redis group"
    sums.given_up_records += reading.given_up_records
    sums.retention_dropped_records += reading.progress.retention_dropped_records
    sums.expired_records += reading.progress.ttl_dropped_records
    sums.dead_lettering_records += reading.progress.dead_lettering_records
    sums.has_no_offsets &= reading.progress.has_no_offset
    if reading.given_up_at_ms is not None:
        waited_ms = now_ms - reading.given_up_at_ms
        sums.oldest_dead_letter_ms = max(sums.oldest_dead_letter_ms, waited_ms)
    if reading.progress.oldest_offset is not None:
        sums.backlog_records += reading.progress.backlog_records
        sums.leased_records += reading.progress.leased_records
        sums.delayed_records += reading.progress.delayed_records
        sums.failing_records += reading.failing_records
    if reading.blocking_record is not None:
        keep_oldest_blocking(sums, reading.blocking_record)
    if reading.oldest_at_ms is not None:
        sums.oldest_unsettled_ms = max(sums.oldest_unsettled_ms, now_ms - reading.oldest_at_ms)
    if reading.leased_at_ms:
        sums.oldest_lease_ms = max(sums.oldest_lease_ms, now_ms - reading.leased_at_ms)
    if reading.balance is not None:
        _add_balance(sums, reading.balance)


def keep_oldest_blocking(sums: pb.SubscriptionStatistics, record: pb.BlockingRecord) -> None:
    age_order = attrgetter("first_failed_at_ms", "partition")
    if not sums.HasField("blocking_record") or age_order(record) < age_order(sums.blocking_record):
        sums.blocking_record.CopyFrom(record)


def _add_balance(sums: pb.SubscriptionStatistics, balance: Balance) -> None:
    """Adds the totals of the records that have entered a subscription, and of how they left it."""
    sums.received_records += balance.received
    sums.acknowledged_records += balance.acknowledged
    if balance.wait_reason:
        sums.dead_letter_wait_reason = balance.wait_reason
    for (cause, is_dead_letter), (records, at_ms) in balance.totals.items():
        if is_dead_letter:
            sums.dead_lettered_records += records
        elif cause not in HARMLESS_CAUSES:
            sums.removed_records += records
            sums.last_removed_at_ms = max(sums.last_removed_at_ms, at_ms)
            if cause == Cause.RETENTION:
                sums.retention_dropped_at_ms = max(sums.retention_dropped_at_ms, at_ms)


async def _add_group_members(
    router: PartitionRouter, sample: own.LeaderSample, topics: Iterable[Topic]
) -> None:
    """Adds the members of the Kafka groups whose internal partitions are led here. These shares
    have no partitions, so they contribute nothing but owners."""
    if (internal := router.catalog.internal_topic(GROUPS_TOPIC)) is None:
        return
    topic_numbers = {topic.name: topic.number for topic in topics}
    shares: dict[str, own.TopicShare] = {}  # by topic name
    for local in filter(None, map(router.led_here, internal.group_ids)):
        async for group_key, members_by_topic in paced(local_readers(local)):
            for name, members in members_by_topic.items():
                if name not in topic_numbers:
                    continue
                subscription = router.catalog.subscription_by_name(topic_numbers[name], group_key)
                if subscription is None:
                    continue
                if name not in shares:
                    shares[name] = sample.topics.add(number=topic_numbers[name])
                shares[name].subscriptions.add(number=subscription.number, owners=members)

"""Sums up the partitions that this node leads. It reads applied state and wakes no Raft group."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice

from cluster.api import Cluster
from cluster.interfaces import CorruptRow
from node.api.admin.group_sample import add_group_members
from node.base.background.timing import wait_at_most
from node.base.rpc.call import Deadline
from node.base.work.runners import WorkPace
from node.delivery.dead_letters.pending import PendingLetters
from node.partition.accounts.account import HARMLESS_CAUSES
from node.partition.accounts.balance import Balance, balance_of
from node.partition.machine import PartitionMachine
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row
from node.store.metadata.objects.group_records import group_members
from node.store.metadata.objects.group_summary import monitored_subscriptions
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.read_only import id_in
from node.store.metadata.survey import is_surveyed, surveyed_topics
from node.store.metadata.topics.model import Subscription, Topic
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.open_transactions import blocking_transaction
from node.store.replica.progress import consumers_of, in_flight_records_of
from node.store.shared.parked import READ_US, READING_S, ParkedReadings, busiest_instances
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

# A place is one subscription in one partition. Topics beyond the limit report no subscriptions.
PLACES_MAX = 50_000
FAILING_ROWS_MAX = 500
_STEP_US = 20
_ROWS_PER_STEP = 50
_FETCHING_S = 0.5  # A sample waits this long for the remote store in all.

ParkedShares = ParkedReadings[tuple[int, bytes]]  # the wall time, and a TopicShare


class LeaderSampler:
    """Takes one sample, and yields to the event loop every few milliseconds."""

    def __init__(self, cluster: Cluster, router: PartitionRouter, parked: ParkedShares) -> None:
        self._cluster = cluster
        self._router = router
        self._parked = parked
        self._places = 0
        self._pace = WorkPace()
        self._fetching: Deadline | None = None

    async def take(self) -> own.LeaderSample:
        """Covers the surveyed topics. Among more, it covers the shared ones that are in use."""
        catalog = self._router.catalog
        topics = await surveyed_topics(catalog)
        self._parked.keep({topic.group_ids[0] for topic in topics if topic.is_shared})
        if not is_surveyed(catalog):
            loaded = busiest_instances(self._router.led())
            topics += filter(None, (catalog.topic(local.topic) for local in loaded))
        return await self.take_of(topics)

    async def take_of(self, topics: Iterable[Topic]) -> own.LeaderSample:
        sample, led_here = own.LeaderSample(), partial(self._router.led_here, loads=False)
        within = Deadline(READING_S)
        await add_group_members(self._router, sample, topics := list(topics))
        for topic in topics:
            await self._pace.spend(_STEP_US)
            if led := [local for local in map(led_here, topic.group_ids) if local]:
                rows = monitored_subscriptions(self._router.catalog, topic)
                if self._places + len(led) * len(rows) > PLACES_MAX:
                    rows = []
                self._places += len(led) * len(rows)
                for local in led if rows else ():
                    if local.store.remote is not None:
                        await self._fetch_starts(local)
                for cost_us in self._add_topic(sample.topics.add(), topic, led, rows):
                    await self._pace.spend(cost_us)
            elif topic.is_shared and not topic.is_hidden:
                readings = self._parked.count
                self._add_parked(sample, topic, within)
                await self._pace.spend((self._parked.count - readings) * READ_US)
        return sample

    async def _fetch_starts(self, local: LocalReplica) -> None:
        """Fetches the offloaded rows that show where the queues began. Without them, none of the
        partition's records counts as settled."""
        within = self._fetching = self._fetching or Deadline(_FETCHING_S)
        with suppress(CorruptRow):
            reading = Fetcher().read(PendingLetters, self._router.catalog, local)
            await wait_at_most(within.left_s(), reading)
        await self._pace.spend(_STEP_US)

    def _add_parked(self, sample: own.LeaderSample, topic: Topic, within: Deadline) -> None:
        now_ms = self._cluster.time.now_ms()

        def read(local: LocalReplica) -> tuple[int, bytes]:
            share = own.TopicShare()
            rows = monitored_subscriptions(self._router.catalog, topic)
            deque(self._add_topic(share, topic, [local], rows), maxlen=0)
            return now_ms, share.SerializeToString()

        host = self._router.instances.host(topic.group_ids[0])
        if host is not None and (known := self._parked.get(topic, read, within)) is not None:
            share = sample.topics.add()
            share.MergeFromString(known[1])
            at_work = self._cluster.replicas_at_work(host.raft)
            share.sums.under_replicated_partitions = int(at_work < topic.replication_factor)
            for part in share.subscriptions:
                if part.sums.backlog_records or part.sums.oldest_unsettled_ms:
                    part.sums.oldest_unsettled_ms += max(0, now_ms - known[0])

    def _add_topic(
        self,
        share: own.TopicShare,
        topic: Topic,
        led: Sequence[LocalReplica],
        rows: Sequence[Subscription],
    ) -> Iterator[int]:
        """Yields the cost of each step."""
        share.number, sums = topic.number, share.sums
        reported: list[LocalReplica] = []
        for local in led:
            # A parked instance has the id of its shared group here.
            if self._router.led_here(local.group_id, loads=False) is None:
                continue  # The leadership has moved while the event loop ran.
            reported.append(local)
            share.partitions.append(local.partition)
            if self._cluster.replicas_at_work(local.raft) < topic.replication_factor:
                sums.under_replicated_partitions += 1
            if local.store.machine.next_offset:
                sums.appended_records += local.store.machine.visible_end
                present = _present_records(local.store.machine)
                sums.record_count += present
                if (blocking := blocking_transaction(local)) is not None:
                    sums.withheld_records += blocking.withheld_records
                    if blocking.age_ms >= sums.blocking_transaction.age_ms:
                        sums.blocking_transaction.CopyFrom(blocking)
                with suppress(CorruptRow):  # Reads report and repair a damaged index row.
                    sums.stored_bytes += local.store.stored_bytes()
                    sums.remote_bytes += local.store.remote_bytes()
                    if present and rows and len(local.store.machine.queues):
                        pending = PendingLetters(self._router.catalog, local).count()
                        share.settled_records += max(0, present - pending)
            yield _STEP_US
        for row in rows:
            part = share.subscriptions.add(number=row.number)
            owners: dict[str, None] = {}
            for local in reported:
                machine, visited_rows = local.store.machine, 0
                if (queue := machine.queues.get(known_id := id_in(machine, row))) is not None:
                    visited_rows = self._add_queue(part.sums, local, queue)
                else:
                    self._add_stream(part.sums, local, known_id)
                    if (owner := machine.positions.owners.get(known_id)) is not None:
                        owners[owner.session_id] = None
                if machine.next_offset and (balance := balance_of(machine, known_id)):
                    _add_balance(part.sums, balance)
                yield _STEP_US * (1 + visited_rows // _ROWS_PER_STEP)
            if any(local.partition == 0 for local in reported):
                members = group_members(self._router.catalog, topic, row)
                owners.update((member.member_id, None) for member, _ in members)
            part.owners.extend(owners)

    def _add_queue(self, sums: pb.SubscriptionStatistics, local: LocalReplica, queue: Queue) -> int:
        """Adds a queue's figures and returns the number of rows that it visited."""
        end = local.store.machine.stable_offset
        sums.consumers = max(sums.consumers, consumers_of(local, queue))
        sums.polled_partitions += local.is_polled(queue.subscription_id)
        sums.given_up_records += queue.dead_letters.given_up_records
        sums.retention_dropped_records += queue.dropped.retention
        sums.expired_records += queue.dropped.ttl
        if queue.settled.floor >= end:
            return 0
        sums.backlog_records += queue.backlog_records(end)
        sums.leased_records += in_flight_records_of(local, queue)
        sums.delayed_records += queue.delayed_records
        sums.dead_lettering_records += queue.dead_letter_records
        self._add_age(sums, local, queue.settled.floor)
        rows: list[Row] = list(islice(reversed(queue.leases.values()), FAILING_ROWS_MAX))
        rows += islice(reversed(queue.waiting.values()), FAILING_ROWS_MAX)
        sums.failing_records += sum(r.bits.bit_count() for r in rows if r.history.failed_attempts)
        return len(rows)

    def _add_stream(
        self, sums: pb.SubscriptionStatistics, local: LocalReplica, subscription_id: str
    ) -> None:
        machine = local.store.machine
        known = machine.positions.get(subscription_id)
        position = machine.first_offset if known is None else known.position
        if backlog := machine.count_records(position, machine.shared_end):
            sums.backlog_records += backlog
            self._add_age(sums, local, machine.live_offset(position))

    def _add_age(self, sums: pb.SubscriptionStatistics, local: LocalReplica, offset: int) -> None:
        with suppress(CorruptRow):
            if (appended_ms := local.store.appended_at_ms(offset)) is not None:
                age_ms = self._cluster.time.now_ms() - appended_ms
                sums.oldest_unsettled_ms = max(sums.oldest_unsettled_ms, age_ms)


def _add_balance(sums: pb.SubscriptionStatistics, balance: Balance) -> None:
    sums.received_records += balance.received
    sums.acknowledged_records += balance.acknowledged
    for (cause, is_dead_letter), (records, at_ms) in balance.totals.items():
        if is_dead_letter:
            sums.dead_lettered_records += records
        elif cause not in HARMLESS_CAUSES:
            sums.removed_records += records
            sums.last_removed_at_ms = max(sums.last_removed_at_ms, at_ms)


def _present_records(machine: PartitionMachine) -> int:
    """Counts the stored records, without dead letters that have left but are not trimmed yet."""
    records = machine.count_records()
    if machine.redrives.is_used:
        departed = machine.redrives.departed
        records -= departed.count(machine.first_offset, machine.next_offset)
        records += sum(departed.count(*hole[:2]) for hole in machine.holes)
    return records

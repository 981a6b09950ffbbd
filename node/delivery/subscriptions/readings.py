"""Reads the figures of a partition, from which statistics, history and metrics are all summed.

A reading uses only applied state, so it wakes no Raft group. It holds times instead of ages, so it
stays valid until the partition changes. A parked instance, which is a shared topic's partition that
is only on disk, is therefore read once. Its appends then update that reading.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from heapq import nlargest
from itertools import islice

from cluster.api import OF_ONE_GROUP
from cluster.interfaces import CorruptRow
from node.base.rpc.call import Deadline
from node.base.work.pace import paced, pause_if_due
from node.base.work.steps import Steps, completed
from node.delivery.dead_letters.held import NO_LETTERS, HeldLetters, held_letters
from node.delivery.dead_letters.pending import PendingLetters, departed_records
from node.partition.accounts.balance import Balance, balance_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.group_summary import monitored_subscriptions
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.read_only import id_in
from node.store.metadata.survey import is_surveyed, surveyed_topics
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import queue_settings
from node.store.replica.instance_sizes import Figure
from node.store.replica.local import LocalReplica
from node.store.replica.open_transactions import blocking_transaction
from node.store.replica.progress import (
    Progress,
    blocking_record,
    consumers_of,
    oldest_at_ms,
    read_progress,
)
from node.store.replica.shared_store import ParkedChange, SharedStore
from node.store.shared.largest import LargestInstances
from quorumq.v1 import admin_pb2 as pb

FAILING_ROWS_MAX = 500
LOADED_SHOWN_MAX = 1_000
_LATEST_SHOWN_MAX = 200  # A busy queue whose consumers keep up stores little.
# A new leader may have thousands of parked instances. Several passes share them, and each spends
# this long, so that none times out.
READING_S = 1.5


@dataclass(slots=True)
class SubscriptionReading:
    """Describes a subscription in one partition."""

    row: Subscription
    progress: Progress
    balance: Balance | None
    oldest_at_ms: int | None = None  # since when the oldest unsettled record is due; may lie ahead
    given_up_at_ms: int | None = None  # of the oldest dead letter that is on its way
    leased_at_ms: int = 0  # of the oldest lease, if there is one
    consumers: int | None = None  # None for a stream that has only ever had readers
    owners: tuple[str, ...] = ()  # the session or the Kafka members that consume a stream
    members: int = 0  # of a Kafka group that the catalog stores; only partition 0 has them
    is_polled: bool = False
    is_redis_group: bool = False
    given_up_records: int = 0
    failing_records: int = 0
    blocking_record: pb.BlockingRecord | None = None


@dataclass(slots=True)
class PartitionReading:
    """Describes a partition. `blocking` is the open transaction that holds it back."""

    partition: int
    subscriptions: list[SubscriptionReading]
    producers: int = 0
    appended_records: int = 0
    stored_records: int = 0
    present_records: int = 0  # without dead letters that have left but are not trimmed yet
    settled_records: int = 0
    letters: HeldLetters = NO_LETTERS
    stored_bytes: int = 0
    remote_bytes: int = 0
    blocking: pb.PartitionTransaction | None = None


def read_partition(
    catalog: TopicCatalog,
    topic: Topic,
    local: LocalReplica,
    rows: Sequence[Subscription],
    *,
    scans: bool,
) -> Steps[PartitionReading]:
    """Reads a partition and the subscriptions in `rows`.

    `settled_records` and `failing_records` need a scan of the queues, and are 0 without `scans`.
    """
    store = local.store
    machine = local.store.machine
    reading = PartitionReading(local.partition, [], machine.producers.count)
    if machine.next_offset:
        reading.appended_records = machine.visible_end
        reading.stored_records = machine.count_records()
        departed = departed_records(machine, machine.next_offset)
        reading.present_records = reading.stored_records - departed
        reading.blocking = blocking_transaction(local)
        with suppress(CorruptRow):  # Reads report and repair a damaged index row.
            reading.stored_bytes = store.stored_bytes()
            reading.remote_bytes = store.remote_bytes()
            if scans and reading.present_records and (rows or not len(machine.queues)):
                pending = PendingLetters(catalog, local)
                count = pending.count() if len(machine.queues) else reading.present_records
                reading.settled_records = max(0, reading.present_records - count)
                reading.letters = held_letters(catalog, topic, local, pending, count)
    yield
    for row in rows:
        subscription, queue = _read_subscription(local, row)
        reading.subscriptions.append(subscription)
        scanned: list[Row] = []
        if scans and queue is not None and subscription.progress.oldest_offset is not None:
            scanned = _newest_rows(queue)
            failing = (held for held in scanned if held.history.failed_attempts)
            subscription.failing_records = sum(held.bits.bit_count() for held in failing)
        yield
    return reading


def _newest_rows(queue: Queue) -> list[Row]:
    """Returns the sample of leased and waiting records in which failing ones are counted."""
    return [
        *islice(reversed(queue.leases.values()), FAILING_ROWS_MAX),
        *islice(reversed(queue.waiting.values()), FAILING_ROWS_MAX),
    ]


def _read_subscription(
    local: LocalReplica, row: Subscription
) -> tuple[SubscriptionReading, Queue | None]:
    machine = local.store.machine
    known_id = id_in(machine, row)
    balance = balance_of(machine, known_id) if machine.next_offset else None
    reading = SubscriptionReading(row, read_progress(machine, known_id), balance)
    if reading.progress.oldest_offset is not None:
        with suppress(CorruptRow):
            reading.oldest_at_ms = oldest_at_ms(local, known_id, reading.progress.oldest_offset)
    if (queue := machine.queues.get(known_id)) is not None:
        reading.consumers = consumers_of(local, queue)
        reading.is_polled = local.pulls.is_polled(known_id)
        reading.is_redis_group = queue.group is not None
        reading.given_up_records = queue.given_up_records
        if queue.leases:
            reading.leased_at_ms = next(iter(queue.leases.values())).history.delivered_at_ms
        if queue.dead_letters:
            reading.given_up_at_ms = next(iter(queue.dead_letters.values())).given_up_at_ms
        return reading, queue
    if (owner := machine.positions.owners.get(known_id)) is not None:
        reading.owners = (owner.session_id,)
    position = machine.positions.get(known_id)
    if position is not None and (position.generation or position.mark):
        reading.consumers = len(reading.owners)
    target = queue_settings(row.settings).dead_letter_topic
    reading.blocking_record = blocking_record(local, known_id, target)
    reading.failing_records = int(reading.blocking_record is not None)
    return reading, None


class InstanceReader:
    """Chooses the shared topics to monitor, and reads parked ones without keeping them loaded.

    On the leader, a change of an instance or of its catalog rows either loads the instance or is
    reported as a ParkedChange. A cached reading is therefore valid until the load, or until the
    term ends. The shared topics are *surveyed*, which means all monitored, unless there are too
    many.
    """

    def __init__(self, router: PartitionRouter) -> None:
        self.router = router
        self.largest = {figure: LargestInstances(figure) for figure in Figure}
        self._backlogged: list[Topic] = []
        self._known: dict[int, tuple[int, PartitionReading]] = {}  # with the term, by instance id
        self._latest = OrderedDict[int, None]()  # the parked topics that have changed last
        router.instances.led_watchers.append(self._forget)
        router.instances.parked_watchers.append(self._follow)

    async def select_topics(self) -> list[Topic]:
        """Returns the surveyed topics, and forgets the readings of all others. If the shared topics
        are too many to be surveyed, it adds the busiest of those that are led here."""
        catalog = self.router.catalog
        topics = await surveyed_topics(catalog)
        if not is_surveyed(catalog):
            busiest = dict.fromkeys((*_busiest_instances(self.router.led()), *self._latest))
            topics += (one for one in map(catalog.topic, busiest) if one and one.is_shared)
        monitored_ids = {
            topic.group_ids[0] for topic in topics + self._backlogged if topic.is_shared
        }
        self._known = {
            group_id: cached
            for group_id, cached in self._known.items()
            if group_id in monitored_ids
        }
        return topics

    async def select_backlogged_topics(self) -> list[Topic]:
        """Returns the topics led here that were parked with the largest backlogs, unless all are
        surveyed. A stuck queue is idle, so `select_topics` would miss it."""
        catalog = self.router.catalog
        numbers: list[int] = []
        if not is_surveyed(catalog):
            numbers = await self.largest[Figure.BACKLOG].numbers(self.router.led())
        found = [catalog.topic(number) async for number in paced(numbers)]
        self._backlogged = [topic for topic in found if topic and topic.is_shared]
        return self._backlogged

    async def read_parked(self, topic: Topic, within: Deadline) -> PartitionReading | None:
        """Returns None unless the instance is led here, and could be read by the deadline."""
        group_id = topic.group_ids[0]
        host = self.router.instances.host(group_id)
        if host is None or not host.group.is_leader:
            return None
        term = host.store.leader_term
        if not term:
            return None
        if group_id in self._known:
            cached_term, cached = self._known[group_id]
            if cached_term == term:
                return cached
        if not within.left_s():
            return None
        if (reading := self._load_and_read(host, topic)) is not None:
            self._known[group_id] = term, reading
        await pause_if_due()
        return reading

    def _load_and_read(self, host: LocalReplica, topic: Topic) -> PartitionReading | None:
        catalog = self.router.catalog
        shared = host.store
        assert isinstance(shared, SharedStore)
        try:
            store = shared.cache.load(topic.number)
            local = LocalReplica(host.group, store, host.log, topic.number, 0)
            rows = monitored_subscriptions(catalog, topic)
            return completed(read_partition(catalog, topic, local, rows, scans=True))
        except OF_ONE_GROUP:
            return None  # Requests report the damage.

    def _forget(self, group_id: int) -> None:
        self._known.pop(group_id, None)

    def _follow(self, change: ParkedChange) -> None:
        """Notes that a parked instance has changed, and updates or drops its cached reading."""
        store = change.store
        self._latest[store.number] = None
        self._latest.move_to_end(store.number)
        if len(self._latest) > _LATEST_SHOWN_MAX:
            self._latest.popitem(last=False)
        if store.group_id not in self._known:
            return
        _, reading = self._known[store.group_id]
        if not (change.records and _add_append(reading, change)):
            self._forget(store.group_id)


def _add_append(reading: PartitionReading, change: ParkedChange) -> bool:
    """Updates a reading, unless the partition has to be read again. Returns whether it did."""
    machine = change.store.machine
    records = change.records
    if machine.letters_end > reading.appended_records:  # The new records are dead letters.
        return False
    for queue in reading.subscriptions:
        if queue.balance is None or queue.row.kind != SubscriptionKind.QUEUE:
            return False
    for queue in reading.subscriptions:
        assert queue.balance is not None
        queue.balance = queue.balance.with_arrivals(records)
        queue.progress = queue.progress._replace(
            backlog_records=queue.progress.backlog_records + records
        )
        if queue.progress.oldest_offset is None:
            queue.progress = queue.progress._replace(oldest_offset=reading.appended_records)
        queue.oldest_at_ms = min(queue.oldest_at_ms or machine.wall_time_ms, machine.wall_time_ms)
    reading.producers = machine.producers.count
    reading.appended_records += records
    reading.stored_records += records
    reading.present_records += records
    reading.stored_bytes += change.stored_bytes
    return True


def _busiest_instances(replicas: Iterable[LocalReplica]) -> list[int]:
    """Returns the topic numbers of the instances that store the most records, or changed last."""
    # Only an instance runs in a Raft group that is not its own.
    instances = [local for local in replicas if local.group is not local.raft]
    largest = nlargest(LOADED_SHOWN_MAX, instances, key=_span)
    latest = nlargest(
        _LATEST_SHOWN_MAX, instances, key=lambda local: local.store.machine.wall_time_ms
    )
    return list(dict.fromkeys(local.topic for local in largest + latest))


def _span(local: LocalReplica) -> int:
    return local.store.machine.next_offset - local.store.machine.first_offset

"""Reads the metrics of Raft groups, topics, subscriptions and partitions from the local replicas.

The number of series is bounded. The TOPICS_SHOWN_MAX topics that most need attention have their
own, and the rest are summed as topic="(others)". Partitions have series only while the node holds
at most PARTITIONS_SHOWN_MAX of them. If the shared topics are too many to read them all, only those
in use and those with the largest backlogs are read. These keep changing, so one has its own series
only with NAMED_BACKLOG_MIN records, or with one that has waited for NAMED_AGE_MS_MIN.

A node may hold thousands of replicas, so the reading yields to the event loop regularly.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import NamedTuple

from prometheus_client.core import Metric

from cluster.api import Cluster, Group
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.rpc.call import Deadline
from node.base.work.pace import in_turns, paced, pause_if_due
from node.base.work.steps import Steps, slices
from node.delivery.subscriptions.readings import (
    READING_S,
    InstanceReader,
    PartitionReading,
    read_partition,
)
from node.server.observability.families import gauge
from node.server.observability.selection import OTHERS, most_notable
from node.server.observability.subscription_metrics import SubscriptionSums
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.model import Subscription, Topic
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from quorumq.v1.admin_pb2 import PartitionTransaction

TOPICS_SHOWN_MAX = 200
PARTITIONS_SHOWN_MAX = 256
NAMED_BACKLOG_MIN = 1_000
NAMED_AGE_MS_MIN = 10_000

_GROUP_GAUGES = {
    "replicas": "Replicas on this node, the controller's included.",
    "leaders": "Raft groups that this node leads.",
    "failed_replicas": "Replicas on this node that stopped after an error, or cannot be opened.",
    "raft_terms": "Raft terms of all replicas on this node, added up. Each election raises it.",
    "awake_groups": "Raft groups on this node that were used lately, so that their clocks run.",
    "outdated_replicas": (
        "Replicas on this node that still follow the rules from before an upgrade."
    ),
    "commit_lag_max_entries": (
        "Log entries not committed yet, of the replica on this node that has most of them."
    ),
    "apply_lag_max_entries": (
        "Committed entries not applied yet, of the replica on this node that has most."
    ),
}
_TOPIC_GAUGES = {
    "replicas": "Replicas of the topic on this node.",
    "leaders": "Partitions of the topic that this node leads.",
    "under_replicated_partitions": (
        "Partitions of the topic that this node leads and that lack a replica: it is dead,"
        " cannot be reached, or stays behind."
    ),
    "backlog_records": "Records stored in the partitions of the topic that this node leads.",
    "backlog_bytes": "Bytes stored in the partitions of the topic that this node leads.",
    "commit_lag_entries": "Log entries of the topic on this node that are not committed yet.",
    "apply_lag_entries": "Committed entries of the topic that this node has not applied yet.",
    "producers": "Producers known in the partitions of the topic that this node leads.",
}
# These have no series while a partition has not been read, since 0 would look like an empty topic.
_READ_TOPIC_GAUGES = frozenset(("backlog_records", "backlog_bytes", "producers"))
_RANKED_TOPIC_GAUGES = (
    "under_replicated_partitions",
    "backlog_bytes",
    "backlog_records",
    "commit_lag_entries",
    "apply_lag_entries",
)
_LEADERLESS = "Partitions of the topic, on any node, of which this node knows no leader."

_NO_SUMS = dict.fromkeys((*_TOPIC_GAUGES, "unread"), 0)
_TOPICS_PER_STEP = 200

STALLED_TOPICS_MAX = 200


class _GroupFigures(NamedTuple):
    """Holds what the partitions of one Raft group have in common."""

    uncommitted: int
    unapplied: int
    is_leader: bool
    replicas_at_work: int  # 0 unless it is led here


async def replica_metrics(
    cluster: Cluster,
    catalog: TopicCatalog,
    replicas: Iterable[LocalReplica],
    instances: InstanceReader | None = None,
    unopened_replicas: int = 0,
) -> list[Metric]:
    """Reads the metrics of the replicas, and adds their deliveries to the node's counters."""
    held = list(replicas)
    scrape = _Scrape(cluster, catalog, await _count_leaderless(cluster, catalog))
    scrape.add_unopened(unopened_replicas)
    for local in held:
        await scrape.add_replica(local)
    if instances is not None:
        await scrape.add_instances(instances)
    await in_turns(scrape.limit_series())
    return [*scrape.families(), *_shared_gauges(catalog, held)]


class _Scrape:
    """Sums the figures of one scrape. Only leaders add those of records, so that a sum over all
    nodes counts each partition once."""

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, leaderless: Counter[str]) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._leaderless = leaderless
        self._groups: Counter[str] = Counter()  # by the keys of _GROUP_GAUGES
        # By topic name, and then by the keys of _TOPIC_GAUGES.
        self._topics = defaultdict[str, dict[str, int]](_NO_SUMS.copy)
        self._figures: dict[Group, _GroupFigures] = {}
        self._partitions: dict[tuple[str, int], Group] = {}
        self._subscriptions = SubscriptionSums(catalog)
        self._transactions = _TransactionSums()
        groups = cluster.groups()
        self._controller = next((g for g in groups if g.group_id == CONTROLLER_GROUP_ID), None)
        if self._controller is not None:
            self._add_group(self._controller)

    def add_unopened(self, count: int) -> None:
        self._groups["failed_replicas"] += count

    async def add_replica(self, local: LocalReplica) -> None:
        local.store.count_deliveries()
        self._add_group(local.raft)
        if local.store.machine.machine_version < self._catalog.counters.machine_version:
            self._groups["outdated_replicas"] += 1
        topic = self._catalog.topic(local.topic)
        name = topic.name if topic else f"#{local.topic}"
        self._partitions[name, local.partition] = local.raft
        reading = await self._read(topic, local) if topic and local.group.is_leader else None
        self._add_partition(name, topic, local.raft, reading)
        await pause_if_due()
        if local.store.leader_term:
            self._transactions.add_coordinator(local)
            await pause_if_due()
            await self._subscriptions.add_members(local)

    async def add_instances(self, instances: InstanceReader) -> None:
        """Adds the shared topics, each of which is an instance inside a shared Raft group."""
        catalog = self._catalog
        topics = [topic for topic in await instances.select_topics() if topic.is_shared]
        topics += await instances.select_backlogged_topics()
        within = Deadline(READING_S)
        are_all_named = is_surveyed(catalog)
        for topic in {topic.number: topic for topic in topics}.values():
            group_id = topic.group_ids[0]
            local = instances.router.led_here(group_id, loads=False)
            if local is None:  # It is not in memory ("parked"), or another node leads it.
                reading = await instances.read_parked(topic, within)
            else:
                local.store.count_deliveries()
                reading = await self._read(topic, local)
            has_own_series = are_all_named or self._stands_out(reading)
            name = topic.name if has_own_series else OTHERS
            if (host := instances.router.instances.host(group_id)) is not None:
                self._add_partition(name, topic, host.raft, reading)
                if name != OTHERS:
                    self._partitions[name, 0] = host.raft
            is_leaderless = self._cluster.leader_of(catalog.host_of(group_id)) is None
            self._leaderless[name] = self._leaderless.get(name, 0) + is_leaderless
            await pause_if_due()

    def _stands_out(self, reading: PartitionReading | None) -> bool:
        """Returns whether a shared topic's backlog is large or old enough for its own series."""
        if reading is None:
            return False
        now_ms = self._cluster.time.now_ms()
        ages_ms = [now_ms - one.oldest_at_ms for one in reading.subscriptions if one.oldest_at_ms]
        if reading.blocking is not None:
            ages_ms.append(reading.blocking.age_ms)
        is_old = max(ages_ms, default=0) >= NAMED_AGE_MS_MIN
        return is_old or reading.stored_records >= NAMED_BACKLOG_MIN

    async def _read(self, topic: Topic, local: LocalReplica) -> PartitionReading:
        rows: Sequence[Subscription] = ()
        if local.store.leader_term:
            rows = await in_turns(self._subscriptions.rows_to_read(topic, local))
        return await in_turns(read_partition(self._catalog, topic, local, rows, scans=False))

    def _add_group(self, group: Group) -> None:
        sums = self._groups
        uncommitted, unapplied = _lags(group)
        sums["replicas"] += 1
        sums["leaders"] += group.is_leader
        sums["failed_replicas"] += group.failure is not None
        sums["raft_terms"] += group.term
        sums["awake_groups"] += not group.is_quiesced
        sums["commit_lag_max_entries"] = max(sums["commit_lag_max_entries"], uncommitted)
        sums["apply_lag_max_entries"] = max(sums["apply_lag_max_entries"], unapplied)

    def _figures_of(self, group: Group) -> _GroupFigures:
        """Reads a group once, although a shared one has thousands of partitions."""
        if group not in self._figures:
            at_work = self._cluster.replicas_at_work(group) if group.is_leader else 0
            self._figures[group] = _GroupFigures(*_lags(group), group.is_leader, at_work)
        return self._figures[group]

    def _add_partition(
        self, name: str, topic: Topic | None, group: Group, reading: PartitionReading | None
    ) -> None:
        sums = self._topics[name]
        figures = self._figures_of(group)
        sums["replicas"] += 1
        sums["commit_lag_entries"] += figures.uncommitted
        sums["apply_lag_entries"] += figures.unapplied
        if figures.is_leader:
            sums["leaders"] += 1
            sums["unread"] += reading is None
            factor = 0 if topic is None else topic.replication_factor
            sums["under_replicated_partitions"] += figures.replicas_at_work < factor
        if topic is not None and reading is not None:
            sums["backlog_records"] += reading.stored_records
            sums["backlog_bytes"] += reading.stored_bytes
            sums["producers"] += reading.producers
            if reading.blocking is not None:
                self._transactions.add_blocking(name, reading.blocking)
            self._subscriptions.add(name, topic, reading.subscriptions)

    def limit_series(self) -> Steps[None]:
        """Moves the figures of whatever gets no series of its own to OTHERS."""
        yield from self._subscriptions.sum_up(self._cluster.time.now_ms())
        yield from self._limit_topics()
        yield from self._limit_leaderless()

    def _limit_topics(self) -> Steps[None]:
        scores_of = itemgetter(*_RANKED_TOPIC_GAUGES)
        scores = {}
        for names in slices(list(self._topics), _TOPICS_PER_STEP):
            scores.update({name: scores_of(self._topics[name]) for name in names if name != OTHERS})
            yield
        shown = yield from most_notable(scores, TOPICS_SHOWN_MAX)
        for names in slices(list(scores.keys() - shown), _TOPICS_PER_STEP):
            rows = [self._topics.pop(name) for name in names]
            for figure in _NO_SUMS:
                self._topics[OTHERS][figure] += sum(map(itemgetter(figure), rows))
            yield

    def _limit_leaderless(self) -> Steps[None]:
        """Limits the series of leaderless partitions.

        All nodes list the same first TOPICS_SHOWN_MAX topics, so that their views can be compared.
        Topics without a leader may double that number, except on a node that knows no controller
        leader: it may be cut off, and would then report every topic.
        """
        is_connected = self._cluster.leader_of(CONTROLLER_GROUP_ID) is not None
        shown: Counter[str] = Counter()
        for counts in slices(list(self._leaderless.items()), _TOPICS_PER_STEP):
            for name, count in counts:
                limit = 2 * TOPICS_SHOWN_MAX if count and is_connected else TOPICS_SHOWN_MAX
                shown[name if len(shown) < limit else OTHERS] += count
            yield
        self._leaderless = shown

    def families(self) -> Iterator[Metric]:
        for name, meaning in _GROUP_GAUGES.items():
            yield gauge(name, meaning, self._groups[name])
        if self._controller is not None:
            yield gauge("controller_term", "Raft term of the controller.", self._controller.term)
            leads = self._controller.is_leader
            yield gauge(
                "controller_leader", "1 while this node leads the controller, else 0.", leads
            )
        for name, meaning in _TOPIC_GAUGES.items():
            by_topic = {
                topic: sums[name]
                for topic, sums in self._topics.items()
                if not (sums["unread"] and name in _READ_TOPIC_GAUGES)
            }
            yield gauge(f"topic_{name}", meaning, by_topic, "topic")
        yield gauge("topic_leaderless_partitions", _LEADERLESS, self._leaderless, "topic")
        yield from self._subscriptions.families()
        yield from self._transactions.families()
        if len(self._partitions) <= PARTITIONS_SHOWN_MAX:
            yield from _partition_gauges(self._partitions)


def _shared_gauges(catalog: TopicCatalog, replicas: Iterable[LocalReplica]) -> Iterator[Metric]:
    stores = [local.store for local in replicas if isinstance(local.store, SharedStore)]
    yield gauge("shared_topics", "Shared topics of the cluster.", catalog.shared.counters.topics)
    yield gauge(
        "loaded_instances",
        "Shared topics whose state is in the memory of this node.",
        sum(store.cache.loaded_count for store in stores),
    )
    yield gauge(
        "loaded_instance_bytes",
        "Estimated memory of the loaded shared topics, including those that are in use.",
        sum(store.cache.memory_bytes() for store in stores),
    )
    yield gauge(
        "awake_instances",
        "Shared topics that this node leads and has not parked since their last change.",
        sum(len(store.awake) for store in stores if store.leader_term),
    )


async def _count_leaderless(cluster: Cluster, catalog: TopicCatalog) -> Counter[str]:
    """Counts the leaderless partitions of the whole cluster, since no leader reports them."""
    counts: Counter[int] = Counter()
    async for group in paced(catalog.groups()):
        counts[group.owner] += cluster.leader_of(group.group_id) is None
    sums: Counter[str] = Counter()
    for topic_number in sorted(counts):
        topic = catalog.topic(topic_number)
        if topic is not None:  # else the controller's group, or deleted meanwhile
            sums[topic.name] += counts[topic_number]
    return sums


def _partition_gauges(groups: Mapping[tuple[str, int], Group]) -> Iterator[Metric]:
    labels = ["topic", "partition"]
    terms = {place: group.term for place, group in groups.items()}
    leads = {place: group.is_leader for place, group in groups.items()}
    yield gauge("partition_term", "Raft term of the partition.", terms, *labels)
    yield gauge(
        "partition_leader", "1 while this node leads the partition, else 0.", leads, *labels
    )


def _lags(group: Group) -> tuple[int, int]:
    """Counts the entries that are not committed, and those that are committed but not applied."""
    committed = group.commit_index
    return max(0, group.last_index - committed), max(0, committed - group.applied_index)


class _TransactionSums:
    """A topic has series only while a transaction holds back one of its partitions."""

    def __init__(self) -> None:
        self._open = 0
        self._oldest_ms = 0
        self._withheld: Counter[str] = Counter()
        self._stalled_ms: dict[str, int] = {}

    def add_blocking(self, topic: str, blocking: PartitionTransaction) -> None:
        self._withheld[topic] += blocking.withheld_records
        self._stalled_ms[topic] = max(self._stalled_ms.get(topic, 0), blocking.age_ms)

    def add_coordinator(self, local: LocalReplica) -> None:
        """Adds the transactions that a leader coordinates."""
        table = local.store.machine.coordinator
        if table.due_ms:
            started_ms = min(table.row(key).transaction.started_ms for key in table.due_ms)
            self._oldest_ms = max(self._oldest_ms, local.store.stamp().wall_time_ms - started_ms)
            self._open += len(table.due_ms)

    def families(self) -> Iterator[Metric]:
        yield gauge(
            "open_transactions",
            "Transactions of the coordinators on this node that have not ended in all partitions.",
            self._open,
        )
        yield gauge(
            "transaction_oldest_open_seconds",
            "Age of the oldest open transaction of the coordinators on this node.",
            self._oldest_ms / 1000,
        )
        ages = self._stalled_ms
        shown = set(heapq.nlargest(STALLED_TOPICS_MAX, ages, key=ages.__getitem__))
        groups = {topic: [topic] for topic in sorted(shown)}
        if others := [topic for topic in ages if topic not in shown]:
            groups.setdefault(OTHERS, []).extend(others)
        yield gauge(
            "topic_withheld_records",
            "Records in or behind open transactions, in the partitions that this node leads.",
            {label: sum(self._withheld[t] for t in topics) for label, topics in groups.items()},
            "topic",
        )
        yield gauge(
            "topic_oldest_transaction_seconds",
            "Age of the oldest transaction that holds back a partition that this node leads.",
            {label: max(ages[t] for t in topics) / 1000 for label, topics in groups.items()},
            "topic",
        )

"""Reads the metrics of Raft groups, topics, subscriptions and partitions from the local replicas.

The number of series is bounded. At most TOPICS_SHOWN_MAX topics have their own, and the rest are
summed as topic="(others)". Partitions have series only while the node holds at most
PARTITIONS_SHOWN_MAX of them. If the shared topics are too many to be surveyed, only those in use
are read. These keep changing, so one has its own series only with NAMED_BACKLOG_MIN records.

Reading thousands of replicas takes about 0.2 s, so it yields to the event loop regularly.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping

from prometheus_client.core import Metric

from cluster.api import Cluster, Group
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.work.runners import PacedItems
from node.server.observability.families import gauge
from node.server.observability.instance_metrics import Instance, InstanceReader, stored_figures
from node.server.observability.subscription_metrics import (
    OTHERS,
    SubscriptionSums,
    read_subscriptions,
)
from node.server.observability.transaction_metrics import TransactionSums
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore

TOPICS_SHOWN_MAX = 200
PARTITIONS_SHOWN_MAX = 256
NAMED_BACKLOG_MIN = 1_000
_AT_A_TIME = 200  # replicas and subscriptions: 3 to 6 ms
_LOOKED_UP_AT_A_TIME = 5_000  # the same

_GROUP_GAUGES = {
    "replicas": "Replicas on this node, the controller's included.",
    "leaders": "Raft groups that this node leads.",
    "failed_replicas": "Replicas on this node that stopped after an error.",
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
_LEADERLESS = "Partitions of the topic, on any node, of which this node knows no leader."

Lags = tuple[int, int]  # entries of a replica: not committed, committed and not applied


async def replica_metrics(
    cluster: Cluster,
    catalog: TopicCatalog,
    replicas: Iterable[LocalReplica],
    instances: InstanceReader | None = None,
) -> list[Metric]:
    """Reads the metrics of the replicas, and adds their deliveries to the node's counters."""
    held = list(replicas)
    controller = next((g for g in cluster.groups() if g.group_id == CONTROLLER_GROUP_ID), None)
    groups, topics = _GroupSums(controller), _TopicSums(cluster, catalog)
    subscriptions, transactions = SubscriptionSums(catalog), TransactionSums()
    looked_at = 0
    for local in held:
        local.store.count_deliveries()
        lags = _lags(local.raft)
        groups.add(local.raft, lags)
        if local.store.machine.machine_version < cluster.catalog.counters.machine_version:
            groups.sums["outdated_replicas"] += 1
        topics.add(local, lags)
        looked_at += 1 + subscriptions.add(local) + transactions.add(local, _name(catalog, local))
        await subscriptions.add_members(local)
        if looked_at >= _AT_A_TIME:
            looked_at = 0
            await asyncio.sleep(0)
    leaderless = await _leaderless(cluster, catalog)
    partitions = {(_name(catalog, local), local.partition): local.raft for local in held}
    async for one in instances.read() if instances else PacedItems[Instance]((), 1):
        name = _add_instance(cluster, catalog, one, topics, subscriptions, transactions)
        if one.host is not None and len(partitions) <= PARTITIONS_SHOWN_MAX and name != OTHERS:
            partitions[name, 0] = one.host.raft
        name = name if len(leaderless) < TOPICS_SHOWN_MAX else OTHERS
        leaderless[name] += cluster.leader_of(catalog.host_of(one.topic.group_ids[0])) is None
    families = [*groups.families(), *topics.families(), *subscriptions.families()]
    families += transactions.families()
    families.append(gauge("topic_leaderless_partitions", _LEADERLESS, leaderless, "topic"))
    families += _shared(catalog, held)
    if len(partitions) <= PARTITIONS_SHOWN_MAX:
        families += _partitions(partitions)
    return families


def _add_instance(
    cluster: Cluster,
    catalog: TopicCatalog,
    instance: Instance,
    topics: _TopicSums,
    subscriptions: SubscriptionSums,
    transactions: TransactionSums,
) -> str:
    """Returns the name under which the topic is shown."""
    topic, host, local, parked = instance
    figures = stored_figures(local) if local else parked.sums if parked else {}
    is_named = is_surveyed(catalog) or figures.get("backlog_records", 0) >= NAMED_BACKLOG_MIN
    name = topic.name if is_named else OTHERS
    if host is not None:
        topics.add_figures(name, topic, host.raft, _lags(host.raft), figures)
    if local is not None and local.store.leader_term:
        local.store.count_deliveries()
        subscriptions.add_readings(name, read_subscriptions(catalog, topic, local))
        transactions.add(local, name)
    elif parked is not None:
        age_ms = max(0, cluster.time.now_ms() - parked.wall_time_ms)
        subscriptions.add_readings(name, parked.subscriptions, age_ms)
    return name


def _shared(catalog: TopicCatalog, replicas: Iterable[LocalReplica]) -> Iterator[Metric]:
    stores = [local.store for local in replicas if isinstance(local.store, SharedStore)]
    yield gauge("shared_topics", "Shared topics of the cluster.", catalog.shared.counters.topics)
    yield gauge(
        "loaded_instances",
        "Shared topics whose state is in the memory of this node.",
        sum(store.loaded_count for store in stores),
    )
    yield gauge(
        "awake_instances",
        "Shared topics that this node leads and has not parked since their last change.",
        sum(len(store.awake) for store in stores if store.leader_term),
    )


async def _leaderless(cluster: Cluster, catalog: TopicCatalog) -> Counter[str]:
    """Counts the leaderless partitions of the whole cluster, since no leader reports them.

    All nodes list the same topics, so that their views can be compared.
    """
    counts: Counter[int] = Counter()
    for number, group in enumerate(catalog.groups(), start=1):
        counts[group.owner] += cluster.leader_of(group.group_id) is None
        if number % _LOOKED_UP_AT_A_TIME == 0:
            await asyncio.sleep(0)
    sums: Counter[str] = Counter()
    for topic_number in sorted(counts):
        topic = catalog.topic(topic_number)
        if topic is not None:  # else the controller's group, or deleted meanwhile
            name = topic.name if len(sums) < TOPICS_SHOWN_MAX else OTHERS
            sums[name] += counts[topic_number]
    return sums


class _GroupSums:
    """Sums the figures of this node's Raft groups, including the controller's."""

    def __init__(self, controller: Group | None) -> None:
        self.sums: Counter[str] = Counter()
        self._controller = controller
        if controller is not None:
            self.add(controller, _lags(controller))

    def add(self, group: Group, lags: Lags) -> None:
        sums = self.sums
        sums["replicas"] += 1
        sums["leaders"] += group.is_leader
        sums["failed_replicas"] += group.failure is not None
        sums["raft_terms"] += group.term
        sums["awake_groups"] += not group.is_quiesced
        sums["commit_lag_max_entries"] = max(sums["commit_lag_max_entries"], lags[0])
        sums["apply_lag_max_entries"] = max(sums["apply_lag_max_entries"], lags[1])

    def families(self) -> Iterator[Metric]:
        for name, meaning in _GROUP_GAUGES.items():
            yield gauge(name, meaning, self.sums[name])
        if self._controller is not None:
            yield gauge("controller_term", "Raft term of the controller.", self._controller.term)
            yield gauge(
                "controller_leader",
                "1 while this node leads the controller, else 0.",
                self._controller.is_leader,
            )


class _TopicSums:
    """Sums by topic over the replicas here; offsets and bytes only where they are led, so that
    summing over nodes counts each partition once."""

    def __init__(self, cluster: Cluster, catalog: TopicCatalog) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._sums: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def add(self, local: LocalReplica, lags: Lags) -> None:
        figures = stored_figures(local) if local.group.is_leader else {}
        topic = self._catalog.topic(local.topic)
        self.add_figures(_name(self._catalog, local), topic, local.raft, lags, figures)

    def add_figures(
        self, name: str, topic: Topic | None, group: Group, lags: Lags, figures: Mapping[str, int]
    ) -> None:
        if name not in self._sums and len(self._sums) >= TOPICS_SHOWN_MAX:
            name = OTHERS
        sums = self._sums[name]
        sums["replicas"] += 1
        sums["commit_lag_entries"] += lags[0]
        sums["apply_lag_entries"] += lags[1]
        if group.is_leader:
            sums["leaders"] += 1
            factor = 0 if topic is None else topic.replication_factor
            sums["under_replicated_partitions"] += self._cluster.replicas_at_work(group) < factor
            sums.update(figures)

    def families(self) -> Iterator[Metric]:
        for name, meaning in _TOPIC_GAUGES.items():
            by_topic = {topic: sums[name] for topic, sums in self._sums.items()}
            yield gauge(f"topic_{name}", meaning, by_topic, "topic")


def _partitions(groups: Mapping[tuple[str, int], Group]) -> Iterator[Metric]:
    labels = ["topic", "partition"]
    terms = {place: group.term for place, group in groups.items()}
    leads = {place: group.is_leader for place, group in groups.items()}
    yield gauge("partition_term", "Raft term of the partition.", terms, *labels)
    yield gauge(
        "partition_leader", "1 while this node leads the partition, else 0.", leads, *labels
    )


def _name(catalog: TopicCatalog, local: LocalReplica) -> str:
    topic = catalog.topic(local.topic)
    return topic.name if topic else f"#{local.topic}"


def _lags(group: Group) -> Lags:
    committed = group.commit_index
    return max(0, group.last_index - committed), max(0, committed - group.applied_index)

"""Reports the backlogs of subscriptions as metrics.

A node covers the partitions that it leads, so a sum over nodes counts each once. At most
SUBSCRIPTIONS_SHOWN_MAX subscriptions have their own series, and the rest are summed as "(others)".
Above PLACES_MAX a node reports none, because reading them would take too much CPU time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from prometheus_client.core import Metric

from cluster.interfaces import CorruptRow
from node.base.work.runners import PacedItems
from node.delivery.kafka_groups.records import local_readers
from node.partition.accounts.account import Cause
from node.server.observability.families import gauge
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.group_records import group_members
from node.store.metadata.objects.group_summary import monitored_subscriptions
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import GROUPS_TOPIC, SubscriptionKind, Topic
from node.store.replica.local import LocalReplica
from node.store.replica.progress import consumers_of, progress_of
from quorumq.v1.queues_pb2 import MessageAccount

SUBSCRIPTIONS_SHOWN_MAX = 200
PLACES_MAX = 10_000  # pairs of a subscription and a partition
OTHERS = "(others)"

# Named as in SubscriptionPartition of admin.proto.
_SUMS = {
    "backlog_records": "Records that nobody holds or has settled, in partitions led by this node.",
    "leased_records": "Records that consumers hold, in partitions led by this node.",
    "delayed_records": "Records of the backlog that failed or were set aside until a given time.",
    "dead_lettering_records": (
        "Records that were given up and are not in the dead-letter topic yet."
    ),
    # These totals are gauges because they move to another node with the partition's leadership.
    "retention_dropped_records": (
        "Unsettled records that retention has removed, in partitions led by this node."
    ),
    "ttl_dropped_records": "Records whose TTL has passed, in partitions led by this node.",
    "attempt_limit_dropped_records": (
        "Records that have reached the attempt limit, in partitions led by this node."
    ),
}
# Named as in MessageAccount of queues.proto.
_ACCOUNT_SUMS = {
    "received": "Records that the subscription has received, in partitions led by this node.",
    "acknowledged": "Records that were acknowledged or committed, in partitions led by this node.",
    "unaccounted": "Records by which the subscription's counts do not balance. It should be 0.",
}
_FIGURES = _SUMS | {f"{name}_records": meaning for name, meaning in _ACCOUNT_SUMS.items()}
_REMOVED = "Records that left unacknowledged and were not kept, in partitions led by this node."
_DEAD_LETTERED = "Records that were stored as dead letters, from partitions led by this node."
_LAST_REMOVAL = "When a partition led by this node last removed a record for this cause."
_CONSUMERS = (
    "Consumers of the subscription, in the partition led by this node that has most of them; those"
    " of a stream have a partition each. The node that stores a Kafka group reports its members."
)
_POLLED = "Is 1 if a partition led by this node has served a pull from the queue within 5 minutes."
_OLDEST = "Age of the oldest record that is not settled, in partitions led by this node."
_DELAY = "Message TTL of a queue that has a dead-letter exchange and is led by this node."
_GROUPS_PER_TURN = 50

Names = tuple[str, str]  # of the topic and the subscription


class _CauseReading(NamedTuple):
    cause: str
    is_dead_letter: bool
    records: int
    last_at_ms: int


class SubscriptionReading(NamedTuple):
    """Describes a subscription in one partition. `oldest_ms` is None if all is settled."""

    number: int
    name: str
    figures: tuple[int, ...]
    oldest_ms: int | None
    is_polled: bool
    consumers: int | None
    causes: tuple[_CauseReading, ...]


def read_subscriptions(
    catalog: TopicCatalog, topic: Topic, local: LocalReplica
) -> list[SubscriptionReading]:
    readings = []
    for row in monitored_subscriptions(catalog, topic):
        known_id = id_in(local.store.machine, row)
        try:
            progress = progress_of(local, known_id)
        except CorruptRow:
            continue  # until it is repaired
        count = _consumers(local, known_id)
        if not count and local.partition == 0:
            count = len(group_members(catalog, topic, row)) or count
        has_unsettled = progress.backlog_records or progress.oldest_unsettled_ms
        figures = [getattr(progress, name) for name in _SUMS]
        figures += [getattr(progress.account, name) for name in _ACCOUNT_SUMS]
        readings.append(
            SubscriptionReading(
                row.number,
                row.name,
                tuple(figures),
                progress.oldest_unsettled_ms if has_unsettled else None,
                local.is_polled(row.subscription_id),
                count,
                _read_causes(progress.account),
            )
        )
    return readings


def _read_causes(account: MessageAccount) -> tuple[_CauseReading, ...]:
    return tuple(
        _CauseReading(Cause(one.cause).name.lower(), is_dead_letter, one.messages, one.last_at_ms)
        for is_dead_letter, counts in ((False, account.removals), (True, account.dead_letters))
        for one in counts
    )


class SubscriptionSums:
    """Sums the figures of each subscription over the partitions that this node leads."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._sums: dict[Names, list[int]] = {}
        self._consumers: dict[Names, int] = {}
        self._oldest_s: dict[Names, float] = {}
        self._delay_s: dict[Names, float] = {}
        self._polled: dict[Names, int] = {}
        self._removed = Counter[tuple[str, str, str]]()  # by the names and the cause
        self._dead_lettered = Counter[tuple[str, str, str]]()
        self._last_removal_s: dict[tuple[str, str, str], float] = {}
        self._places = 0

    def add(self, local: LocalReplica) -> int:
        """Returns how many subscriptions it has read."""
        topic = self._catalog.topic(local.topic) if local.store.leader_term else None
        if topic is None or self._places > PLACES_MAX:
            return 0
        readings = read_subscriptions(self._catalog, topic, local)
        self.add_readings(topic.name, readings)
        return len(readings)

    async def add_members(self, local: LocalReplica) -> None:
        """Counts the members of the Kafka groups that an internal partition led here holds."""
        groups = self._catalog.internal_topic(GROUPS_TOPIC)
        if not (local.store.leader_term and groups and groups.number == local.topic):
            return
        async for key, readers in PacedItems(local_readers(local), _GROUPS_PER_TURN):
            for topic, ids in readers.items():
                if (topic, key) in self._consumers or len(
                    self._consumers
                ) < SUBSCRIPTIONS_SHOWN_MAX:
                    self._consumers[topic, key] = len(ids)

    def add_readings(
        self, topic: str, readings: Sequence[SubscriptionReading], age_ms: int = 0
    ) -> None:
        """`topic` may be OTHERS, and `age_ms` is the time since the readings were valid."""
        self._places += len(readings)
        for one in readings:
            names = (topic, one.name)
            is_full = names not in self._sums and len(self._sums) >= SUBSCRIPTIONS_SHOWN_MAX
            if is_full or topic == OTHERS:
                names = (OTHERS, OTHERS)
            elif (row := self._catalog.subscription(one.number)) is not None:
                is_queue = row.kind is SubscriptionKind.QUEUE
                delay_ms = settings_with_policies(self._catalog, row).delay_ms if is_queue else None
                if delay_ms is not None:
                    self._delay_s[names] = delay_ms / 1000
            known = self._sums.setdefault(names, [0] * len(_FIGURES))
            for i, figure in enumerate(one.figures):
                known[i] += figure
            oldest_ms = 0 if one.oldest_ms is None else one.oldest_ms + age_ms
            self._oldest_s[names] = max(self._oldest_s.get(names, 0), oldest_ms / 1000)
            if one.is_polled:
                self._polled[names] = 1
            if one.consumers is not None:
                self._consumers[names] = max(self._consumers.get(names, 0), one.consumers)
            for reading in one.causes:
                self._add_cause(names, reading)

    def _add_cause(self, names: Names, reading: _CauseReading) -> None:
        key = (*names, reading.cause)
        if reading.is_dead_letter:
            self._dead_lettered[key] += reading.records
        else:
            self._removed[key] += reading.records
            at_s = reading.last_at_ms / 1000
            self._last_removal_s[key] = max(self._last_removal_s.get(key, 0), at_s)

    def families(self) -> Iterator[Metric]:
        if self._places > PLACES_MAX:
            # Incomplete sums would mislead, so none are reported.
            yield from SubscriptionSums(self._catalog).families()
            return
        labels = ["topic", "subscription"]
        for i, (name, meaning) in enumerate(_FIGURES.items()):
            sums = {names: known[i] for names, known in self._sums.items()}
            yield gauge(f"subscription_{name}", meaning, sums, *labels)
        yield gauge("subscription_oldest_unsettled_seconds", _OLDEST, self._oldest_s, *labels)
        yield gauge("subscription_delay_seconds", _DELAY, self._delay_s, *labels)
        yield gauge("subscription_polled", _POLLED, self._polled, *labels)
        yield gauge("subscription_consumers", _CONSUMERS, self._consumers, *labels)
        labels.append("cause")
        yield gauge("subscription_removed_records", _REMOVED, self._removed, *labels)
        yield gauge(
            "subscription_dead_lettered_records", _DEAD_LETTERED, self._dead_lettered, *labels
        )
        yield gauge(
            "subscription_last_removal_timestamp_seconds",
            _LAST_REMOVAL,
            self._last_removal_s,
            *labels,
        )


def _consumers(local: LocalReplica, subscription_id: str) -> int | None:
    """Returns None for a stream that has never had a consumer, only readers."""
    machine = local.store.machine
    if (queue := machine.queues.get(subscription_id)) is not None:
        return consumers_of(local, queue)
    position = machine.positions.get(subscription_id)
    if position is None or not (position.generation or position.mark):
        return None
    return int(subscription_id in machine.positions.owners)

"""Reports the backlogs of subscriptions as metrics.

A node covers the partitions that it leads, so a sum over nodes counts each once. At most
SUBSCRIPTIONS_SHOWN_MAX subscriptions have their own series, and the rest are summed as "(others)".
Above PLACES_MAX a node reports none, because reading them would take too much CPU time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from prometheus_client.core import Metric

from node.base.work.runners import PacedItems
from node.delivery.kafka_groups.locator import local_readers
from node.delivery.subscriptions.readings import (
    SubscriptionReading,
)
from node.partition.accounts.account import Cause
from node.partition.accounts.balance import Balance
from node.server.observability.families import gauge
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import GROUPS_TOPIC, SubscriptionKind
from node.store.replica.local import LocalReplica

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
_GAUGES = {
    **_SUMS,
    **{f"{name}_records": meaning for name, meaning in _ACCOUNT_SUMS.items()},
    "oldest_unsettled_seconds": (
        "Age of the oldest record that is not settled, in partitions led by this node."
    ),
    "delay_seconds": (
        "Message TTL of a queue that has a dead-letter exchange and is led by this node."
    ),
    "polled": (
        "Is 1 if a partition led by this node has served a pull from the queue within 5 minutes."
    ),
    "consumers": (
        "Consumers of the subscription, in the partition led by this node that has most of them;"
        " those of a stream have a partition each. The node that stores a Kafka group reports its"
        " members."
    ),
}
_CAUSE_GAUGES = {
    "removed_records": (
        "Records that left unacknowledged and were not kept, in partitions led by this node."
    ),
    "dead_lettered_records": (
        "Records that were stored as dead letters, from partitions led by this node."
    ),
    "last_removal_timestamp_seconds": (
        "When a partition led by this node last removed a record for this cause."
    ),
}
_NO_BALANCE = Balance(0, 0, 0, 0, 0, {})
_GROUPS_PER_TURN = 50

Labels = tuple[str, ...]  # the topic, the subscription, and perhaps a cause


class SubscriptionSums:
    """Sums the figures of each subscription over the partitions that this node leads."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._series = {name: defaultdict[Labels, float](int) for name in _GAUGES | _CAUSE_GAUGES}
        self._places = 0

    @property
    def is_overfull(self) -> bool:
        return self._places > PLACES_MAX

    async def add_members(self, local: LocalReplica) -> None:
        """Counts the members of the Kafka groups that an internal partition led here holds."""
        groups = self._catalog.internal_topic(GROUPS_TOPIC)
        if not (local.store.leader_term and groups and groups.number == local.topic):
            return
        consumers = self._series["consumers"]
        async for key, readers in PacedItems(local_readers(local), _GROUPS_PER_TURN):
            for topic, ids in readers.items():
                if (topic, key) in consumers or len(consumers) < SUBSCRIPTIONS_SHOWN_MAX:
                    consumers[topic, key] = len(ids)

    def add(self, topic: str, one: SubscriptionReading, now_ms: int) -> None:
        """Adds a subscription in one partition. `topic` may be OTHERS."""
        self._places += 1
        labels = (topic, one.row.name)
        shown = self._series["backlog_records"]
        if topic == OTHERS or (labels not in shown and len(shown) >= SUBSCRIPTIONS_SHOWN_MAX):
            labels = (OTHERS, OTHERS)
        elif (
            row := self._catalog.subscription(one.row.number)
        ) and row.kind is SubscriptionKind.QUEUE:
            delay_ms = settings_with_policies(self._catalog, row).delay_ms
            if delay_ms is not None:
                self._series["delay_seconds"][labels] = delay_ms / 1000
        for name in _SUMS:
            self._series[name][labels] += getattr(one.progress, name)
        age_ms = 0 if one.oldest_at_ms is None else now_ms - one.oldest_at_ms
        self._raise_to("oldest_unsettled_seconds", labels, age_ms / 1000)
        if one.is_polled:
            self._series["polled"][labels] = 1
        if one.consumers is not None or one.members:
            self._raise_to("consumers", labels, one.consumers or one.members)
        self._add_balance(labels, one.balance or _NO_BALANCE)

    def _add_balance(self, labels: Labels, balance: Balance) -> None:
        for name in _ACCOUNT_SUMS:  # Errors of opposite signs must not cancel out.
            self._series[f"{name}_records"][labels] += abs(getattr(balance, name))
        for (cause, is_dead_letter), (records, at_ms) in sorted(balance.totals.items()):
            with_cause = (*labels, Cause(cause).name.lower())
            if is_dead_letter:
                self._series["dead_lettered_records"][with_cause] += records
            else:
                self._series["removed_records"][with_cause] += records
                self._raise_to("last_removal_timestamp_seconds", with_cause, at_ms / 1000)

    def _raise_to(self, name: str, labels: Labels, value: float) -> None:
        self._series[name][labels] = max(self._series[name][labels], value)

    def families(self) -> Iterator[Metric]:
        for name, meaning in (_GAUGES | _CAUSE_GAUGES).items():
            # Incomplete sums would mislead, so none are reported.
            series: dict[Labels, float] = {} if self.is_overfull else self._series[name]
            cause = ["cause"] if name in _CAUSE_GAUGES else []
            yield gauge(f"subscription_{name}", meaning, series, "topic", "subscription", *cause)

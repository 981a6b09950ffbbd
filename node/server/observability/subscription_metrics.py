"""Reports the backlogs of subscriptions as metrics.

A node covers the partitions that it leads, so a sum over nodes counts each once. The
SUBSCRIPTIONS_SHOWN_MAX subscriptions that most need attention have their own series, and the rest
are summed as "(others)".

To bound the CPU time, only subscription partitions with unsettled records are read after the first
SUBSCRIPTION_PARTITIONS_MAX, and none after EXAMINED_MAX.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from operator import attrgetter

from prometheus_client.core import Metric

from node.base.work.pace import paced
from node.base.work.steps import Steps, slices
from node.delivery.kafka_groups.locator import local_readers
from node.delivery.subscriptions.readings import SubscriptionReading
from node.partition.accounts.account import Cause
from node.partition.accounts.balance import Balance
from node.server.observability.families import gauge
from node.server.observability.selection import OTHERS, most_notable
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import is_inert
from node.store.metadata.objects.group_summary import monitored_subscriptions
from node.store.metadata.policies.active_controls import active_controls
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.read_only import id_in
from node.store.metadata.topics.model import (
    GROUPS_TOPIC,
    Subscription,
    SubscriptionKind,
    Topic,
)
from node.store.replica.local import LocalReplica
from node.store.replica.progress import read_progress

SUBSCRIPTIONS_SHOWN_MAX = 200
SUBSCRIPTION_PARTITIONS_MAX = 10_000
EXAMINED_MAX = 50_000
# Another node may report a group's backlog, which would seem to have no consumer without this
# series. The limit is therefore much higher than that of subscriptions.
GROUPS_SHOWN_MAX = 10_000

# Named as in SubscriptionPartition of admin.proto.
_SUMS = {
    "backlog_records": "Records that nobody holds or has settled, in partitions led by this node.",
    "leased_records": "Records that consumers hold, in partitions led by this node.",
    "delayed_records": "Records of the backlog that failed or were set aside until a given time.",
    "dead_lettering_records": (
        "Dead letters that are on their way to their target, or that the queue keeps."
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
        "Time for which the oldest unsettled record has been due, in partitions led by this node."
    ),
    "delay_seconds": (
        "Message TTL of a queue that has a dead-letter exchange and is led by this node."
    ),
    "passive": "Is 1 if the topic is read-only or an inert copy, so that no consumer is expected.",
    "paused": "Is 1 while the subscription is paused.",
    "rate_limit_per_second": "The subscription's limit of deliveries, over all nodes.",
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
# A subscription partition without unsettled records adds to these too, so they are wrong unless all
# are read.
_TOTALS = {
    *(name for name in _SUMS if name.endswith("dropped_records")),
    *(f"{name}_records" for name in _ACCOUNT_SUMS),
    *_CAUSE_GAUGES,
}
_NO_BALANCE = Balance(0, 0, 0, 0, 0, {})
_READINGS_PER_STEP = 100

Labels = tuple[str, ...]  # the topic, the subscription, and perhaps a cause


class SubscriptionSums:
    """Sums the figures of each subscription over the partitions that this node leads.

    An instance serves one scrape. For each partition, the caller reads the subscriptions that
    `rows_to_read` selects and passes them to `add`. It then calls `sum_up`, and last `families`.
    The caller can pause the methods that return Steps.
    """

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        # The results, by metric name and labels.
        self._series = {name: defaultdict[Labels, float](int) for name in _GAUGES | _CAUSE_GAUGES}
        self._readings = defaultdict[Labels, list[SubscriptionReading]](list)  # one per partition
        self._members: dict[Labels, int] = {}  # The size of each Kafka group, by topic and group.
        self._passive_topics: set[str] = set()  # Read-only topics and copies, without consumers.
        self._examined = 0  # How many subscription partitions have been examined.
        self._is_complete = True  # False once SUBSCRIPTION_PARTITIONS_MAX is exceeded.

    def rows_to_read(self, topic: Topic, local: LocalReplica) -> Steps[Sequence[Subscription]]:
        """Returns the subscriptions to read in a partition that this node leads."""
        rows = monitored_subscriptions(self._catalog, topic)
        machine = local.store.machine
        if self._examined + len(rows) <= SUBSCRIPTION_PARTITIONS_MAX:
            self._examined += len(rows)
            return rows
        self._is_complete = False
        is_empty = machine.first_offset == machine.next_offset
        if is_empty or self._examined >= EXAMINED_MAX:
            return []
        self._examined += len(rows)
        unsettled = []
        for row in rows:
            progress = read_progress(machine, id_in(machine, row))
            if progress.oldest_offset is not None or progress.dead_lettering_records:
                unsettled.append(row)
            yield
        return unsettled

    async def add_members(self, local: LocalReplica) -> None:
        """Counts the members of the Kafka groups that an internal partition led here holds."""
        groups_topic = self._catalog.internal_topic(GROUPS_TOPIC)
        if not (local.store.leader_term and groups_topic and groups_topic.number == local.topic):
            return
        async for group_key, readers in paced(local_readers(local)):
            for topic, member_ids in readers.items():
                if len(self._members) < GROUPS_SHOWN_MAX:
                    self._members[topic, group_key] = len(member_ids)

    def add(self, name: str, topic: Topic, readings: Sequence[SubscriptionReading]) -> None:
        """Adds the subscriptions of one partition. `name` is that of the topic, or OTHERS."""
        for reading in readings:
            self._readings[name, reading.row.name].append(reading)
        if is_inert(topic) or (self._catalog.mirrors and self._catalog.why_read_only(topic)):
            self._passive_topics.add(name)

    def sum_up(self, now_ms: int) -> Steps[None]:
        """Chooses the subscriptions to show and computes the series, after the last `add`."""
        scores = {}
        for some in slices(list(self._readings), _READINGS_PER_STEP):
            for labels in some:
                topic, _ = labels
                if topic != OTHERS:
                    scores[labels] = self._scores(labels, self._readings[labels], now_ms)
            yield
        shown = yield from most_notable(scores, SUBSCRIPTIONS_SHOWN_MAX)
        self._series["consumers"].update(self._members)
        others: list[SubscriptionReading] = []
        for labels, readings in self._readings.items():
            if labels in shown:
                self._add_settings(labels, readings[0].row, now_ms)
                yield from self._add_readings(labels, readings, now_ms)
            else:
                others += readings
        yield from self._add_readings((OTHERS, OTHERS), others, now_ms)

    def _scores(
        self, labels: Labels, readings: list[SubscriptionReading], now_ms: int
    ) -> tuple[int, ...]:
        """Returns a subscription's scores, each of which `most_notable` ranks separately.

        Every alert's condition has a score, so that the worst cases of each get their own series.
        """
        backlog = 0
        age_ms = 0
        waiting_dead_letters = 0
        unaccounted = 0
        removed_at_ms = 0
        is_consumed = labels in self._members
        for reading in readings:
            balance = reading.balance or _NO_BALANCE
            backlog += reading.progress.backlog_records
            waiting_dead_letters += reading.progress.dead_lettering_records
            unaccounted += abs(balance.unaccounted)
            is_consumed |= bool(reading.consumers or reading.members or reading.is_polled)
            if reading.oldest_at_ms is not None:
                age_ms = max(age_ms, now_ms - reading.oldest_at_ms)
            for _, at_ms in balance.totals.values():
                removed_at_ms = max(removed_at_ms, at_ms)
        is_unattended = backlog > 0 and not is_consumed
        topic, _ = labels
        is_stuck = is_unattended and not self._waits_on_purpose(topic, readings[0].row, age_ms)
        stuck_backlog = backlog if is_stuck else 0
        stuck_age_ms = age_ms if is_stuck else 0
        attended_age_ms = 0 if is_unattended else age_ms
        has_controls = active_controls(self._catalog, readings[0].row, now_ms) is not None
        return (
            stuck_backlog,
            stuck_age_ms,
            attended_age_ms,
            backlog,
            waiting_dead_letters,
            unaccounted,
            removed_at_ms,
            is_consumed,
            has_controls,
        )

    def _waits_on_purpose(self, topic: str, row: Subscription, age_ms: int) -> bool:
        """A backlog needs no consumer in a passive topic or a delay queue."""
        return topic in self._passive_topics or age_ms < (self._delay_ms(row) or 0)

    def _delay_ms(self, row: Subscription) -> int | None:
        if row.kind is not SubscriptionKind.QUEUE:
            return None
        return settings_with_policies(self._catalog, row).delay_ms

    def _add_settings(self, labels: Labels, row: Subscription, now_ms: int) -> None:
        if (controls := active_controls(self._catalog, row, now_ms)) is not None:
            if controls.paused:
                self._series["paused"][labels] = 1
            if controls.rate_limit:
                per_second = controls.rate_limit * 1000 / controls.rate_period_ms
                self._series["rate_limit_per_second"][labels] = per_second
        if (delay_ms := self._delay_ms(row)) is not None:
            self._series["delay_seconds"][labels] = delay_ms / 1000
        topic, _ = labels
        if topic in self._passive_topics:
            self._series["passive"][labels] = 1

    def _add_readings(
        self, labels: Labels, readings: list[SubscriptionReading], now_ms: int
    ) -> Steps[None]:
        """Sums one figure of many readings at a time, because OTHERS may have thousands."""
        for some in slices(readings, _READINGS_PER_STEP):
            progresses = [one.progress for one in some]
            for name in _SUMS:
                self._series[name][labels] += sum(map(attrgetter(name), progresses))
            ages_ms = [now_ms - one.oldest_at_ms for one in some if one.oldest_at_ms is not None]
            self._raise_to("oldest_unsettled_seconds", labels, max(ages_ms, default=0) / 1000)
            if any(one.is_polled for one in some):
                self._series["polled"][labels] = 1
            if counted := [one for one in some if one.consumers is not None or one.members]:
                consumers = max(one.consumers or one.members for one in counted)
                self._raise_to("consumers", labels, consumers)
            balances = [one.balance for one in some if one.balance is not None]
            for name in _ACCOUNT_SUMS:  # Errors of opposite signs must not cancel out.
                figures = map(attrgetter(name), balances)
                self._series[f"{name}_records"][labels] += sum(map(abs, figures))
            for balance in balances:
                self._add_causes(labels, balance)
            yield

    def _add_causes(self, labels: Labels, balance: Balance) -> None:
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
            is_known = self._is_complete or name not in _TOTALS
            series: dict[Labels, float] = self._series[name] if is_known else {}
            cause = ["cause"] if name in _CAUSE_GAUGES else []
            yield gauge(f"subscription_{name}", meaning, series, "topic", "subscription", *cause)

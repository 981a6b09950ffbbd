"""Turns the sample of all partitions into the history's figures of topics and subscriptions.

HistoryRecorder reads them once per time slot, as a *point* whose figures are grouped by *scope*:
the cluster, a topic or a subscription (see points.py). A missing scope means zeros, unless the
point's `omits_topics`, `omits_subscriptions` or `has_all_rates` says that scopes were left out.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Mapping, Sequence
from math import inf
from operator import attrgetter

from node.api.admin.cluster_sample import ClusterSample
from node.api.admin.history import points
from node.api.admin.history.points import UNKNOWN
from node.api.admin.statistics import AdminStatistics
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.topics.model import Subscription
from node.v1 import monitoring_pb2 as own

# A unit of cost takes about 25 µs, so a cluster spends 0.5 % of one core on these samples.
_PAUSE_S_PER_COST = 0.005
_PAUSE_S_MAX = 300.0
_SAMPLE_WAIT_S = 2.0
_TOTALS = ("backlog_records", "leased_records", "stored_bytes")
_AGE = "oldest_unsettled_ms"
SUBSCRIPTION_FIGURES = ("backlog_records", "leased_records", "failing_records", _AGE)
TOPIC_RATE = "produce_records_per_s"
_FLOW_COUNTS = (
    "received_records",
    "acknowledged_records",
    "dead_lettered_records",
    "removed_records",
)
SUBSCRIPTION_RATES = tuple(f"{name}_per_s" for name in _FLOW_COUNTS)
_flow_counts_of = attrgetter(*_FLOW_COUNTS)

_Names = tuple[str, str]  # a topic, and one of its subscriptions or ""
_Counts = Mapping[_Names, tuple[int, ...] | None]  # None if partitions are missing
_Rates = dict[_Names, dict[str, float]]
# The catalog's version, and each member's id with its count of changes to partitions.
_ChangeCounts = tuple[int, list[tuple[int, int]]]


class BacklogMeter:
    """Samples the partitions only if one of them has changed, and repeats its figures otherwise.

    It also repeats them during a pause after each sample, which grows with the sample's cost.
    """

    def __init__(self, catalog: TopicCatalog, statistics: AdminStatistics) -> None:
        self._catalog = catalog
        self._statistics = statistics
        self._now = asyncio.get_running_loop().time
        self._point = _unknown_point()  # the figures of the latest sample
        self._taken_at = -inf  # the loop time of that sample
        self._renew_at = -inf  # the earliest time for the next sample
        # The changes that the sample fully reflects, or None if it may have missed some.
        self._sampled_changes: _ChangeCounts | None = None
        # The cumulative counts at `_counted_at`, for computing rates.
        self._topic_counts: _Counts = {}  # the appended records
        self._subscription_counts: _Counts = {}  # in the order of _FLOW_COUNTS
        self._counted_at = -inf

    async def read(self, members: Sequence[own.MemberActivity]) -> own.HistoryPoint:
        """Returns a new point. The caller adds its slot, and the nodes' rates and latencies."""
        now = self._now()
        changes = self._catalog.version, [(member.node_id, member.progress) for member in members]
        if changes == self._sampled_changes:
            self._note_no_traffic(now)
        elif now >= self._renew_at:
            await self._renew([member.node_id for member in members], changes)
        else:
            _forget_zeros(self._point)
        point = own.HistoryPoint()
        point.CopyFrom(self._point)
        # The oldest unsettled records have grown older since the sample was taken.
        for figures in point.scopes.values():
            if figures.values.get(_AGE, 0) > 0:
                figures.values[_AGE] += 1000 * max(0.0, now - self._taken_at)
        return point

    async def _renew(self, node_ids: Sequence[int], changes: _ChangeCounts) -> None:
        """Replaces `_point` with the figures of a new sample, or with unknown ones on failure."""
        began_at = self._now()
        try:
            sample, taken_at, _ = await self._statistics.sample(node_ids, Deadline(_SAMPLE_WAIT_S))
        except RequestRefused:
            self._point = _unknown_point()
            self._sampled_changes = None
            return
        if taken_at == self._taken_at:  # The statistics have returned the same cached sample.
            return
        point = own.HistoryPoint()
        is_partial = sample.totals.unreported_partitions > 0
        for name in _TOTALS:
            value = UNKNOWN if is_partial else getattr(sample.totals, name)
            point.scopes[points.CLUSTER].values[name] = value
        await self._add_subscriptions(point, sample)
        elapsed_s = taken_at - self._counted_at
        self._counted_at = taken_at
        await self._add_topic_rates(point, sample, elapsed_s)
        await self._add_subscription_rates(point, sample, elapsed_s)
        self._point = point
        self._taken_at = taken_at
        self._renew_at = taken_at + min(_PAUSE_S_MAX, sample.cost * _PAUSE_S_PER_COST)
        # A sample that other callers have begun earlier may lack the latest changes.
        is_up_to_date = taken_at >= began_at and not sample.has_unread
        self._sampled_changes = changes if is_up_to_date else None

    async def _add_subscriptions(self, point: own.HistoryPoint, sample: ClusterSample) -> None:
        """Adds up to SUBSCRIPTIONS_MAX subscriptions that may have unsettled records. The sample
        lists those with failures first, and the others by backlog."""
        point.omits_subscriptions = sample.omitted > 0
        room = points.SUBSCRIPTIONS_MAX
        async for figures in paced(sample.subscriptions):
            if not (figures.is_partial or figures.backlog_records or figures.leased_records):
                continue
            if not room:
                point.omits_subscriptions = True
                return
            if row := self._subscription(figures.topic, figures.name):
                room -= 1
                values = point.scopes[f"{points.SUBSCRIPTION}{row.number}"].values
                for name in SUBSCRIPTION_FIGURES:
                    value = UNKNOWN if figures.is_partial else getattr(figures, name)
                    if value:
                        values[name] = value

    async def _add_topic_rates(
        self, point: own.HistoryPoint, sample: ClusterSample, elapsed_s: float
    ) -> None:
        appended: dict[_Names, tuple[int, ...] | None] = {}
        async for figures in paced(sample.topics):
            is_complete = figures.reported_partitions == figures.partitions
            appended[figures.name, ""] = (figures.appended_records,) if is_complete else None
        rates = await _rates(appended, self._topic_counts, (TOPIC_RATE,), elapsed_s)
        self._topic_counts = appended
        point.omits_topics = len(rates) > points.TOPICS_MAX or sample.omitted > 0
        for name, _ in _busiest(rates, points.TOPICS_MAX):
            if topic := self._catalog.topic_by_name(name):
                point.scopes[f"{points.TOPIC}{topic.number}"].values.update(rates[name, ""])

    async def _add_subscription_rates(
        self, point: own.HistoryPoint, sample: ClusterSample, elapsed_s: float
    ) -> None:
        counts = {
            (figures.topic, figures.name): None if figures.is_partial else _flow_counts_of(figures)
            async for figures in paced(sample.subscriptions)
        }
        rates = await _rates(counts, self._subscription_counts, SUBSCRIPTION_RATES, elapsed_s)
        self._subscription_counts = counts
        point.has_all_rates = len(rates) <= points.SUBSCRIPTIONS_MAX and not sample.omitted
        for names in _busiest(rates, points.SUBSCRIPTIONS_MAX):
            if row := self._subscription(*names):
                point.scopes[f"{points.RATES}{row.number}"].values.update(rates[names])

    def _subscription(self, topic_name: str, name: str) -> Subscription | None:
        topic = self._catalog.topic_by_name(topic_name)
        return None if topic is None else self._catalog.subscription_by_name(topic.number, name)

    def _note_no_traffic(self, now: float) -> None:
        """Sets all rates to 0, by removing their scopes and declaring that none is omitted."""
        self._counted_at = now
        self._point.omits_topics = False
        self._point.has_all_rates = True
        for scope in list(self._point.scopes):
            if scope.startswith((points.TOPIC, points.RATES)):
                del self._point.scopes[scope]


async def _rates(now: _Counts, before: _Counts, series: Sequence[str], seconds: float) -> _Rates:
    """Returns the change per second of each count that has changed. `series` names the rates.
    A rate is UNKNOWN if either count is missing, or if the count has fallen."""
    rates: _Rates = {}
    async for names, counts in paced(list(now.items())):
        earlier = before.get(names)
        if counts is None or earlier is None or seconds <= 0:
            rates[names] = dict.fromkeys(series, UNKNOWN)
        elif counts != earlier:
            rates[names] = {
                name: (new - old) / seconds if new > old else UNKNOWN
                for name, new, old in zip(series, counts, earlier, strict=True)
                if new != old
            }
    return rates


def _busiest(rates: _Rates, count: int) -> list[_Names]:
    return heapq.nlargest(count, rates, key=lambda names: max(rates[names].values()))


def _forget_zeros(point: own.HistoryPoint) -> None:
    """Keeps a repeated sample from claiming that nothing has happened since it was taken."""
    point.omits_topics = True
    point.omits_subscriptions = True
    point.has_all_rates = False
    totals = point.scopes[points.CLUSTER].values
    for name in _TOTALS:
        totals[name] = totals[name] or UNKNOWN


def _unknown_point() -> own.HistoryPoint:
    point = own.HistoryPoint(omits_topics=True, omits_subscriptions=True)
    point.scopes[points.CLUSTER].values.update(dict.fromkeys(_TOTALS, UNKNOWN))
    return point

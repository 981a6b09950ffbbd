"""Turns the sample of all partitions into the figures of topics and subscriptions."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Sequence
from math import inf

from node.api.admin.cluster_sample import ITEMS_PER_TURN, ClusterSample
from node.api.admin.history import points
from node.api.admin.history.points import UNKNOWN
from node.api.admin.statistics import AdminStatistics
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import PacedItems
from node.store.metadata.catalog import TopicCatalog
from node.v1 import monitoring_pb2 as own

# A unit of cost takes about 25 µs, so a cluster spends 0.5 % of one core on these samples.
_PAUSE_S_PER_COST, _PAUSE_S_MAX = 0.005, 300.0
_SAMPLE_WAIT_S = 2.0
_TOTALS = ("backlog_records", "leased_records", "stored_bytes")
_AGE = "oldest_unsettled_ms"
_SUBSCRIPTION_FIGURES = ("backlog_records", "leased_records", "failing_records", _AGE)
TOPIC_RATE = "produce_records_per_s"


class BacklogMeter:
    """Samples the partitions only if one of them has changed, and repeats its figures otherwise."""

    def __init__(self, catalog: TopicCatalog, statistics: AdminStatistics) -> None:
        self._catalog = catalog
        self._statistics = statistics
        self._now = asyncio.get_running_loop().time
        self._point = _unknown_point()
        self._taken_at = self._renew_at = -inf
        self._covered: object = None  # The cluster was in this state before the sample.
        self._appended: dict[str, int] = {}  # by topic
        self._appended_at = -inf

    async def read(self, members: Sequence[own.MemberActivity]) -> own.HistoryPoint:
        """Returns a new point without a slot, rates of nodes and latencies."""
        now = self._now()
        state = self._catalog.version, [(one.node_id, one.progress) for one in members]
        if state == self._covered:
            self._appended_at, self._point.omits_topics = now, False
            for scope in [one for one in self._point.scopes if one.startswith(points.TOPIC)]:
                del self._point.scopes[scope]
        elif now >= self._renew_at:
            await self._renew([one.node_id for one in members], state)
        point = own.HistoryPoint()
        point.CopyFrom(self._point)
        for figures in point.scopes.values():
            if figures.values.get(_AGE, 0) > 0:
                figures.values[_AGE] += 1000 * max(0.0, now - self._taken_at)
        return point

    async def _renew(self, node_ids: Sequence[int], state: object) -> None:
        began_at = self._now()
        try:
            sample, taken_at, _ = await self._statistics.sample(node_ids, Deadline(_SAMPLE_WAIT_S))
        except RequestRefused:
            self._point, self._covered = _unknown_point(), None
            return
        if taken_at == self._taken_at:
            return
        point, is_partial = own.HistoryPoint(), sample.totals.unreported_partitions > 0
        for name in _TOTALS:
            value = UNKNOWN if is_partial else getattr(sample.totals, name)
            point.scopes[points.CLUSTER].values[name] = value
        await self._add_subscriptions(point, sample)
        await self._add_topics(point, sample, taken_at)
        self._point, self._taken_at = point, taken_at
        self._renew_at = taken_at + min(_PAUSE_S_MAX, sample.cost * _PAUSE_S_PER_COST)
        # A sample that other callers have begun earlier may lack the latest changes.
        self._covered = state if taken_at >= began_at and not sample.has_unread else None

    async def _add_subscriptions(self, point: own.HistoryPoint, sample: ClusterSample) -> None:
        """The sample lists those with failures first, and then by backlog."""
        room = points.SUBSCRIPTIONS_MAX
        async for one in PacedItems(sample.subscriptions, ITEMS_PER_TURN):
            if not (one.is_partial or one.backlog_records or one.leased_records):
                continue
            if not room:
                point.omits_subscriptions = True
                return
            topic = self._catalog.topic_by_name(one.topic)
            if topic and (row := self._catalog.subscription_by_name(topic.number, one.name)):
                room -= 1
                values = point.scopes[f"{points.SUBSCRIPTION}{row.number}"].values
                for name in _SUBSCRIPTION_FIGURES:
                    if value := UNKNOWN if one.is_partial else getattr(one, name):
                        values[name] = value

    async def _add_topics(
        self, point: own.HistoryPoint, sample: ClusterSample, taken_at: float
    ) -> None:
        before, seconds = self._appended, taken_at - self._appended_at
        self._appended, self._appended_at = {}, taken_at
        rates: dict[str, float] = {}
        async for one in PacedItems(sample.topics, ITEMS_PER_TURN):
            if one.reported_partitions == one.partitions:
                self._appended[one.name] = one.appended_records
            added = self._appended.get(one.name, -inf) - before.get(one.name, inf)
            if added:
                rates[one.name] = added / seconds if added > 0 and seconds > 0 else UNKNOWN
        point.omits_topics = len(rates) > points.TOPICS_MAX
        for name in heapq.nlargest(points.TOPICS_MAX, rates, key=rates.__getitem__):
            if topic := self._catalog.topic_by_name(name):
                point.scopes[f"{points.TOPIC}{topic.number}"].values[TOPIC_RATE] = rates[name]


def _unknown_point() -> own.HistoryPoint:
    point = own.HistoryPoint(omits_topics=True, omits_subscriptions=True)
    point.scopes[points.CLUSTER].values.update(dict.fromkeys(_TOTALS, UNKNOWN))
    return point

"""Implements GetStatisticsHistory, which turns stored points (see points.py) into time series.

A *point* has the figures of one time *slot*, grouped by *scope*: the cluster, a node, a topic or a
subscription. The FINE tier has an hour of short slots, and the COARSE tier a day of longer ones.
A figure that a scope lacks is 0, and one that could not be measured is UNKNOWN.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial

from cluster.api import Cluster
from node.api.admin.history import points
from node.api.admin.history.backlogs import SUBSCRIPTION_FIGURES, SUBSCRIPTION_RATES, TOPIC_RATE
from node.api.admin.history.points import COARSE, FINE, UNKNOWN
from node.api.admin.history.recorder import HistoryRecorder
from node.api.admin.statistics import AdminStatistics
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import bad_request, check_within
from node.base.work.pace import pause_if_due
from node.store.metadata.partition_router import PartitionRouter, full_name
from node.v1.monitoring_pb2 import HistoryPoint
from quorumq.v1 import admin_pb2 as pb

RANGE_MS = FINE.step_ms * FINE.length
RANGE_MS_MAX = COARSE.step_ms * COARSE.length
VALUES_MAX = 360  # in a series; beyond that, each value combines several slots

_FETCH_TIMEOUT_S = 4.0
_SUMMED = ("backlog_records", "leased_records")

# Returns the figures of a point that a request asks for, or None if the point lacks them.
Selection = Callable[[HistoryPoint], Mapping[str, float] | None]


class _SeriesTable:
    """Builds a series for each figure. All have one value for each time step added so far."""

    def __init__(self) -> None:
        self.series: dict[str, list[float]] = {}
        self.is_recorded: list[bool] = []  # whether each step had any point

    def add_step(self, slot_figures: list[Mapping[str, float]]) -> None:
        """Appends to each series one value, which combines the figures of the step's slots."""
        names = {name for figures in slot_figures for name in figures}
        for name in names - self.series.keys():  # A new series needs values for the earlier steps.
            self.series[name] = [0.0 if recorded else UNKNOWN for recorded in self.is_recorded]
        for name, values in self.series.items():
            slot_values = [figures.get(name, 0.0) for figures in slot_figures]
            values.append(points.combined(name, slot_values))
        self.is_recorded.append(bool(slot_figures))


class AdminHistory:
    """Serves the history, filtered by the caller's current rights.

    Points name topics and subscriptions by number, so a reused name inherits no figures.
    """

    def __init__(
        self, cluster: Cluster, router: PartitionRouter, statistics: AdminStatistics
    ) -> None:
        self._time = cluster.time
        self._catalog = router.catalog
        self._store = statistics.history
        self.recorder = HistoryRecorder(cluster, router, statistics, self._store)

    async def get_statistics_history(
        self, request: pb.GetStatisticsHistoryRequest, call: Call
    ) -> pb.GetStatisticsHistoryResponse:
        _check(request)
        now_ms = self._time.now_ms()
        end_ms = min(request.end_ms or now_ms, now_ms)
        begin_ms = max(end_ms - (request.range_ms or RANGE_MS), now_ms - RANGE_MS_MAX)
        tier = FINE if begin_ms >= now_ms - RANGE_MS else COARSE
        slots = range(begin_ms // tier.step_ms, end_ms // tier.step_ms)
        slots_per_value = max(1, (len(slots) + VALUES_MAX - 1) // VALUES_MAX)
        response = pb.GetStatisticsHistoryResponse(
            start_ms=(slots.start + slots_per_value) * tier.step_ms,
            step_ms=slots_per_value * tier.step_ms,
            now_ms=now_ms,
        )
        if (select := self._selection(request, call)) is None:
            return response
        timeout_s = min(_FETCH_TIMEOUT_S, Deadline.of(call).left_s() / 2)
        await self._store.fetch(tier, slots, Deadline(timeout_s))
        table = _SeriesTable()
        for first in range(0, len(slots), slots_per_value):
            step_slots = slots[first : first + slots_per_value]
            stored = (self._store.get(tier, slot) for slot in step_slots)
            selected = (select(point) for point in stored if point is not None)
            table.add_step([figures for figures in selected if figures is not None])
            await pause_if_due()
        response.is_recorded.extend(table.is_recorded)
        for name in sorted(table.series):
            response.series.add(name=name, values=table.series[name])
        return response

    def _selection(self, request: pb.GetStatisticsHistoryRequest, call: Call) -> Selection | None:
        """Returns the function that picks the requested figures from a point, or None if the
        resource does not exist or the caller may not describe it."""
        if not request.topic:
            if call.may_list(None):  # The caller may describe the whole cluster.
                scope = f"{points.NODE}{request.node_id}" if request.node_id else points.CLUSTER
                return partial(_figures, scope=scope)
            return None if request.node_id else self._sums(call, None)
        if (topic := self._catalog.topic_by_name(full_name(request.topic))) is None:
            return None
        if request.subscription:
            row = self._catalog.subscription_by_name(topic.number, request.subscription)
            if row is None or not call.may_list(topic.name, row.name):
                return None
            return _since(row.created_at_ms, partial(_subscription_figures, number=row.number))
        if not call.may_list(topic.name):
            return None
        sums = self._sums(call, topic.number)
        scope = f"{points.TOPIC}{topic.number}"
        if not call.may_list(topic.name, ""):  # The right is only on some of its subscriptions.
            return _since(topic.created_at_ms, sums)

        def select(point: HistoryPoint) -> Mapping[str, float]:
            rates = _figures(point, scope)
            if rates is None:
                rates = {TOPIC_RATE: UNKNOWN}
            backlogs = sums(point) or {}
            return {**backlogs, **rates}

        return _since(topic.created_at_ms, select)

    def _sums(self, call: Call, topic_number: int | None) -> Selection:
        """Adds up the recorded subscriptions that the caller may describe, in one topic or all."""

        @cache
        def is_included(scope: str) -> bool:
            if not scope.startswith(points.SUBSCRIPTION):
                return False
            row = self._catalog.subscription(int(scope.removeprefix(points.SUBSCRIPTION)))
            if row is None or topic_number not in (None, row.topic):
                return False
            topic = self._catalog.topic(row.topic)
            return topic is not None and call.may_list(topic.name, row.name)

        def select(point: HistoryPoint) -> Mapping[str, float]:
            rows = [point.scopes[scope].values for scope in filter(is_included, point.scopes)]
            sums = {}
            for name in _SUMMED:
                values = [row.get(name, 0.0) for row in rows]
                is_unknown = UNKNOWN in values or (point.omits_subscriptions and not rows)
                sums[name] = UNKNOWN if is_unknown else sum(values)
            return sums

        return select


def _figures(point: HistoryPoint, scope: str) -> Mapping[str, float] | None:
    """Returns None if the point has left the scope out, and no figures if they were all 0."""
    if scope in point.scopes:
        return dict(point.scopes[scope].values)
    return None if points.is_omitted(point, scope) else {}


def _subscription_figures(point: HistoryPoint, number: int) -> Mapping[str, float]:
    levels = _figures(point, f"{points.SUBSCRIPTION}{number}")
    if levels is None:
        levels = dict.fromkeys(SUBSCRIPTION_FIGURES, UNKNOWN)
    rates = _figures(point, f"{points.RATES}{number}")
    if rates is None:
        rates = dict.fromkeys(SUBSCRIPTION_RATES, UNKNOWN)
    return {**levels, **rates}


def _since(created_at_ms: int, select: Selection) -> Selection:
    """Leaves a gap, instead of zeros, for the time before something existed."""

    def select_if_created(point: HistoryPoint) -> Mapping[str, float] | None:
        slot_end_ms = (point.slot + 1) * point.step_ms
        return select(point) if slot_end_ms > created_at_ms else None

    return select_if_created


def _check(request: pb.GetStatisticsHistoryRequest) -> None:
    check_within("range_ms", request.range_ms, 0, RANGE_MS_MAX)
    if request.end_ms < 0:
        raise bad_request("end_ms", "is negative")
    if request.subscription and not request.topic:
        raise bad_request("topic", "is required with a subscription")
    if request.node_id and request.topic:
        raise bad_request("node_id", "cannot be combined with a topic")

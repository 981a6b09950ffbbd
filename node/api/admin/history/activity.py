"""Turns the counters of members into the rates and latencies of one point."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import zip_longest

from node.api.admin.history.points import UNKNOWN
from node.api.admin.statistics import AdminStatistics
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

_COUNTERS = (
    *("produce_records", "produce_bytes", "delivered_records", "acknowledged_records"),
    *("read_records", "failed_records", "dead_letters"),
    *("dead_lettered_records", "removed_records"),
)
_HISTOGRAMS = ("produce_latency", "delivery_latency", "loop_delay")
_QUANTILES = {"p50_ms": 0.5, "p99_ms": 0.99}


class ActivityMeter:
    """Reports what this member has done since the previous slot.

    Each member keeps its own last reading, so any node can take the recording over without a gap.
    """

    def __init__(self, statistics: AdminStatistics) -> None:
        self._statistics = statistics
        self._reading = pb.NodeStatistics()
        self._slot = -1
        self._activity = own.MemberActivity()

    async def read(self, request: own.HistorySlots) -> own.MemberActivity:
        now = await self._statistics.own_counters()
        if request.slots[0] != self._slot:
            self._activity = _difference(now, self._reading)
            self._activity.progress = self._statistics.counters.partition_changes
            self._slot, self._reading = request.slots[0], now
        return self._activity


def _difference(now: pb.NodeStatistics, before: pb.NodeStatistics) -> own.MemberActivity:
    activity = own.MemberActivity(node_id=now.node_id)
    seconds, earlier = max(1, now.uptime_ms - before.uptime_ms) / 1000, _totals(before)
    for name, total in _totals(now).items():
        activity.sums[f"{name}_per_s"] = (total - earlier.get(name, 0)) / seconds
    for one in now.protocols:
        activity.sums[f"{one.protocol}_connections"] = one.connections
    for name in _HISTOGRAMS:
        histogram = getattr(now, name)
        counts = zip_longest(histogram.counts, getattr(before, name).counts, fillvalue=0)
        activity.histograms[name].bounds_seconds.extend(histogram.bounds_seconds)
        activity.histograms[name].counts.extend(new - old for new, old in counts)
    return activity


def _totals(reading: pb.NodeStatistics) -> dict[str, int]:
    totals = {name: reading.counters.get(name, 0) for name in _COUNTERS}
    totals["errors"] = sum(reading.errors.values())
    for one in reading.protocols:
        totals[f"{one.protocol}_requests"] = sum(one.requests.values())
        totals[f"{one.protocol}_errors"] = sum(one.errors.values())
    return totals


def figures_of(members: Sequence[own.MemberActivity]) -> dict[str, float]:
    """Adds up the workers of a node, or all members."""
    sums = Counter[str]()
    for member in members:
        sums.update(member.sums)
    figures: dict[str, float] = {name: value for name, value in sums.items() if value}
    for name in _HISTOGRAMS:
        histograms = [member.histograms[name] for member in members]
        counts = list(map(sum, zip_longest(*(one.counts for one in histograms), fillvalue=0)))
        for suffix, share in _QUANTILES.items():
            figures[f"{name}_{suffix}"] = _quantile_ms(histograms[0].bounds_seconds, counts, share)
    return figures


def _quantile_ms(bounds_s: Iterable[float], counts: Sequence[int], share: float) -> float:
    """Interpolates within a bucket, as Prometheus and the console do."""
    if not (rank := share * sum(counts)):
        return UNKNOWN
    lower_s = 0.0
    for upper_s, count in zip(bounds_s, counts, strict=False):
        if rank <= count:
            return 1000 * (lower_s + (upper_s - lower_s) * rank / count)
        lower_s, rank = upper_s, rank - count
    return 1000 * lower_s

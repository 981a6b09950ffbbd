"""Records one point of the whole cluster's history in each slot of ten seconds.

Rates and latencies come from the counters of the members (the worker processes of all nodes), and
backlogs from BacklogMeter. These FINE points are rolled up into one COARSE point per minute.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import NoReturn

from cluster.api import Cluster, peer_method
from cluster.controller.model import Member
from node.api.admin.history.backlogs import BacklogMeter
from node.api.admin.history.points import CLUSTER, COARSE, FINE, NODE, UNKNOWN, rolled_up
from node.api.admin.history.store import HistoryStore
from node.api.admin.statistics import AdminStatistics
from node.base.rpc.fan_out import ask_each
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.workers import by_node
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

logger = logging.getLogger(__name__)

_ACTIVITY = peer_method("history.activity", own.HistorySlots, own.MemberActivity)
_ANSWER_TIMEOUT_S = 1.0
_STANDBY_S = 3.0  # how long a node waits for each lower node to record a slot
_STANDBY_RANK_MAX = 2
_FINE_PER_COARSE = COARSE.step_ms // FINE.step_ms

_COUNTERS = (
    *("produce_records", "produce_bytes", "delivered_records", "acknowledged_records"),
    *("read_records", "failed_records", "dead_letters"),
    *("dead_lettered_records", "removed_records"),
)
_HISTOGRAMS = ("produce_latency", "delivery_latency", "loop_delay")
_QUANTILES = {"p50_ms": 0.5, "p99_ms": 0.99}


@dataclass(eq=False, repr=False)
class HistoryRecorder:
    """The lowest node records each slot when it ends, and the others do so if no point arrives.

    This needs no leader, so the history continues while the cluster has lost its majority.
    """

    cluster: Cluster
    router: PartitionRouter
    statistics: AdminStatistics
    store: HistoryStore

    def __post_init__(self) -> None:
        self._catalog = self.router.catalog
        self._backlogs: BacklogMeter | None = None  # exists while this member does the recording
        self._recorded_slot = 0  # the last slot that this member has recorded
        self.cluster.calls.serve(_ACTIVITY, ActivityMeter(self.statistics).read)

    async def run(self) -> NoReturn:
        while True:
            slot, elapsed_ms = divmod(self.cluster.time.now_ms(), FINE.step_ms)
            until_next_slot_ms = FINE.step_ms - elapsed_ms + 1
            await asyncio.sleep(until_next_slot_ms / 1000)
            storing_members = self.store.storing_members()
            if self.cluster.node_id not in storing_members:
                continue
            rank = min(storing_members.index(self.cluster.node_id), _STANDBY_RANK_MAX)
            await asyncio.sleep(rank * _STANDBY_S)
            if slot == self._recorded_slot or self.store.get(FINE, slot) is not None:
                self._backlogs = None  # Its figures would be outdated at the next takeover.
                continue
            try:
                await self._record(slot)
            except Exception:  # A failed task would stop the node, which statistics must never do.
                logger.exception("recording the history failed")

    async def _record(self, slot: int) -> None:
        request = own.HistorySlots(step_ms=FINE.step_ms, slots=[slot])

        async def ask(member: Member) -> own.MemberActivity | None:
            if not self.cluster.is_alive(member.node_id):
                return None
            return await self.cluster.calls.try_ask(
                member.node_id, _ACTIVITY, request, _ANSWER_TIMEOUT_S
            )

        answers = await ask_each(self._catalog.members(), ask)
        members = [one for one in answers if one is not None]
        self._backlogs = self._backlogs or BacklogMeter(self._catalog, self.statistics)
        point = await self._backlogs.read(members)
        point.step_ms = FINE.step_ms
        point.slot = slot
        point.scopes[CLUSTER].values.update(figures_of(members))
        for node_id, workers in by_node(self._catalog, members).items():
            point.scopes[f"{NODE}{node_id}"].values.update(figures_of(workers))
        coarse = self._finished_minute(slot)
        self._recorded_slot = slot
        await self.store.publish([point, *coarse])

    def _finished_minute(self, slot: int) -> list[own.HistoryPoint]:
        """Returns the coarse point of the latest finished minute that has fine points, unless it is
        stored already. That minute can be long ago if the whole cluster was stopped."""
        minute_start = slot - slot % _FINE_PER_COARSE
        if self._recorded_slot >= minute_start:  # An earlier slot of this minute has done it.
            return []
        last_slot = self._last_stored_before(minute_start)
        if last_slot is None:
            return []
        minute = last_slot // _FINE_PER_COARSE
        if self.store.get(COARSE, minute) is not None:
            return []
        fine_slots = range(minute * _FINE_PER_COARSE, last_slot + 1)
        stored = (self.store.get(FINE, fine_slot) for fine_slot in fine_slots)
        return [rolled_up([point for point in stored if point is not None], minute)]

    def _last_stored_before(self, slot: int) -> int | None:
        for earlier in range(slot - 1, slot - FINE.length, -1):
            if self.store.get(FINE, earlier) is not None:
                return earlier
        return None


class ActivityMeter:
    """Reports what this member has done since the previous slot.

    Each member keeps its own last reading, so any node can take the recording over without a gap.
    """

    def __init__(self, statistics: AdminStatistics) -> None:
        self._statistics = statistics
        self._reading = pb.NodeStatistics()  # the counters when `_slot` was first requested
        self._slot = -1
        self._activity = own.MemberActivity()  # the answer to every request for `_slot`

    async def read(self, request: own.HistorySlots) -> own.MemberActivity:
        now = await self._statistics.own_counters()
        if request.slots[0] != self._slot:
            self._activity = _difference(now, self._reading)
            self._activity.progress = self._statistics.counters.partition_changes
            self._slot = request.slots[0]
            self._reading = now
        return self._activity


def _difference(now: pb.NodeStatistics, before: pb.NodeStatistics) -> own.MemberActivity:
    activity = own.MemberActivity(node_id=now.node_id)
    seconds = max(1, now.uptime_ms - before.uptime_ms) / 1000
    earlier = _totals(before)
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
        buckets = zip_longest(*(histogram.counts for histogram in histograms), fillvalue=0)
        counts = [sum(member_counts) for member_counts in buckets]
        for suffix, share in _QUANTILES.items():
            figures[f"{name}_{suffix}"] = _quantile_ms(histograms[0].bounds_seconds, counts, share)
    return figures


def _quantile_ms(bounds_s: Iterable[float], counts: Sequence[int], share: float) -> float:
    """Interpolates within a bucket, as Prometheus and the console do."""
    rank = share * sum(counts)
    if not rank:
        return UNKNOWN
    lower_s = 0.0
    for upper_s, count in zip(bounds_s, counts, strict=False):
        if rank <= count:
            return 1000 * (lower_s + (upper_s - lower_s) * rank / count)
        lower_s = upper_s
        rank -= count
    return 1000 * lower_s

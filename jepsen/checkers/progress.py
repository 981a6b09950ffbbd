"""Checks that a node with a slow or hanging disk holds up no client of the other nodes.

A *probe* repeats one request through one node. The checker judges the periods in which the disk of
a single node is the only fault, because any other may leave a partition without a majority.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise

from jepsen.checkers.faults import FaultLog, Period, has_fired
from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

PROBE = "probe"
# A failover takes a second or two, but a request in flight may wait for its timeout. The rest is
# for a machine that is short of processors.
PAUSE_S_MAX = 12.0
_DISK_FAULTS = ("hanging-disk", "slow-disk")


class ProgressChecker:
    def __init__(self, faults: FaultLog) -> None:
        self._faults = faults
        self._successes: dict[tuple[int, str], list[int]] = defaultdict(list)  # times, by probe

    def handlers(self) -> dict[str, Handler]:
        return {PROBE: self._observe}

    def finish(self, findings: Findings) -> None:
        judged = list(filter(self._is_judged, self._faults.periods))
        if not judged or not self._successes:
            findings.doubt("no probes ran while the disk of one node was the only fault")
        for period in judged:
            self._check_others(period, findings)
            self._check_victim(period, findings)

    def _observe(self, event: HistoryEvent) -> None:
        times = self._successes[event["value"]["node"], event["value"]["request"]]
        if event["type"] == "ok":
            times.append(event["time"])

    def _is_judged(self, period: Period) -> bool:
        if period.name not in _DISK_FAULTS or not has_fired(period.effect):
            return False
        if len(period.effect["nodes"]) != 1:
            return False
        return not any(period.overlaps(one) for one in self._faults.periods if one is not period)

    def _check_others(self, period: Period, findings: Findings) -> None:
        for (node_id, request), times in self._successes.items():
            if node_id in period.effect["nodes"]:
                continue
            within = (time for time in times if period.began < time < period.ended)
            moments = pairwise((period.began, *within, period.ended))
            pause_s = max(later - earlier for earlier, later in moments) / 1e9
            if pause_s > PAUSE_S_MAX:
                text = f"`{request}` on node {node_id} paused for {pause_s:.1f} s"
                findings.add("held-up", f"{text} during {period.effect}", period.index)

    def _check_victim(self, period: Period, findings: Findings) -> None:
        (victim,) = period.effect["nodes"]
        if period.effect.get("has_handed_over") is False:
            findings.add("held-up", f"the slow node {victim} kept its leaderships", period.index)
        if victim in period.ended_nodes:
            findings.add("not-back", f"node {victim} ended during {period.name}", period.index)
        for (node_id, request), times in self._successes.items():
            if node_id == victim and max(times, default=0) < period.ended:
                text = f"`{request}` on node {victim} never succeeded after {period.name}"
                findings.add("not-back", text, period.index)

"""Measures whether a node is short of CPU, and how fast it delivers its backlogs.

Heartbeats carry the result to the other nodes, whose flow control limits their publishers by it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from cluster.interfaces import Load

PERIOD_S = 0.2
_BUSY_SHARE = 0.8  # of a period, above which the node is short of CPU
_BACKLOG_MEMORY_S = 1.0


@dataclass(slots=True)
class _Backlog:
    """Holds the number of messages that have been `delivered` from a backlog `since` a time."""

    since: float
    delivered_at: float
    delivered: float = 0


class LoadMeter:
    """Holds the `current` load of this node, which `tick` updates once per period.

    `busy_s` returns the total time for which the event loop has run or has waited for a core.
    """

    def __init__(self, busy_s: Callable[[], float]) -> None:
        self.current = Load()
        self._busy_s = busy_s
        self._now = asyncio.get_running_loop().time
        self._period_began_at = self._now()
        self._busy_before_s = busy_s()
        self._backlogs: dict[Hashable, _Backlog] = {}

    def delivered(self, source: Hashable, messages: int, *, has_backlog: bool) -> None:
        """Counts a delivery from a queue or to a reader, and whether further messages wait."""
        if not has_backlog:
            self._backlogs.pop(source, None)
            return
        now = self._now()
        if (backlog := self._backlogs.get(source)) is None:
            self._backlogs[source] = _Backlog(since=now, delivered_at=now)
        else:
            backlog.delivered += messages
            backlog.delivered_at = now

    def tick(self) -> None:
        now = self._now()
        period_s = now - self._period_began_at
        if period_s < PERIOD_S:
            return
        busy_s = self._busy_s()
        is_short_of_cpu = busy_s - self._busy_before_s > _BUSY_SHARE * period_s
        self._period_began_at = now
        self._busy_before_s = busy_s
        rates = self._delivery_rates(now)
        self.current = Load(is_short_of_cpu, len(rates), round(sum(rates)))

    def _delivery_rates(self, now: float) -> list[float]:
        """Returns the recent rate of each backlog that has outlasted a period, and so is more than
        a burst. It forgets those from which nothing is delivered any more."""
        rates = []
        for source, backlog in list(self._backlogs.items()):
            age_s = now - backlog.since
            if now - backlog.delivered_at > _BACKLOG_MEMORY_S:
                del self._backlogs[source]
            elif age_s >= PERIOD_S and backlog.delivered:
                rate = backlog.delivered / age_s
                rates.append(rate)
                age_s = min(age_s, _BACKLOG_MEMORY_S)
                backlog.since = now - age_s
                backlog.delivered = rate * age_s
        return rates

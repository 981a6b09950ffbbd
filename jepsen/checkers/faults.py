"""Tracks which faults a history contains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

from jepsen.checkers.findings import Findings
from jepsen.history import HistoryEvent


def has_fired(effect: object) -> bool:
    """Takes what a nemesis says that it did."""
    has_failed = isinstance(effect, dict) and "error" in effect
    return bool(effect) and not has_failed


@dataclass(eq=False)
class Period:
    """The time from the start of a fault to that of its healing, as in the history.

    `index` is that of its first event. `ended_nodes` have ended by themselves meanwhile.
    """

    name: str
    index: int
    began: int
    ended: int = 0
    effect: Any = None
    ended_nodes: set[int] = field(default_factory=set)

    def overlaps(self, other: Period) -> bool:
        return self.began < other.ended and other.began < self.ended


class FaultLog:
    """Collects the names of the faults that were `attempted` so far and of those that `fired`,
    and the `periods` of those that have ended."""

    def __init__(self) -> None:
        self.attempted: set[str] = set()
        self.fired: set[str] = set()
        self.periods: list[Period] = []
        self._active: dict[str, list[Period]] = {}  # Several nemeses may have one name.

    def observe(self, event: HistoryEvent) -> None:
        name, effect = event["f"], event["value"]
        self._follow_periods(event)
        if name == "heal":
            return
        if event["type"] == "invoke":
            self.attempted.add(name)
        if event["type"] == "ok" and has_fired(effect):
            self.fired.add(name)

    def _follow_periods(self, event: HistoryEvent) -> None:
        name = event["f"]
        kind = event["type"]
        value = event["value"]
        if name == "node-ended":
            for period in chain(*self._active.values()):
                period.ended_nodes.add(value["node"])
        elif name == "heal":
            if kind == "invoke" and (active := self._active.get(value)):
                self.periods.append(replace(active.pop(0), ended=event["time"]))
        elif kind == "invoke":
            self._active.setdefault(name, []).append(Period(name, event["index"], event["time"]))
        elif kind == "ok" and (active := self._active.get(name)):
            active[-1].effect = value

    def require(self, nemeses: Sequence[str], findings: Findings) -> None:
        """Makes the verdict unknown unless there were faults, including each NAME[:TARGET]."""
        if not self.fired:
            findings.doubt("no fault fired, so fault tolerance was not tested")
            return
        for name in sorted({nemesis.partition(":")[0] for nemesis in nemeses} - self.fired):
            findings.doubt(f"the fault {name} never fired")

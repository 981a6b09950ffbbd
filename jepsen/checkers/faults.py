"""Tracks which faults a history contains."""

from __future__ import annotations

from collections.abc import Sequence

from jepsen.checkers.findings import Findings
from jepsen.history import HistoryEvent


def has_fired(effect: object) -> bool:
    """Takes what a nemesis says that it did."""
    has_failed = isinstance(effect, dict) and "error" in effect
    return bool(effect) and not has_failed


class FaultLog:
    """Collects the names of the faults that were `attempted` so far and of those that `fired`."""

    def __init__(self) -> None:
        self.attempted: set[str] = set()
        self.fired: set[str] = set()

    def observe(self, event: HistoryEvent) -> None:
        name, effect = event["f"], event["value"]
        if name == "heal":
            return
        if event["type"] == "invoke":
            self.attempted.add(name)
        if event["type"] == "ok" and has_fired(effect):
            self.fired.add(name)

    def require(self, nemeses: Sequence[str], findings: Findings) -> None:
        """Makes the verdict unknown unless there were faults, including each NAME[:TARGET]."""
        if not self.fired:
            findings.doubt("no fault fired, so fault tolerance was not tested")
            return
        for name in sorted({nemesis.partition(":")[0] for nemesis in nemeses} - self.fired):
            findings.doubt(f"the fault {name} never fired")

"""Detects histories that have no anomaly only because nothing was written or read.

One write and one read are enough. A higher threshold would make the verdict of a short run depend
on the speed of the machine.
"""

from __future__ import annotations

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import STORED, Handler, Records
from jepsen.history import HistoryEvent


class CoverageChecker:
    """Makes the verdict unknown if the writers or the readers of a workload achieved nothing."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._is_draining = False
        self._has_delivered = False
        self._has_read_value = False

    def handlers(self) -> dict[str, Handler]:
        return {"deliver": self._deliver, "drain": self._drain, "read": self._read}

    def finish(self, findings: Findings) -> None:
        attempted = {f for f, _ in findings.operations}
        if not any(kind == "ok" for _, kind in findings.operations):
            findings.doubt("no operation succeeded, so nothing was tested")
        elif attempted & {"read", "write", "cas"}:
            if not self._has_read_value and not findings.operations["cas", "ok"]:
                findings.doubt("no written value was read, so the registers were not tested")
        elif STORED not in self._records.outcomes:
            findings.doubt("no record was acknowledged, so durability was not tested")
        elif attempted & {"assign", "poll"} and max(self._records.polled) < 0:
            findings.doubt("no poll returned a record, so reading was not tested")
        elif "enqueue" in attempted and not self._has_delivered:
            findings.doubt("no record was delivered before the drain, so consuming was not tested")

    def _deliver(self, event: HistoryEvent) -> None:
        if event["type"] == "ok" and event["value"] and not self._is_draining:
            self._has_delivered = True

    def _drain(self, event: HistoryEvent) -> None:
        self._is_draining = True

    def _read(self, event: HistoryEvent) -> None:
        if event["type"] == "ok" and event["value"][1] is not None:
            self._has_read_value = True

"""Checks that compaction removed only what it may remove.

The queue of a compacted topic delivers every record, so the history reveals the complete log. Each
scan and each replica is compared with that log.
"""

from __future__ import annotations

from dataclasses import dataclass

from jepsen.checkers.faults import FaultLog
from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler, Records
from jepsen.history import HistoryEvent


@dataclass(frozen=True)
class CompactedView:
    """Holds the offsets that one read returned. Only a replica is complete and read at rest."""

    partition: int
    offsets: frozenset[int]
    event: int
    time: int
    is_replica: bool


class CompactionChecker:
    """A record may be absent only if it was settled, and was overwritten or is an old tombstone."""

    def __init__(self, records: Records, faults: FaultLog) -> None:
        self._records = records
        self._faults = faults
        self._keys: dict[int, object] = {}  # by row
        self._expiry: dict[int, int] = {}  # by row of a tombstone: the earliest time of its removal
        self._settling: dict[int, int] = {}  # by row: the first event that asks to settle it
        self._views: list[CompactedView] = []
        self._has_drained = False
        self._reported: set[tuple[str, int]] = set()  # kind, row
        self._found = Findings()

    def handlers(self) -> dict[str, Handler]:
        return {
            "enqueue": self._enqueue,
            "locate": self._locate,
            "settle": self._settle,
            "drain": self._drain,
            "scan": self._read,
            "read-replica": self._read,
        }

    def finish(self, findings: Findings) -> None:
        removed: set[int] = set()
        for partition, log in self._records.logs.items():
            rows = [(offset, log[offset]) for offset in sorted(log)]
            successors = self._successors([row for _, row in rows])
            for view in self._views:
                if view.partition == partition:
                    removed.update(self._judge(view, rows, successors))
        findings.include(self._found)
        if not removed - self._expiry.keys():
            findings.doubt("no overwritten record was removed, so compaction was not tested")
        elif not removed & self._expiry.keys():
            findings.doubt("no tombstone was removed, so deletion was not tested")
        if not any(view.offsets and not view.is_replica for view in self._views):
            findings.doubt("no scan returned a record, so reading was not tested")

    def _enqueue(self, event: HistoryEvent) -> None:
        if event["type"] == "invoke":
            row, value = len(self._records) - 1, event["value"]
            self._keys[row] = value["key"]
            if "tombstone_ms" in value:
                self._expiry[row] = event["time"] + value["tombstone_ms"] * 1_000_000

    def _locate(self, event: HistoryEvent) -> None:
        for partition, offset, value in event["value"] or ():
            self._records.see(value, partition, offset, event["index"])

    def _settle(self, event: HistoryEvent) -> None:
        for value in event["value"]:
            self._settling.setdefault(self._records.row_of.get(value, -1), event["index"])

    def _drain(self, event: HistoryEvent) -> None:
        self._has_drained |= event["type"] == "ok"

    def _read(self, event: HistoryEvent) -> None:
        if event["type"] != "ok":
            return
        partition, found = event["value"]["partition"], event["value"]["records"]
        offsets = [offset for offset, _ in found]
        if offsets != sorted(set(offsets)):
            self._found.add("poll-back", f"a read of partition {partition}", event["index"])
        for offset, value in found:
            self._records.see(value, partition, offset, event["index"])
        is_replica = event["f"] == "read-replica"
        self._views.append(
            CompactedView(partition, frozenset(offsets), event["index"], event["time"], is_replica)
        )

    def _successors(self, rows: list[int]) -> dict[int, int]:
        """Maps each overwritten row to the first event that sent a record stored behind it."""
        successors: dict[int, int] = {}
        earliest: dict[object, int] = {}
        for row in reversed(rows):
            key, invoked = self._keys[row], self._records.invoked[row]
            if key in earliest:
                successors[row] = earliest[key]
            earliest[key] = min(invoked, earliest.get(key, invoked))
        return successors

    def _judge(
        self, view: CompactedView, rows: list[tuple[int, int]], successors: dict[int, int]
    ) -> list[int]:
        """Returns the rows that are absent from the view."""
        end = float("inf") if view.is_replica else max(view.offsets, default=0)
        absent: list[int] = []
        visible: dict[object, int] = {}  # by key: the last row so far that the view contains
        for offset, row in rows:
            if offset in view.offsets:
                visible[self._keys[row]] = row
                continue
            if offset >= end:
                break
            absent.append(row)
            if self._settling.get(row, view.event) >= view.event:
                self._report("removed-unsettled", row, view, "was not settled")
            # Without a drain, the record that overwrote this one may be unknown.
            if successors.get(row, view.event) < view.event or not self._has_drained:
                continue
            older = visible.get(self._keys[row])
            if row not in self._expiry:
                self._report("lost", row, view, "is the latest of its key")
            elif view.time < self._expiry[row] and "clock" not in self._faults.attempted:
                self._report("tombstone-early", row, view, "is a recent tombstone")
            # A scan can pass the older record before both are removed.
            elif view.is_replica and older is not None and older not in self._expiry:
                remains = f"deletes {self._records.name(older)}, which remains,"
                self._report("resurrected", row, view, remains)
        return absent

    def _report(self, kind: str, row: int, view: CompactedView, reason: str) -> None:
        if (kind, row) in self._reported:
            return
        self._reported.add((kind, row))
        records = self._records
        text = (
            f"{records.name(row)} {reason} and is absent from offset {records.offsets[row]} "
            f"of partition {view.partition}"
        )
        self._found.add(kind, text, records.invoked[row], records.answered[row], view.event)

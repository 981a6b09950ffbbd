"""Checks what only Kafka clients observe: committed offsets, owners and final errors."""

from __future__ import annotations

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler, Records
from jepsen.history import HistoryEvent

_REJECTED = "KafkaRejected:"
_Floors = dict[int, tuple[int, int]]  # partition -> offset, and the event that proves it


class KafkaChecker:
    """A committed offset is at least as high as every commit and read that ended before.

    The times for which members have proved that they owned a partition do not overlap.
    """

    def __init__(self, records: Records) -> None:
        self._records = records
        self._floors: _Floors = {}
        self._floors_at_invoke: dict[int, _Floors] = {}  # by process
        self._found = Findings()
        # By partition, start and process: the end of the ownership, and the event that proves it.
        self._spans: dict[tuple[int, int, int], tuple[int, int]] = {}

    def handlers(self) -> dict[str, Handler]:
        failing = dict.fromkeys(("send", "enqueue", "poll", "deliver", "scan"), self._see_error)
        return {
            **failing,
            "settle": self._settle,
            "committed": self._committed,
            "owned": self._owned,
        }

    def finish(self, findings: Findings) -> None:
        findings.include(self._found)
        latest: dict[int, tuple[int, int, int]] = {}  # partition -> end, process, event
        for (partition, since, process), (until, event) in sorted(self._spans.items()):
            end, owner, proof = latest.get(partition, (-1, -1, -1))
            if since < end:
                text = f"partition {partition} was with processes {owner} and {process}"
                findings.add("two-owners", text, proof, event)
            if until > end:
                latest[partition] = until, process, event

    def _owned(self, event: HistoryEvent) -> None:
        for partition, since, until in event["value"] if event["type"] == "ok" else ():
            self._spans[partition, since, int(event["process"])] = until, event["index"]

    def _see_error(self, event: HistoryEvent) -> None:
        if (error := event.get("error", "")).startswith(_REJECTED):
            self._found.add("rejected", f"{event['f']} ended with {error}", event["index"])

    def _settle(self, event: HistoryEvent) -> None:
        records = self._records
        for value in event["value"] if event["type"] == "ok" else ():
            row = records.row_of.get(value, -1)
            if row >= 0 and records.offsets[row] >= 0:
                self._raise(records.partitions[row], records.offsets[row] + 1, event["index"])

    def _committed(self, event: HistoryEvent) -> None:
        process = int(event["process"])
        if event["type"] == "invoke":
            self._floors_at_invoke[process] = dict(self._floors)
        if event["type"] != "ok":
            return
        for name, offset in event["value"].items():
            floor, proof = self._floors_at_invoke[process].get(int(name), (-1, -1))
            if offset < floor:
                text = f"the committed offset of partition {name} is {offset}, but was {floor}"
                self._found.add("commit-lost", text, proof, event["index"])
            self._raise(int(name), offset, event["index"])

    def _raise(self, partition: int, offset: int, event: int) -> None:
        if offset > self._floors.get(partition, (-1, -1))[0]:
            self._floors[partition] = offset, event

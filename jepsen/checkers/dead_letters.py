"""Checks the replicas of the dead-letter topic."""

from __future__ import annotations

from jepsen.checkers.findings import Findings
from jepsen.checkers.logs import DEAD_LETTERS
from jepsen.checkers.records import Place, Records
from jepsen.history import HistoryEvent


class DeadLetterReplicas:
    """Collects the final reads. `places` maps the row of each dead letter to its position."""

    def __init__(self, records: Records, *, are_expected: bool) -> None:
        self.places: dict[int, Place] = {}
        self._records = records
        self._are_expected = are_expected
        self._repeated: dict[int, Place] = {}  # by row
        self._unexpected: dict[int, int] = {}  # value -> event
        self._unread: set[tuple[int, int]] = set()  # partition, node
        self._reads: dict[int, list[HistoryEvent]] = {}  # by partition

    @property
    def is_complete(self) -> bool:
        """Returns whether at least one replica of every partition was read."""
        if self._are_expected and not self._reads:
            return False
        return all(partition in self._reads for partition, _ in self._unread)

    def read(self, event: HistoryEvent) -> None:
        where = event["value"]
        if where["topic"] != DEAD_LETTERS:
            return
        partition = where["partition"]
        if event["type"] != "ok":
            self._unread.add((partition, where["node"]))
            return
        self._unread.discard((partition, where["node"]))
        self._reads.setdefault(partition, []).append(event)
        for offset, value in where["records"]:
            row = self._records.row_of.get(value, -1)
            place = Place(partition, offset, event["index"])
            if row < 0:
                self._unexpected.setdefault(value, place.event)
            elif self.places.setdefault(row, place)[:2] != place[:2]:
                self._repeated.setdefault(row, place)

    def finish(self, findings: Findings) -> None:
        for partition, node in sorted(self._unread):
            replica = f"partition {partition} of the dead letters on node {node}"
            findings.doubt(f"{replica} could not be read to its end")
        if self._are_expected and not self.places:
            findings.doubt("no dead letter was found, so dead-lettering was not tested")
        for value, event in self._unexpected.items():
            findings.add("unexpected", f"{value} is among the dead letters", event)
        for row, again in self._repeated.items():
            text = (
                f"{self._records.name(row)} is at offset {self.places[row].offset} and at offset "
                f"{again.offset} of the dead letters"
            )
            findings.add("dead-lettered-twice", text, self._records.invoked[row], again.event)
        for partition, (first, *others) in sorted(self._reads.items()):
            for other in others:
                if first["value"]["records"] != other["value"]["records"]:
                    text = (
                        f"nodes {first['value']['node']} and {other['value']['node']} differ in "
                        f"partition {partition} of the dead letters"
                    )
                    findings.add("diverged", text, first["index"], other["index"])

"""Checks the order of each key across partitions, and that open clients use added partitions."""

from __future__ import annotations

from collections.abc import Iterable

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import STORED, Handler, Records
from jepsen.history import HistoryEvent

_Client = tuple[str, int]  # role, and the number of the producer or process
_ROLES = ("producer", "consumer", "reader")


class GrowthChecker:
    """Of two records with one key, one is older if the same producer sent it first, or if it was
    acknowledged before the other was sent. It must then arrive first. With `is_queue`, it must also
    be settled before the other is delivered."""

    def __init__(self, records: Records, *, is_queue: bool) -> None:
        self._records = records
        self._is_queue = is_queue
        self._keys: dict[int, object] = {}  # by row
        self._producers: dict[int, int] = {}  # by row
        self._delivered: dict[int, int] = {}  # row -> first event, in the order of delivery
        self._settling: dict[int, int] = {}  # row -> first event
        self._read: dict[int, dict[int, int]] = {}  # process -> row -> event, in reading order
        self._growths: list[tuple[int, int]] = []  # event of the request, first added partition
        self._opened: dict[_Client, int] = {}  # the client's first success
        self._used: dict[_Client, list[int]] = {}  # rows

    def handlers(self) -> dict[str, Handler]:
        return {
            "enqueue": self._enqueue,
            "deliver": self._deliver,
            "settle": self._settle,
            "follow": self._follow,
            "grow": self._grow,
        }

    def finish(self, findings: Findings) -> None:
        self._judge_order(self._delivered, "the subscription", findings)
        if self._is_queue:
            self._judge_settling(findings)
        for process, read in self._read.items():
            self._judge_order(read, f"reader {process}", findings)
            self._judge_starts(process, read, findings)
        followed = {role for role, number in self._used if self._has_followed((role, number))}
        for role in _ROLES:
            if role not in followed:
                findings.doubt(f"no open {role} used an added partition, so growth was not tested")

    def _enqueue(self, event: HistoryEvent) -> None:
        value = event["value"]
        row = self._records.row_of[value["value"]]
        self._keys[row], self._producers[row] = value["key"], value["producer"]
        if event["type"] == "ok":
            self._use(("producer", value["producer"]), [value["value"]], event)

    def _deliver(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            for row in self._use(("consumer", int(event["process"])), event["value"], event):
                self._delivered.setdefault(row, event["index"])

    def _settle(self, event: HistoryEvent) -> None:
        for value in event["value"]:
            self._settling.setdefault(self._records.row_of.get(value, -1), event["index"])

    def _follow(self, event: HistoryEvent) -> None:
        if event["type"] != "ok":
            return
        process = int(event["process"])
        values = [v for _, polled in event["value"] for run in polled.values() for _, v in run]
        for row in self._use(("reader", process), values, event):
            self._read.setdefault(process, {}).setdefault(row, event["index"])

    def _grow(self, event: HistoryEvent) -> None:
        if event["type"] == "invoke":
            self._growths.append((event["index"], event["value"]["from"]))

    def _use(self, client: _Client, values: Iterable[int], event: HistoryEvent) -> list[int]:
        rows = [self._records.row_of[v] for v in values if v in self._records.row_of]
        self._opened.setdefault(client, event["index"])
        self._used.setdefault(client, []).extend(rows)
        return rows

    def _has_followed(self, client: _Client) -> bool:
        """Returns whether the client used a partition that was requested after it was opened."""
        highest = max((self._records.partitions[row] for row in self._used[client]), default=-1)
        opened = self._opened[client]
        return any(opened < event and highest >= first for event, first in self._growths)

    def _judge_order(self, arrivals: dict[int, int], who: str, findings: Findings) -> None:
        records = self._records
        newest_of_key: dict[object, int] = {}  # Rows are numbered in the order of sending.
        newest_of_producer: dict[tuple[object, int], int] = {}
        for row, event in arrivals.items():
            key = self._keys[row]
            source = key, self._producers[row]
            own = newest_of_producer[source] = max(row, newest_of_producer.get(source, row))
            other = newest_of_key[key] = max(row, newest_of_key.get(key, row))
            was_acknowledged = (
                records.outcomes[row] == STORED and records.answered[row] < records.invoked[other]
            )
            if own > row or was_acknowledged:
                newer = own if own > row else other
                text = (
                    f"{who} received {records.name(newer)} before {records.name(row)}, "
                    f"which is older and has the same key {key}"
                )
                findings.add("key-order", text, records.invoked[row], arrivals[newer], event)

    def _judge_settling(self, findings: Findings) -> None:
        """Checks neighbours in different partitions. The queue checker covers the others."""
        records = self._records
        previous: dict[object, int] = {}
        for row, event in self._delivered.items():
            older = previous.get(self._keys[row], row)
            previous[self._keys[row]] = row
            has_moved = records.partitions[older] != records.partitions[row]
            if has_moved and self._settling.get(older, event) >= event:
                text = f"{records.name(row)} was delivered before {records.name(older)} was settled"
                findings.add("key-order", text, self._delivered[older], event)

    def _judge_starts(self, process: int, read: dict[int, int], findings: Findings) -> None:
        """A reader starts every partition at its beginning, including those added later."""
        started: set[int] = set()
        for row, event in read.items():
            partition, offset = self._records.partitions[row], self._records.offsets[row]
            if partition not in started and offset > 0:
                text = f"reader {process} started partition {partition} at offset {offset}"
                findings.add("poll-skip", text, event)
            started.add(partition)

"""What became of the records of a queue.

Each is delivered until somebody settles it or it is a dead letter, and then never again. What a
consumer that lives holds is nobody else's. With keys, a record waits for the one before it.
"""

from __future__ import annotations

from itertools import chain

from jepsen.checkers.findings import Findings
from jepsen.checkers.holds import Holds, Redelivery
from jepsen.checkers.logs import DEAD_LETTERS
from jepsen.checkers.records import STORED, Handler, Place, Records
from jepsen.history import HistoryEvent


class QueueChecker:
    """`in_order`: consumers get each partition in order, as those of a stream subscription do."""

    def __init__(self, records: Records, *, in_order: bool) -> None:
        self._records = records
        self._in_order = in_order
        self._holds = Holds(records)
        self._keys: dict[int, object] = {}  # by row
        self._due: dict[int, int] = {}  # by row: ns
        self._early: dict[int, int] = {}  # row -> event
        self._unexpected: dict[int, int] = {}  # value -> event
        self._given_up: dict[int, int] = {}  # row -> event; to the dead letters, accepted
        self._dead: dict[int, Place] = {}  # by row
        self._dead_again: dict[int, Place] = {}
        self._unread: dict[int, str] = {}  # by process
        self._asked: dict[int, int] = {}  # process -> the event with which it settles
        self._unanswered: dict[int, list[int]] = {}  # process -> what it settles
        self._has_drained = False

    def handlers(self) -> dict[str, Handler]:
        return {
            "enqueue": self._enqueue,
            "deliver": self._deliver,
            "settle": self._settle,
            "retry": self._speak,
            "release": self._speak,
            "lapse": self._speak,
            "dead-letter": self._speak,
            "close": self._close,
            "drain": self._drain,
            "read-replica": self._read_dead_letters,
        }

    def finish(self, findings: Findings) -> None:
        if not len(self._holds):
            return
        for text in self._unread.values():
            findings.doubt(f"{text} could not be read to its end")
        if not self._has_drained:
            findings.doubt("the queue was not drained, so its remaining records are unknown")
        self._judge_ends(findings)
        self._judge_dead_letters(findings)
        for again in self._holds.redelivered:
            self._judge_redelivery(again, findings)
        for row, event in self._early.items():
            text = f"{self._records.name(row)} was delivered before it was due"
            findings.add("early", text, self._records.invoked[row], event)
        for value, event in self._unexpected.items():
            findings.add("unexpected", f"{value} was delivered", event)
        for log in self._records.logs.values():
            rows = [log[offset] for offset in sorted(log)]
            if self._in_order:
                self._judge_order(rows, findings)
            self._judge_keys(rows, findings)

    # ------------------------------------------------------------------------------------- events

    def _enqueue(self, event: HistoryEvent) -> None:
        if event["type"] != "invoke":
            return
        value, row = event["value"], len(self._records) - 1
        while len(self._holds) <= row:
            self._holds.add_row()
        if (key := value.get("key")) is not None:
            self._keys[row] = key
        if (due := value.get("due")) is not None:
            self._due[row] = due

    def _deliver(self, event: HistoryEvent) -> None:
        process, index = int(event["process"]), event["index"]
        if event["type"] != "ok":
            return
        for value in event["value"]:
            row = self._records.row_of.get(value, -1)
            if row < 0:
                self._unexpected.setdefault(value, index)
                continue
            self._holds.deliver(row, process, index)
            if event["time"] < self._due.get(row, 0):
                self._early.setdefault(row, index)

    def _settle(self, event: HistoryEvent) -> None:
        process, index, kind = int(event["process"]), event["index"], event["type"]
        if kind == "invoke":
            self._asked[process] = index
            self._unanswered[process] = event["value"]
        else:
            self._unanswered.pop(process, None)
        for value in event["value"]:
            row = self._records.row_of.get(value, -1)
            if row < 0:
                continue
            if kind == "invoke":
                self._holds.give_up(row, process, index, is_done=True)
            elif kind == "ok":
                self._holds.settle(row, process, self._asked[process], index)
            elif kind == "info":
                self._holds.may_be_done[row] = 1

    def _speak(self, event: HistoryEvent) -> None:
        process, index = int(event["process"]), event["index"]
        is_done = event["f"] == "dead-letter"
        for value in event["value"]:
            row = self._records.row_of.get(value, -1)
            if row >= 0 and event["type"] == "invoke":
                self._holds.give_up(row, process, index, is_done=is_done)
            elif row >= 0 and event["type"] == "ok" and is_done:
                self._given_up[row] = index

    def _close(self, event: HistoryEvent) -> None:
        self._holds.closed.setdefault(int(event["process"]), event["index"])

    def _drain(self, event: HistoryEvent) -> None:
        process, index = int(event["process"]), event["index"]
        if event["type"] == "invoke":
            self._holds.opened[process] = index
        if event["type"] != "ok":
            return
        self._has_drained = True
        began = self._holds.opened[process]
        for value in event["value"]:
            row = self._records.row_of.get(value, -1)
            if row < 0:
                self._unexpected.setdefault(value, index)
                continue
            self._holds.deliver(row, process, index)
            self._holds.give_up(row, process, began, is_done=True)
            self._holds.settle(row, process, began, index)

    def _read_dead_letters(self, event: HistoryEvent) -> None:
        where, process = event["value"], int(event["process"])
        if where["topic"] != DEAD_LETTERS:
            return
        partition = where["partition"]
        if event["type"] == "invoke":
            text = f"partition {partition} of the dead letters on node {where['node']}"
            self._unread[process] = text
        if event["type"] != "ok":
            return
        del self._unread[process]
        for offset, value in where["records"]:
            row = self._records.row_of.get(value, -1)
            if row < 0:
                self._unexpected.setdefault(value, event["index"])
                continue
            place = Place(partition, offset, event["index"])
            if self._dead.setdefault(row, place)[:2] != place[:2]:
                self._dead_again.setdefault(row, place)

    # ------------------------------------------------------------------------------------ verdicts

    def _judge_ends(self, findings: Findings) -> None:
        """Every acknowledged record must have come to one."""
        if not self._has_drained:
            return
        records, holds = self._records, self._holds
        for value in chain.from_iterable(self._unanswered.values()):
            if value in records.row_of:
                holds.may_be_done[records.row_of[value]] = 1
        for row, outcome in enumerate(records.outcomes):
            if outcome != STORED or holds.may_be_done[row] or row in self._dead:
                continue
            events = records.invoked[row], records.answered[row], holds.since[row]
            if row in self._given_up:
                text = f"{records.name(row)} was given up, and is not among the dead letters"
                findings.add("dead-lettered-never", text, *events, self._given_up[row])
            elif holds.first[row] < 0:
                findings.add("lost", f"{records.name(row)} was never delivered", *events)
            else:
                text = f"{records.name(row)} was never settled, and nothing was left at the end"
                findings.add("lost", text, *events)

    def _judge_dead_letters(self, findings: Findings) -> None:
        records, holds = self._records, self._holds
        for row, again in self._dead_again.items():
            text = (
                f"{records.name(row)} is at offset {self._dead[row].offset} and at offset "
                f"{again.offset} of the dead letters"
            )
            findings.add("dead-lettered-twice", text, records.invoked[row], again.event)
        for row, place in self._dead.items():
            if holds.settled[row] >= 0 and holds.lived(
                holds.finisher[row],
                records.partitions[row],
                holds.first[row],
                holds.settled_since[row],
            ):
                text = f"{records.name(row)} was settled by process {holds.finisher[row]}"
                findings.add("dead-lettered-settled", text, holds.settled[row], place.event)

    def _judge_redelivery(self, again: Redelivery, findings: Findings) -> None:
        row, holds, name = again.row, self._holds, self._records.name(again.row)
        partition, opened = self._records.partitions[row], holds.opened.get(again.process, -1)
        settled = holds.settled[row]
        if 0 <= holds.settled_since[row] < again.event and row not in self._dead:
            last = max(settled, again.event)
            if opened > settled or holds.lived(again.process, partition, again.event, last):
                text = f"{name} was settled, and then delivered to process {again.process}"
                findings.add("redelivered-settled", text, again.since, settled, again.event)
        elif not again.was_given_up and holds.lived(
            again.holder, partition, again.since, again.event
        ):
            is_new = opened > again.since
            if is_new or holds.lived(again.process, partition, again.event, again.event):
                text = f"{name} was with process {again.holder}, and came to {again.process}"
                findings.add("redelivered-held", text, again.since, again.event)

    def _judge_order(self, rows: list[int], findings: Findings) -> None:
        """`rows`: of a partition, by offset."""
        first, latest = self._holds.first, -1
        for row in rows:
            if latest >= 0 and 0 <= first[row] < first[latest]:
                name, older = self._records.name(row), self._records.name(latest)
                text = f"{name} was delivered before {older}"
                findings.add("partition-order", text, first[row], first[latest])
            elif first[row] >= 0:
                latest = row

    def _judge_keys(self, rows: list[int], findings: Findings) -> None:
        if not self._keys:
            return
        first, done = self._holds.first, self._holds.done
        before: dict[object, int] = {}
        for row in rows:
            key = self._keys.get(row)
            older = before.get(key, -1)
            before[key] = row
            if older < 0 or first[row] < 0 or older in self._dead:
                continue
            if not 0 <= done[older] <= first[row]:
                name, waiting = self._records.name(row), self._records.name(older)
                text = f"{name} was delivered before {waiting} of the same key {key} was done"
                findings.add("key-order", text, first[older], done[older], first[row])

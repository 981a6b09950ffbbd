"""What became of the records of a queue.

Each is delivered until somebody settles it or it is a dead letter, and then never again. What a
consumer that lives holds is nobody else's. With keys, a record waits for the one before it.
"""

from __future__ import annotations

from itertools import chain, compress

from jepsen.checkers.dead_letters import DeadLetterReplicas
from jepsen.checkers.faults import FaultLog
from jepsen.checkers.findings import Findings
from jepsen.checkers.holds import SEVERAL, Holds, Redelivery
from jepsen.checkers.records import STORED, Handler, Records
from jepsen.history import HistoryEvent


class QueueChecker:
    """`in_order`: consumers get each partition in order, as those of a stream subscription do.
    `by_key`: a record waits until the one before it with the same key is done."""

    def __init__(
        self,
        records: Records,
        faults: FaultLog,
        *,
        in_order: bool,
        by_key: bool,
        has_dead_letters: bool,
    ) -> None:
        self._by_key = by_key
        self._records = records
        self._in_order = in_order
        self._faults = faults
        self._letters = DeadLetterReplicas(records, are_expected=has_dead_letters)
        self._dead = self._letters.places
        self._holds = Holds(records, self._dead)
        self._keys: dict[int, object] = {}  # by row
        self._due: dict[int, int] = {}  # by row: ns
        self._early: dict[int, int] = {}  # row -> event
        self._unexpected: dict[int, int] = {}  # value -> event
        self._given_up: dict[int, int] = {}  # row -> event; to the dead letters, accepted
        self._arrivals: dict[int, dict[int, int]] = {}  # process -> row -> event, in arrival order
        self._drained: dict[int, int] = {}  # row -> position in the result of the drain
        self._unclosed: set[int] = set()  # consumers that may hold records they never reported
        self._is_early_by_clock = False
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
            "read-replica": self._letters.read,
        }

    def finish(self, findings: Findings) -> None:
        if not len(self._holds):
            return
        self._letters.finish(findings)
        if not self._has_drained:
            findings.doubt("the queue was not drained, so its remaining records are unknown")
        if self._letters.is_complete:  # otherwise any record may be a dead letter
            self._judge_ends(findings)
            self._judge_dead_letters(findings)
            self._judge_undelivered(findings)
            for again in self._holds.redelivered:
                self._judge_redelivery(again, findings)
        self._judge_exclusivity(findings)
        self._judge_arrivals(findings)
        if self._is_early_by_clock:
            findings.doubt("records were delivered early, which a clock fault may have caused")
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
        if self._by_key and (key := value.get("key")) is not None:
            self._keys[row] = key
        if (due := value.get("due")) is not None:
            self._due[row] = due

    def _deliver(self, event: HistoryEvent) -> None:
        self._unclosed.add(int(event["process"]))
        self._receive(event)

    def _receive(self, event: HistoryEvent) -> list[int]:
        """Records an event of a delivery or drain, and returns the rows that it delivered."""
        process, index = int(event["process"]), event["index"]
        self._holds.opened.setdefault(process, index)
        rows = []
        for value in event["value"] if event["type"] == "ok" else ():
            row = self._records.row_of.get(value, -1)
            if row < 0:
                self._unexpected.setdefault(value, index)
                continue
            rows.append(row)
            self._holds.deliver(row, process, index)
            if self._in_order:
                self._arrivals.setdefault(process, {}).setdefault(row, index)
            is_early = event["time"] < self._due.get(row, 0)
            # Nodes that restart during a clock fault follow it, which can end delays early.
            if is_early and "clock" in self._faults.attempted:
                self._is_early_by_clock = True
            elif is_early:
                self._early.setdefault(row, index)
        return rows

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
        if event["type"] == "ok":
            self._unclosed.discard(int(event["process"]))

    def _drain(self, event: HistoryEvent) -> None:
        process = int(event["process"])
        self._has_drained |= event["type"] == "ok"
        for row in self._receive(event):
            began = self._holds.opened[process]
            self._drained.setdefault(row, len(self._drained))
            self._holds.give_up(row, process, began, is_done=True)
            self._holds.settle(row, process, began, event["index"])

    # ------------------------------------------------------------------------------------ verdicts

    def _judge_ends(self, findings: Findings) -> None:
        """Checks that every stored record, acknowledged or not, was settled or dead-lettered."""
        if not self._has_drained:
            return
        records, holds = self._records, self._holds
        for value in chain.from_iterable(self._unanswered.values()):
            if value in records.row_of:
                holds.may_be_done[records.row_of[value]] = 1
        for row, outcome in enumerate(records.outcomes):
            is_stored = outcome == STORED or records.offsets[row] >= 0
            if not is_stored or holds.may_be_done[row] or row in self._dead:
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
        for row, place in self._dead.items():
            if holds.settled[row] >= 0 and holds.lived(
                holds.finisher[row],
                records.partitions[row],
                holds.first[row],
                holds.settled_since[row],
            ):
                text = f"{records.name(row)} was settled by process {holds.finisher[row]}"
                findings.add("dead-lettered-settled", text, holds.settled[row], place.event)

    def _judge_undelivered(self, findings: Findings) -> None:
        """Checks dead letters that no consumer received.

        A crash or fault can use up a record's attempts while it is prefetched or in transit.
        """
        undelivered = [row for row in self._dead if self._holds.first[row] < 0]
        if not self._unclosed and not self._faults.attempted:
            for row in undelivered:
                text = f"{self._records.name(row)} is a dead letter, but no consumer received it"
                events = self._records.invoked[row], self._dead[row].event
                findings.add("dead-lettered-undelivered", text, *events)
        elif 2 * len(undelivered) > len(self._dead):
            findings.doubt(
                f"no consumer received {len(undelivered)} of the {len(self._dead)} dead letters"
            )

    def _judge_exclusivity(self, findings: Findings) -> None:
        """Lost sessions explain any single double settlement, but not a run of nothing else."""
        if set(compress(self._holds.finisher, self._holds.may_be_done)) == {SEVERAL}:
            findings.doubt("several consumers settled every record, so no lease proved exclusive")

    def _judge_redelivery(self, again: Redelivery, findings: Findings) -> None:
        row, holds, name = again.row, self._holds, self._records.name(again.row)
        partition, opened = self._records.partitions[row], holds.opened.get(again.process, -1)
        settled = holds.settled[row]
        if not self._in_order and row not in self._dead and holds.follows_final_lease(again):
            was_settled = holds.settled_since[row] < again.event
            text = (
                f"{name} was leased to process {again.process} after the lease with which "
                f"process {holds.settler[row]} settled it"
            )
            kind = "redelivered-settled" if was_settled else "redelivered-held"
            findings.add(kind, text, again.since, settled, again.event)
        elif 0 <= holds.settled_since[row] < again.event and row not in self._dead:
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

    def _judge_arrivals(self, findings: Findings) -> None:
        """Checks the order within each delivery, ignoring records that its consumer had before."""
        records = self._records
        for arrivals in self._arrivals.values():
            previous: dict[tuple[int, int], int] = {}  # event, partition -> row
            for row, event in arrivals.items():
                where = event, records.partitions[row]
                before, previous[where] = previous.get(where, row), row
                if 0 <= records.offsets[row] < records.offsets[before]:
                    text = f"{records.name(before)} was delivered before {records.name(row)}"
                    findings.add("partition-order", text, event)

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
            is_reversed = 0 <= self._drained.get(row, -1) < self._drained.get(older, -1)
            if is_reversed or not 0 <= done[older] <= first[row]:
                name, waiting = self._records.name(row), self._records.name(older)
                text = f"{name} was delivered before {waiting} of the same key {key} was done"
                findings.add("key-order", text, first[older], done[older], first[row])

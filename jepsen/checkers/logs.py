"""What readers got and what replicas have, against what was sent.

An acknowledged record is on every replica, once, at its offset. What was read stays. What one
process sends to a partition is stored in that order, behind all that was acknowledged before.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import NOT_STORED, STORED, Handler, Records
from jepsen.history import HistoryEvent

DEAD_LETTERS = "dead-letters"


@dataclass(frozen=True)
class ReplicaRead:
    """What one had at the end: offsets, and the rows of the records there; -1: nobody sent it."""

    node: int
    event: int
    offsets: array[int]
    rows: array[int]

    def has_same(self, other: ReplicaRead) -> bool:
        return self.offsets == other.offsets and self.rows == other.rows


@dataclass(frozen=True)
class Jump:
    """A reader that did not go on behind the last offset that it had got."""

    process: int
    partition: int
    last: int
    offset: int
    event: int


class LogChecker:
    """Of topics that keep their records, also when they are settled. With `is_compacted`, another
    checker decides which records may be absent."""

    def __init__(self, records: Records, *, is_compacted: bool = False) -> None:
        self._is_compacted = is_compacted
        self._records = records
        self._replicas: dict[int, list[ReplicaRead]] = {}  # by partition
        self._unread: dict[int, str] = {}  # by process: replicas whose reading has not ended well
        self._found_in = array("q")  # by row: the partition whose replica had it last, -1 = none
        self._found_by = array("q")  # by row: the event of that reading
        self._doubled: dict[int, None] = {}  # rows
        self._demanded: dict[int, int] = {}  # row -> offset
        self._last: dict[tuple[int, int], int] = {}  # process, partition -> offset
        self._jumps: list[Jump] = []

    def handlers(self) -> dict[str, Handler]:
        return {
            "append": self._append,
            "assign": self._assign,
            "poll": self._poll,
            "follow": self._poll,
            "read-replica": self._read_replica,
        }

    def finish(self, findings: Findings) -> None:
        for text in self._unread.values():
            findings.doubt(f"{text} could not be read to its end")
        self._extend_columns()
        self._judge_places(findings)
        self._judge_records(findings)
        for partition, replicas in sorted(self._replicas.items()):
            for replica in replicas[1:]:
                self._compare(partition, replicas[0], replica, findings)
        self._judge_jumps(findings)
        for partition, log in sorted(self._records.logs.items()):
            rows = [log[offset] for offset in sorted(log)]
            rows = [row for row in rows if row not in self._records.elsewhere]
            judge_order(self._records, partition, rows, findings)

    # ------------------------------------------------------------------------------------- events

    def _append(self, event: HistoryEvent) -> None:
        if event["type"] == "invoke":
            self._demanded[len(self._records) - 1] = event["value"]["expected_offset"]

    def _assign(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            for partition in event["value"]:
                self._last.pop((int(event["process"]), partition), None)

    def _poll(self, event: HistoryEvent) -> None:
        if event["type"] != "ok":
            return
        process, index, records = int(event["process"]), event["index"], self._records
        for _, polled in event["value"]:
            for name, found in polled.items():
                partition = int(name)
                last = self._last.get((process, partition), -1)
                for offset, value in found:
                    if offset != last + 1 and last >= 0:
                        self._jumps.append(Jump(process, partition, last, offset, index))
                    last = offset
                    row = records.see(value, partition, offset, index)
                    if row >= 0 and records.polled[row] < 0:
                        records.polled[row] = index
                self._last[process, partition] = last

    def _read_replica(self, event: HistoryEvent) -> None:
        where, process = event["value"], int(event["process"])
        partition, node = where["partition"], where["node"]
        if where["topic"] == DEAD_LETTERS:
            return
        if event["type"] == "invoke":
            self._unread[process] = f"the replica of partition {partition} on node {node}"
        if event["type"] != "ok":
            return
        del self._unread[process]
        found, row_of = where["records"], self._records.row_of
        replica = ReplicaRead(
            node,
            event["index"],
            array("q", [offset for offset, _ in found]),
            array("q", [row_of.get(value, -1) for _, value in found]),
        )
        others = self._replicas.setdefault(partition, [])
        if not any(replica.has_same(other) for other in others):
            self._find(partition, found, event["index"])
        others.append(replica)

    def _find(self, partition: int, found: Sequence[tuple[int, int]], index: int) -> None:
        self._extend_columns()
        see, found_in, found_by = self._records.see, self._found_in, self._found_by
        for offset, value in found:
            row = see(value, partition, offset, index)
            if row < 0:
                continue
            if found_by[row] == index or found_in[row] not in (-1, partition):
                self._doubled[row] = None
            found_in[row], found_by[row] = partition, index

    def _extend_columns(self) -> None:
        """For what was sent since."""
        missing = array("q", [-1]) * (len(self._records) - len(self._found_in))
        self._found_in += missing
        self._found_by += missing

    # ------------------------------------------------------------------------------------ verdicts

    def _judge_places(self, findings: Findings) -> None:
        records = self._records
        for row, place in records.elsewhere.items():
            text = (
                f"{records.name(row)} is at offset {records.offsets[row]} of partition "
                f"{records.partitions[row]}, and at offset {place.offset} of {place.partition}"
            )
            kind = "duplicated" if row in self._doubled else "offset-changed"
            findings.add(kind, text, records.invoked[row], records.answered[row], place.event)
        for (partition, offset), (row, event) in records.replaced.items():
            before = records.logs[partition][offset]
            text = (
                f"offset {offset} of partition {partition} had {records.name(before)}, "
                f"and has {records.name(row)}"
            )
            findings.add("offset-changed", text, records.answered[before], event)
        for row, demanded in self._demanded.items():
            if (offset := records.offsets[row]) not in (-1, demanded):
                text = f"{records.name(row)} is at offset {offset}, and not at {demanded}"
                findings.add("wrong-offset", text, records.invoked[row], records.answered[row])
        for value, place in records.unexpected.items():
            text = f"{value}, at offset {place.offset} of partition {place.partition}"
            findings.add("unexpected", text, place.event)

    def _judge_records(self, findings: Findings) -> None:
        records, replicas = self._records, self._replicas
        unread: dict[int, None] = {}  # partitions
        for row, outcome in enumerate(records.outcomes):
            events = records.invoked[row], records.answered[row], records.polled[row]
            if outcome == NOT_STORED and records.offsets[row] >= 0:
                text = f"{records.name(row)} is at offset {records.offsets[row]}"
                findings.add("aborted-read", text, *events)
            if self._found_in[row] >= 0:
                continue
            if outcome != STORED and records.polled[row] < 0:
                continue
            partition = records.partitions[row]
            if partition not in replicas:
                unread[partition] = None
                continue
            if self._is_compacted:
                continue
            kind = "lost" if outcome == STORED else "vanished"
            where = f"offset {records.offsets[row]} of partition {partition}"
            findings.add(kind, f"{records.name(row)} was at {where}", *events)
        for partition in unread:
            findings.doubt(f"no replica of partition {partition} was read at the end")

    def _compare(
        self, partition: int, one: ReplicaRead, other: ReplicaRead, findings: Findings
    ) -> None:
        if one.has_same(other):
            return
        logs = [dict(zip(r.offsets, r.rows, strict=True)) for r in (one, other)]
        offsets = sorted({**logs[0], **logs[1]})
        if differing := [o for o in offsets if logs[0].get(o) != logs[1].get(o)]:
            text = (
                f"nodes {one.node} and {other.node} differ in {len(differing)} offsets of "
                f"partition {partition}, first in {differing[0]}"
            )
            findings.add("diverged", text, one.event, other.event)

    def _judge_jumps(self, findings: Findings) -> None:
        for jump in self._jumps:
            text = (
                f"process {jump.process} got offset {jump.offset} of partition {jump.partition} "
                f"after {jump.last}"
            )
            log = self._records.logs.get(jump.partition, {})
            if jump.offset <= jump.last:
                findings.add("poll-back", text, jump.event)
            elif any(offset in log for offset in range(jump.last + 1, jump.offset)):
                findings.add("poll-skip", text, jump.event)


def judge_order(records: Records, partition: int, rows: list[int], findings: Findings) -> None:
    """`rows`: of a partition, by offset."""
    invoked, answered, senders = records.invoked, records.answered, records.senders
    last_of: dict[int, int] = {}  # sender -> its last row so far
    latest = rows[0] if rows else 0  # of the rows so far, the one that was sent last
    for row in rows:
        before = last_of.get(senders[row], -1)
        if before > row:
            text = f"partition {partition} has {records.name(before)} before {records.values[row]}"
            findings.add("reordered", text, invoked[row], invoked[before])
        else:
            last_of[senders[row]] = row
        if 0 <= answered[row] < invoked[latest] and records.outcomes[row] == STORED:
            text = (
                f"partition {partition} has {records.name(latest)} before {records.name(row)}, "
                "which was acknowledged before the other one was sent"
            )
            findings.add("late-overtakes", text, answered[row], invoked[latest])
        if invoked[row] > invoked[latest]:
            latest = row

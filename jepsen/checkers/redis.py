"""Checks the history of the `redis` workload, using only what a Redis client can observe."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

_FUNCTIONS = ("add", "read", "scan", "deliver", "ack", "abandon", "claim", "sweep", "pending")

EntryId = tuple[int, int]


@dataclass(frozen=True)
class StreamOperation:
    """Holds a successful operation, with the indexes of its first and last event."""

    invoked: int
    ended: int
    value: dict[str, Any]

    @property
    def ids(self) -> list[EntryId]:
        value = self.value
        texts = value["ids"] if "ids" in value else [text for text, _ in value["entries"]]
        return [_parsed(text) for text in texts]

    @property
    def entries(self) -> list[tuple[EntryId, int]]:
        value = self.value
        numbers = value["values"] if "values" in value else [n for _, n in value["entries"]]
        return list(zip(self.ids, numbers, strict=True))


class StreamHistory:
    """Holds the operations on one stream: all that were invoked, and those that succeeded."""

    def __init__(self) -> None:
        self.invoked: defaultdict[str, list[StreamOperation]] = defaultdict(list)
        self.succeeded: defaultdict[str, list[StreamOperation]] = defaultdict(list)

    def done(self, *functions: str) -> list[StreamOperation]:
        return [operation for function in functions for operation in self.succeeded[function]]

    def first_invoked(self, function: str) -> dict[EntryId, int]:
        """Returns the index at which this function was first invoked for each id."""
        return {i: op.invoked for op in reversed(self.invoked[function]) for i in op.ids}


class RedisChecker:
    """Compares what clients saw with the final contents of each stream, and follows its group."""

    def __init__(self) -> None:
        self._streams: defaultdict[str, StreamHistory] = defaultdict(StreamHistory)
        self._invoked: dict[int | str, int] = {}
        self._found = Findings()
        self._was_consumed = self._is_drained = False

    def handlers(self) -> dict[str, Handler]:
        return {"drain": self._drain, **{f"redis-{name}": self._observe for name in _FUNCTIONS}}

    def finish(self, findings: Findings) -> None:
        findings.include(self._found)
        for name, stream in self._streams.items():
            found = Findings()
            _check_rising_ids(stream, found)
            _check_single_delivery(stream, found)
            _check_acknowledgements(stream, found)
            if scans := stream.done("scan"):
                _check_contents(stream, scans[-1], found)
                _check_reads(stream, scans[-1], found)
                if self._is_drained:
                    _check_drained(stream, scans[-1], found)
            findings.include(found, f"{name}: ")
        streams = self._streams.values()
        if not self._is_drained or not all(stream.done("scan") for stream in streams):
            findings.doubt("the streams were not drained, so losses cannot be ruled out")
        if not any(stream.done("add") for stream in streams):
            findings.doubt("no entry was acknowledged, so durability was not tested")
        if not self._was_consumed:
            findings.doubt("no XACK succeeded before the drain, so consuming was not tested")
        if not any(claim.ids for stream in streams for claim in stream.done("claim")):
            findings.doubt("no claim was won, so claiming was not tested")

    def _drain(self, event: HistoryEvent) -> None:
        if event["type"] == "invoke":
            self._was_consumed = any(stream.done("ack") for stream in self._streams.values())
        self._is_drained = event["type"] == "ok"

    def _observe(self, event: HistoryEvent) -> None:
        function, index, value = event["f"].removeprefix("redis-"), event["index"], event["value"]
        stream = self._streams[value["stream"]]
        if event["type"] == "invoke":
            self._invoked[event["process"]] = index
            stream.invoked[function].append(StreamOperation(index, index, value))
        elif event["type"] == "ok":
            invoked = self._invoked.pop(event["process"])
            stream.succeeded[function].append(StreamOperation(invoked, index, value))
        elif event["type"] == "fail":
            self._found.add("rejected", f"{event['f']}: {event.get('error')}", index)


class AcknowledgedIds:
    """Finds the highest id that XADD had returned before an event."""

    def __init__(self, stream: StreamHistory) -> None:
        self._indexes = [-1]
        self._highest = [(0, 0)]
        for add in stream.done("add"):
            if (highest := max(add.ids)) > self._highest[-1]:
                self._indexes.append(add.ended)
                self._highest.append(highest)

    def before(self, index: int) -> tuple[EntryId, int]:
        """Returns the id and the event that returned it."""
        place = bisect_right(self._indexes, index) - 1
        return self._highest[place], self._indexes[place]


def _check_rising_ids(stream: StreamHistory, found: Findings) -> None:
    for operation in stream.done("add", "read", "scan", "deliver"):
        for first, second in pairwise(operation.ids):
            if second <= first:
                found.add("id-order", f"{_text(second)} follows {_text(first)}", operation.ended)
    acknowledged = AcknowledgedIds(stream)
    for add in stream.done("add"):
        highest, index = acknowledged.before(add.invoked)
        if (lowest := min(add.ids)) <= highest:
            text = f"XADD returned {_text(lowest)} after it had returned {_text(highest)}"
            found.add("id-order", text, index, add.ended)


def _check_contents(stream: StreamHistory, scan: StreamOperation, found: Findings) -> None:
    """An indeterminate XADD may take effect after the scan, so later replies prove no loss."""
    stored, ids_of_values = dict(scan.entries), {}
    sent = {number for add in stream.invoked["add"] for number in add.value["values"]}
    for entry_id, number in scan.entries:
        if number not in sent:
            found.add("unexpected", f"nobody sent {number}, in {_text(entry_id)}", scan.ended)
        elif number in ids_of_values:
            found.add("duplicated", f"value {number} is stored twice", scan.ended)
        ids_of_values[number] = entry_id
    for add in stream.invoked["add"]:
        present = [number for number in add.value["values"] if number in ids_of_values]
        if add.value["atomic"] and present not in ([], add.value["values"]):
            found.add("partial", f"EXEC stored only {present}", add.invoked, scan.ended)
        if present != sorted(present, key=ids_of_values.__getitem__):
            found.add("reordered", f"{present} are out of order", add.invoked, scan.ended)
    for function in ("add", "read", "deliver", "claim", "sweep"):
        for operation in stream.done(function):
            for entry_id, number in operation.entries:
                text, events = f"entry {_text(entry_id)}", (operation.ended, scan.ended)
                if stored.get(entry_id, number) != number:
                    found.add("id-changed", f"{text} had {number}, then another value", *events)
                elif entry_id not in stored and operation.ended < scan.invoked:
                    kind = "lost" if function == "add" else "vanished"
                    found.add(kind, f"{text} with value {number} is missing", *events)


def _check_reads(stream: StreamHistory, scan: StreamOperation, found: Findings) -> None:
    stored, acknowledged = sorted(scan.ids), AcknowledgedIds(stream)
    for read in stream.done("read"):
        after, ids = _parsed(read.value["after"]), read.ids
        last = max(ids, default=after)
        if ids and ids[0] <= after:
            found.add("poll-back", f"{_text(ids[0])} is not after {_text(after)}", read.ended)
        expected = stored[bisect_right(stored, after) : bisect_right(stored, last)]
        if skipped := set(expected).difference(ids):
            found.add("poll-skip", f"XREAD skipped {_text(min(skipped))}", read.ended)
        highest, index = acknowledged.before(read.invoked)
        if read.value["is_complete"] and last < highest:
            found.add("stale-read", f"XREAD did not see {_text(highest)}", index, read.ended)


def _check_single_delivery(stream: StreamHistory, found: Findings) -> None:
    """An entry is new only once, and a claim can win it only once, after it was abandoned."""
    for function, kind in (("deliver", "redelivered-held"), ("claim", "claimed-twice")):
        first: dict[EntryId, int] = {}
        for operation in stream.done(function):
            for entry_id in operation.ids:
                if entry_id in first:
                    text = f"two consumers received {_text(entry_id)}"
                    found.add(kind, text, first[entry_id], operation.ended)
                first[entry_id] = operation.ended
    abandoned = stream.first_invoked("abandon")
    for claim in stream.done("claim"):
        for entry_id in claim.ids:
            if abandoned.get(entry_id, claim.ended) >= claim.ended:
                text = f"{_text(entry_id)} was claimed although it was not idle"
                found.add("redelivered-held", text, claim.ended)


def _check_acknowledgements(stream: StreamHistory, found: Findings) -> None:
    settled = {i: ack.ended for ack in reversed(stream.done("ack")) for i in ack.ids}
    for operation in stream.done("deliver", "claim", "sweep", "pending"):
        for entry_id in operation.ids:
            if settled.get(entry_id, operation.invoked) < operation.invoked:
                text = f"{_text(entry_id)} is back after its XACK"
                found.add("redelivered-settled", text, settled[entry_id], operation.ended)
    attempts: defaultdict[EntryId, int] = defaultdict(int)
    for ack in stream.invoked["ack"]:
        for entry_id in ack.ids:
            attempts[entry_id] += 1
    for ack in stream.done("ack"):
        count, certain = ack.value["count"], sum(attempts[i] == 1 for i in ack.ids)
        if count < certain:
            found.add("lost", f"XACK found {count} of {certain} pending entries", ack.ended)


def _check_drained(stream: StreamHistory, scan: StreamOperation, found: Findings) -> None:
    acknowledged = stream.first_invoked("ack")
    for entry_id in scan.ids:
        if entry_id not in acknowledged:
            text = f"the group no longer offers {_text(entry_id)}, but nobody acknowledged it"
            found.add("lost", text, scan.ended)


def _parsed(text: str) -> EntryId:
    ms, _, sequence = text.partition("-")
    return int(ms), int(sequence)


def _text(entry_id: EntryId) -> str:
    return f"{entry_id[0]}-{entry_id[1]}"

"""Checks the history of the `sqs` workload, using only what an SQS client can observe."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import combinations, product
from typing import Any

from jepsen.checkers.faults import FaultLog
from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

NEVER = 1 << 62  # is later than the index of every event
# Leaders measure a visibility timeout with their own clocks, so only a clear shortfall counts.
HIDDEN_SHARE_MIN = 0.75


@dataclass(frozen=True)
class _Receive:
    """Describes a successful receive. `began` and `ended` are its events."""

    began: HistoryEvent
    ended: HistoryEvent
    values: list[int]


@dataclass
class _Message:
    """Holds the index of the first event of each kind that concerned a message."""

    value: int
    queue: str
    group: str | None
    sent: int
    acknowledged: int = NEVER
    deleting: int = NEVER
    deleted: int = NEVER
    releasing: int = NEVER
    copies: dict[str, int] = field(default_factory=dict)
    receives: list[_Receive] = field(default_factory=list)

    def precedes(self, other: _Message) -> bool:
        """Returns whether a FIFO queue must deliver it before `other`, which was sent later."""
        if self.sent == other.sent:
            return self.acknowledged <= other.acknowledged < NEVER
        return self.acknowledged < other.sent


class SqsChecker:
    """Finds messages that were lost, duplicated, reordered within a FIFO group, or delivered while
    they were hidden or after they were deleted."""

    def __init__(self, faults: FaultLog) -> None:
        self._faults = faults
        self._messages: dict[tuple[str, int], _Message] = {}  # by queue and value
        self._began: dict[int | str, HistoryEvent] = {}
        self._receives: list[_Receive] = []
        self._rejections: list[HistoryEvent] = []
        self._drain_began = NEVER
        self._is_drained = False

    def handlers(self) -> dict[str, Handler]:
        functions = ("sqs-send", "sqs-receive", "sqs-delete", "sqs-release")
        return {"drain": self._drain, **dict.fromkeys(functions, self._observe)}

    def finish(self, findings: Findings) -> None:
        for event in self._rejections:
            findings.add("rejected", f"{event['f']}: {event.get('error')}", event["index"])
        for receive in self._receives:
            self._attribute(receive, findings)
        groups: dict[tuple[str, str], list[_Message]] = {}
        for message in self._messages.values():
            self._judge_message(message, findings)
            if message.group is not None:
                groups.setdefault((message.queue, message.group), []).append(message)
        compared = sum(_judge_order(messages, findings) for messages in groups.values())
        if not self._is_drained:
            findings.doubt("the queues were not drained, so losses cannot be ruled out")
        if not any(message.deleted < self._drain_began for message in self._messages.values()):
            findings.doubt("no message was deleted before the drain, so consuming was not tested")
        if not compared:
            findings.doubt("no group delivered two acknowledged messages, so order was not tested")

    def _drain(self, event: HistoryEvent) -> None:
        self._drain_began = min(self._drain_began, event["index"])
        self._is_drained = event["type"] == "ok"

    def _observe(self, event: HistoryEvent) -> None:
        kind, function, value, index = event["type"], event["f"], event["value"], event["index"]
        if kind == "fail":
            self._rejections.append(event)
        elif function == "sqs-receive":
            if kind == "invoke":
                self._began[event["process"]] = event
            elif kind == "ok" and value["messages"]:
                values = [number for number, _ in value["messages"]]
                self._receives.append(_Receive(self._began[event["process"]], event, values))
        elif (function, kind) == ("sqs-send", "invoke"):
            for queue, number in _copies(value):
                message = _Message(number, queue, value["group"], index)
                self._messages.setdefault((queue, number), message)
        elif milestone := _MILESTONES.get((function, kind)):
            for key in _copies(value):
                if (known := self._messages.get(key)) and getattr(known, milestone) == NEVER:
                    setattr(known, milestone, index)

    def _attribute(self, receive: _Receive, findings: Findings) -> None:
        index, queue = receive.ended["index"], receive.ended["value"]["queue"]
        for value, copy in receive.ended["value"]["messages"]:
            message = self._messages.get((queue, value))
            if message is None or message.sent > index:
                findings.add("unexpected", f"nobody sent message {value} to {queue}", index)
                continue
            message.copies.setdefault(copy, index)
            message.receives.append(receive)

    def _judge_message(self, message: _Message, findings: Findings) -> None:
        name = f"message {message.value} of {message.queue}"
        was_stored = message.acknowledged < NEVER or message.receives
        if self._is_drained and was_stored and message.deleting == NEVER:
            findings.add("lost", f"{name} is gone, but nobody deleted it", message.sent)
        if len(message.copies) > 1:
            text = f"{name} was delivered as {' and as '.join(message.copies)}"
            findings.add("duplicated", text, *message.copies.values())
        for receive in message.receives:
            if receive.began["index"] > message.deleted:
                text = f"{name} was received after its deletion"
                findings.add("redelivered-settled", text, message.deleted, receive.ended["index"])
        if "clock" in self._faults.attempted:
            return
        for first, second in combinations(message.receives, 2):
            if second.ended["index"] < message.releasing and _overlap(first, second):
                text = f"{name} was received twice within its visibility timeout"
                findings.add("redelivered-held", text, first.ended["index"], second.ended["index"])


_MILESTONES = {
    ("sqs-send", "ok"): "acknowledged",
    ("sqs-delete", "invoke"): "deleting",
    ("sqs-delete", "ok"): "deleted",
    ("sqs-release", "invoke"): "releasing",
}


def _copies(value: dict[str, Any]) -> Iterable[tuple[str, int]]:
    """Returns the queue and value of each message that an operation concerns."""
    return product(value.get("subscribers") or [value["queue"]], value["values"])


def _overlap(first: _Receive, second: _Receive) -> bool:
    """Returns whether both receives took place within one visibility timeout."""
    span_ns = second.ended["time"] - min(first.began["time"], second.began["time"])
    hidden_s: int = min(receive.began["value"]["visibility_s"] for receive in (first, second))
    return span_ns < HIDDEN_SHARE_MIN * hidden_s * 1e9


def _judge_order(messages: list[_Message], findings: Findings) -> int:
    """Checks one group, given in the order of sending. Returns how many pairs were compared.

    A response may contain a message only if each predecessor comes before it in that response or
    is gone. A predecessor is not gone if nobody has asked to delete it, or if it appears again.
    """
    compared = 0
    for position, earlier in enumerate(messages):
        last_began = max((receive.began["index"] for receive in earlier.receives), default=-1)
        overtakings = []
        for later in messages[position + 1 :]:
            if not later.receives or not earlier.precedes(later):
                continue
            compared += 1
            for receive in later.receives:
                index, values = receive.ended["index"], receive.values
                if earlier.value in values:
                    is_wrong = values.index(earlier.value) > values.index(later.value)
                else:
                    is_wrong = index < max(earlier.deleting, last_began)
                if is_wrong:
                    overtakings.append((index, later.value))
        if overtakings:
            index, value = min(overtakings)
            text = f"message {value} overtook {earlier.value} in group {earlier.group}"
            findings.add("key-order", f"{text} of {earlier.queue}", earlier.sent, index)
    return compared

"""Checks the history of the `outage` workload, in which backlogs fill the disks."""

from __future__ import annotations

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

CONSUMED = "outage-consumed"
PURGED = "outage-purged"
KEPT = "outage-kept"
SMALL = "outage-small"
DEAD = "outage-dead"

_Message = tuple[str, int]  # a queue and a value


def is_rejected(queue: str, value: int) -> bool:
    """Returns whether consumers reject the message, however often they receive it."""
    return queue == CONSUMED and value % 10 == 0


class OutageChecker:
    """Each confirmed message that was not purged must arrive, and each goal must be reached."""

    def __init__(self) -> None:
        self._found = Findings()
        self._possible: set[_Message] = set()
        self._owed: dict[_Message, int] = {}  # with the event that confirmed it
        self._received: set[_Message] = set()

    def handlers(self) -> dict[str, Handler]:
        return {
            "outage-publish": self._publish,
            "outage-receive": self._receive,
            "outage-goal": self._goal,
        }

    def finish(self, findings: Findings) -> None:
        findings.include(self._found)
        if not any(queue == DEAD for queue, _ in self._owed):
            findings.doubt("no message was to be rejected, so dead letters were not tested")
        for (queue, value), index in self._owed.items():
            if queue != PURGED and (queue, value) not in self._received:
                kind = "dead-lettered-never" if queue == DEAD else "lost"
                findings.add(kind, f"{queue} never delivered {value}", index)

    def _publish(self, event: HistoryEvent) -> None:
        queue = event["value"]["queue"]
        values = event["value"]["values"]
        messages = [(queue, value) for value in values]
        messages += [(DEAD, value) for value in values if is_rejected(queue, value)]
        self._possible.update(messages)
        if event["type"] == "ok":
            self._owed.update(dict.fromkeys(messages, event["index"]))

    def _receive(self, event: HistoryEvent) -> None:
        queue = event["value"]["queue"]
        for value in event["value"].get("values", ()):
            self._received.add((queue, value))
            if (queue, value) not in self._possible:
                self._found.add("unexpected", f"nobody sent {value} to {queue}", event["index"])

    def _goal(self, event: HistoryEvent) -> None:
        if event["type"] == "fail":
            text = "could not {goal}; the disks have {free_bytes} bytes free"
            self._found.add("stuck", text.format(**event["value"]), event["index"])

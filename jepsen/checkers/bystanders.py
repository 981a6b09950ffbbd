"""Checks what light clients experience beside heavy ones and planned restarts.

Operations named `bystander-*` are those of the light clients. The others may wait and fail, but
must not lose a message.
"""

from __future__ import annotations

from collections import defaultdict
from math import inf
from typing import Any, cast

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

BYSTANDER, OTHER = "bystander", "other"
REQUESTS = ("publish", "subscribe", "acknowledge", "declare", "delete")
HEALTH, LISTING = "operator-health", "operator-listing"
BESIDE_RESTART = "beside_restart"  # marks a request that ran while another node was restarted


class BystanderChecker:
    """`longest_waits_s` has a time for each queue and each request, and one for "delivery".
    `beside_restarts_s` has only the requests that are marked BESIDE_RESTART."""

    def __init__(self, wait_s_max: float = inf) -> None:
        self.longest_waits_s: dict[str, dict[str, float]] = defaultdict(dict)
        self.beside_restarts_s: dict[str, dict[str, float]] = defaultdict(dict)
        self._wait_s_max = wait_s_max
        self._found = Findings()
        self._invoked: dict[object, HistoryEvent] = {}  # by process
        self._owed: dict[int, HistoryEvent] = {}  # the confirmation of each value yet to arrive
        self._received: set[int] = set()
        self._light: set[int] = set()  # the values that bystanders have published
        self._backlog_read_at: dict[str, int] = {}  # by queue
        self._untested = {f"{OTHER}-publish", f"{OTHER}-receive", HEALTH, LISTING}

    @property
    def is_drained(self) -> bool:
        return not self._owed

    def handlers(self) -> dict[str, Handler]:
        return {f"{BYSTANDER}-{name}": self._request for name in REQUESTS} | {
            f"{BYSTANDER}-publish": self._light_publish,
            f"{BYSTANDER}-receive": self._light_receive,
            f"{OTHER}-publish": self._publish,
            f"{OTHER}-receive": self._receive,
            HEALTH: self._inspection,
            LISTING: self._inspection,
        }

    def observe(
        self, time_ns: int, process: int, kind: str, function: str, value: Any, error: str
    ) -> None:
        """Takes an event while it happens, instead of from a history."""
        event = {"index": -1, "time": time_ns, "process": process, "type": kind, "f": function}
        if handler := self.handlers().get(function):
            handler(cast("HistoryEvent", event | {"value": value, "error": error}))

    def finish(self, findings: Findings) -> None:
        findings.include(self._found)
        for value, event in self._owed.items():
            text = f"{event['value']['queue']} never delivered {value}"
            findings.add("lost", text, event["index"])
        for function in sorted(self._untested):
            findings.doubt(f"no {function} has succeeded")
        for queue, waits in self.longest_waits_s.items():
            if missing := {*REQUESTS, "delivery"} - set(waits):
                findings.doubt(f"{queue} has seen no {' or '.join(sorted(missing))}")

    def _request(self, event: HistoryEvent) -> None:
        if event["type"] == "invoke":
            self._invoked[event["process"]] = event
            return
        request = event["f"].removeprefix(f"{BYSTANDER}-")
        self._note_wait(request, self._invoked.pop(event["process"])["time"], event)
        self._check_error(event)

    def _light_publish(self, event: HistoryEvent) -> None:
        self._light.update(event["value"]["values"])
        self._request(event)
        self._publish(event)

    def _publish(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            self._untested.discard(event["f"])
            waiting = (one for one in event["value"]["values"] if one not in self._received)
            self._owed.update(dict.fromkeys(waiting, event))

    def _light_receive(self, event: HistoryEvent) -> None:
        """A message waits from its confirmation, or from the end of the backlog ahead of it."""
        queue = event["value"]["queue"]
        for value in event["value"].get("values", ()):
            if value not in self._light:
                self._backlog_read_at[queue] = event["time"]
            elif value not in self._received:
                confirmed_at = self._owed.get(value, event)["time"]
                due_at = max(confirmed_at, self._backlog_read_at.get(queue, 0))
                self._note_wait("delivery", due_at, event)
        self._check_error(event)
        self._receive(event)

    def _receive(self, event: HistoryEvent) -> None:
        for value in event["value"].get("values", ()):
            self._untested.discard(event["f"])
            self._received.add(value)
            self._owed.pop(value, None)

    def _inspection(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            self._untested.discard(event["f"])
        elif event["type"] != "invoke":
            kind = "unhealthy" if event["f"] == HEALTH else "listed-down"
            self._found.add(kind, f"{event['error']} {_when(event)}", event["index"])

    def _note_wait(self, request: str, since_ns: int, event: HistoryEvent) -> None:
        queue = event["value"]["queue"]
        wait_s = (event["time"] - since_ns) / 1e9
        waits = self.longest_waits_s[queue]
        waits[request] = max(wait_s, waits.get(request, 0.0))
        if event["value"].get(BESIDE_RESTART):
            waits = self.beside_restarts_s[queue]
            waits[request] = max(wait_s, waits.get(request, 0.0))
        if wait_s > self._wait_s_max:
            text = f"{queue}: {request} took {wait_s:.3f} s {_when(event)}"
            self._found.add("delayed", text, event["index"])

    def _check_error(self, event: HistoryEvent) -> None:
        if event["type"] in ("fail", "info"):
            text = f"{event['value']['queue']}: {event['f']}: {event['error']} {_when(event)}"
            self._found.add("disturbed", text, event["index"])


def _when(event: HistoryEvent) -> str:
    return f"(at {event['time'] / 1e9:.3f} s)"

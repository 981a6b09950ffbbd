"""Checks the history of the `reuse` workload, in which names are deleted and created again."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

_FUNCTIONS = ("create", "add", "move", "read", "expire", "delete")

Generation = tuple[str, int]


class ReuseChecker:
    """A value without an answer may arrive in a later generation of its name. Once it is confirmed
    or read, it belongs to that generation alone."""

    def __init__(self) -> None:
        self._found = Findings()
        self._sent: dict[int, Generation] = {}
        self._homes: dict[int, tuple[Generation, int]] = {}  # with the event that shows it
        self._confirmed: defaultdict[Generation, dict[int, int]] = defaultdict(dict)
        self._unread: dict[Generation, None] = {}
        self._has_read_successor = False

    def handlers(self) -> dict[str, Handler]:
        return {f"reuse-{function}": self._observe for function in _FUNCTIONS}

    def finish(self, findings: Findings) -> None:
        findings.include(self._found)
        if self._unread:
            findings.doubt(f"{min(self._unread)} was not read, so losses cannot be ruled out")
        if not self._has_read_successor:
            findings.doubt("no value was read from a recreated name, so reuse was not tested")
        for function in ("move", "expire"):
            if not findings.operations[f"reuse-{function}", "ok"]:
                findings.doubt(f"no name could {function}, so that was not tested")

    def _observe(self, event: HistoryEvent) -> None:
        function, kind, index = event["f"].removeprefix("reuse-"), event["type"], event["index"]
        op = event["value"]
        generation = op["name"], op["generation"]
        if kind == "fail" and (function == "create" or not op["expiry_ms"]):
            self._found.add("rejected", f"{function} of {generation}: {event.get('error')}", index)
        elif function == "add" and kind == "invoke":
            self._sent[op["value"]] = generation
        elif function == "add" and kind == "ok":
            self._homes[op["value"]] = generation, index
            self._confirmed[generation][op["value"]] = index
            if not op["expiry_ms"]:
                self._unread[generation] = None
        elif function == "read" and kind == "ok":
            self._read(generation, op, index)

    def _read(self, generation: Generation, op: dict[str, Any], index: int) -> None:
        for value in op["values"]:
            if self._sent.get(value, ("", 0))[0] != op["name"]:
                self._found.add("unexpected", f"nobody sent {value} to {op['name']}", index)
                continue
            home, shown = self._homes.setdefault(value, (generation, index))
            if home != generation:
                self._found.add("inherited", f"{generation} has {value} of {home}", shown, index)
            self._has_read_successor |= op["generation"] > 0
        if op["is_complete"]:
            self._unread.pop(generation, None)
            for value, confirmed in self._confirmed[generation].items():
                if value not in op["values"]:
                    self._found.add("lost", f"{generation} lacks {value}", confirmed, index)

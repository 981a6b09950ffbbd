"""Checks the history of the `mirror` workloads, in which a bank moves to another site and back.

Both sites together must behave like one bank. The only exception is a forced promotion, which may
give up whole transactions that the primary had not acknowledged by the time that it reports.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from jepsen.checkers.bank import LEDGER, BankChecker, Entry
from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

PRIMARY, STANDBY = SITES = "primary", "standby"


class MirrorChecker:
    """Removes what may be given up from the history, and hands the rest to a BankChecker."""

    def __init__(self) -> None:
        self._bank = BankChecker()
        self._events: list[HistoryEvent] = []
        self._promotions: dict[str, dict[str, Any]] = {}  # by site
        self._reads: dict[str, HistoryEvent] = {}  # by site
        self._failed_back_at = math.inf  # the index of that event

    def handlers(self) -> dict[str, Handler]:
        own: dict[str, Handler] = {"mirror-promote": self._promote, "mirror-read": self._read}
        return dict.fromkeys(self._bank.handlers(), self._events.append) | own

    def finish(self, findings: Findings) -> None:
        given_up, handlers = self._given_up(), self._bank.handlers()
        for event in _surviving(self._events, given_up):
            handlers[event["f"]](event)
        self._bank.finish(findings)
        self._compare_sites(findings)
        self._check_coverage(findings, given_up)

    def _promote(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            self._promotions[event["value"]["site"]] = event["value"]
            if event["value"]["site"] == PRIMARY:
                self._failed_back_at = event["index"]

    def _read(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            self._reads[event["value"]["site"]] = event

    @property
    def _complete_until(self) -> float:
        """The time before which every acknowledged transaction must survive."""
        promotion = self._promotions.get(STANDBY)
        if promotion is None or not promotion["force"]:
            return math.inf
        return -math.inf if promotion["complete_until"] is None else promotion["complete_until"]

    def _given_up(self) -> set[Entry]:
        """Returns the outputs of the transactions that are absent as a whole, and may be."""
        if (complete_until := self._complete_until) == math.inf:
            return set()
        stored = {
            (event["value"]["topic"], value)
            for event in self._events
            if (event["f"], event["type"]) == ("read-replica", "ok")
            for _, value in event["value"]["records"]
        }
        given_up: set[Entry] = set()
        for event in self._events:
            is_late = event["type"] == "ok" and event["time"] >= complete_until
            is_unprotected = event.get("site") == PRIMARY and (is_late or event["type"] == "info")
            if is_unprotected and event["index"] < self._failed_back_at:
                outputs = _outputs(event)
                given_up.update(outputs if stored.isdisjoint(outputs) else ())
        return given_up

    def _compare_sites(self, findings: Findings) -> None:
        if len(self._reads) < len(SITES):
            findings.doubt("the sites were not read after the failback, so they were not compared")
            return
        first, second = ({*map(tuple, one["value"]["records"])} for one in self._reads.values())
        if different := first ^ second:
            topic, partition, offset, _ = min(different)
            text = f"the sites differ at offset {offset} in partition {partition} of {topic}"
            findings.add("diverged", text, *(one["index"] for one in self._reads.values()))

    def _check_coverage(self, findings: Findings, given_up: set[Entry]) -> None:
        committed = {
            event.get("site")
            for event in self._events
            if (event["f"], event["type"]) == ("transact", "ok")
            and given_up.isdisjoint(_outputs(event))
        }
        for site in SITES:
            if site not in self._promotions:
                findings.doubt(f"the {site} site was not promoted")
            elif site not in committed:
                findings.doubt(f"no transaction of the {site} site is stored, so it was not tested")
        if self._complete_until == -math.inf:
            findings.doubt("the forced promotion reported no time, so losses cannot be ruled out")


def _outputs(event: HistoryEvent) -> list[Entry]:
    outputs = event["value"]["outputs"] if event["f"] == "transact" else ()
    return [(topic, value) for topic, _, value in outputs]


def _surviving(events: list[HistoryEvent], given_up: set[Entry]) -> Iterator[HistoryEvent]:
    """Omits the transactions that were given up, and that the primary's clients saw their records.

    A transaction that has survived keeps its inputs, because they must have survived too.
    """
    aborted = {entry for one in events if one["type"] == "fail" for entry in _outputs(one)}
    for event in events:
        value, outputs = event["value"], _outputs(event)
        if event.get("site") != PRIMARY:
            yield event
        elif (event["f"], event["type"]) == ("audit", "ok"):
            yield event | {"value": [one for one in value if (LEDGER, one) not in given_up]}
        elif aborted.intersection(outputs):
            inputs = [one for one in value["inputs"] if tuple(one) not in given_up]
            yield event | {"value": value | {"inputs": inputs}}
        elif given_up.isdisjoint(outputs):
            yield event

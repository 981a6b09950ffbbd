"""Checks the history of the `mqtt` workload, using only what MQTT clients can observe.

An inbox is a persistent session or a shared subscription, and must get every message and will.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

WILL_QOS = 2
_FUNCTIONS = (
    "mqtt-connect",
    "mqtt-ping",
    "mqtt-subscribe",
    "mqtt-publish",
    "mqtt-deliver",
    "drain",
)


@dataclass
class _Sent:
    publisher: str | None  # This is None for a will, which has no place in an order.
    qos: int
    invoked: int
    confirmed: int | None = None


@dataclass
class _Connection:
    client: str
    invoked: int
    accepted: int | None = None
    last_answered: int = -1  # the invocation of the last ping that got an answer
    pinged: int = -1


class MqttChecker:
    """Finds lost messages, wills and sessions, repeated or reordered messages of QoS 2, and client
    ids with two connections. The workload also uses it to end its drain early."""

    def __init__(self) -> None:
        self._sent: dict[int, _Sent] = {}
        self._connections: dict[int | str, _Connection] = {}  # by process
        self._qos: dict[str, int] = {}  # by inbox
        self._delivered: dict[str, dict[int, int]] = {}  # the first events, by inbox and value
        self._repeats: list[tuple[str, int, int]] = []  # inbox, value and event
        self._sessions: dict[str, int] = {}  # the event that shows it stored, by client
        self._forgotten: list[tuple[str, int]] = []  # client and event
        self._drain_began: float = float("inf")
        self._is_drained = False

    def handlers(self) -> dict[str, Handler]:
        return dict.fromkeys(_FUNCTIONS, self.observe)

    def observe(self, event: HistoryEvent) -> None:
        value, index = event["value"], event["index"]
        match event["f"], event["type"]:
            case "mqtt-connect", "invoke":
                self._connections[event["process"]] = _Connection(value["client"], index)
                if value["will"] is not None:
                    self._sent[value["will"]] = _Sent(None, WILL_QOS, index)
            case "mqtt-connect", "ok":
                self._accepted(event)
            case "mqtt-ping", "invoke":
                self._connections[event["process"]].pinged = index
            case "mqtt-ping", "ok":
                connection = self._connections[event["process"]]
                connection.last_answered = connection.pinged
            case "mqtt-subscribe", "ok":
                self._qos[value["inbox"]] = value["qos"]
            case "mqtt-publish", "invoke":
                for number in value["values"]:
                    self._sent[number] = _Sent(value["client"], value["qos"], index)
            case "mqtt-publish", _:
                for number in value["confirmed"]:
                    self._sent[number].confirmed = index
            case "mqtt-deliver", "ok":
                delivered = self._delivered.setdefault(value["inbox"], {})
                for number in value["values"]:
                    if number in delivered:
                        self._repeats.append((value["inbox"], number, index))
                    delivered.setdefault(number, index)
            case "drain", kind:
                self._drain_began = min(self._drain_began, index)
                self._is_drained = kind == "ok"

    def missing(self) -> Iterator[tuple[str, int, int]]:
        """Yields each inbox and value that is still owed, with the event that promised it."""
        for inbox in self._qos:
            delivered = self._delivered.get(inbox, {})
            for number, sent in self._sent.items():
                if sent.confirmed is not None and number not in delivered:
                    yield inbox, number, sent.confirmed

    def finish(self, findings: Findings) -> None:
        for client, index in self._forgotten:
            text = f"{client} was told that it has no session"
            findings.add("session-lost", text, self._sessions[client], index)
        self._check_owners(findings)
        for inbox, delivered in self._delivered.items():
            self._check_order(inbox, delivered, findings)
        for inbox, number, index in self._repeats:
            if number in self._sent and self._is_exact(inbox, number):
                text = f"{inbox} received {self._name(number)} twice at QoS 2"
                findings.add("duplicated", text, self._delivered[inbox][number], index)
        if self._is_drained:
            for inbox, number, index in self.missing():
                findings.add("lost", f"{inbox} never received {self._name(number)}", index)
        else:
            findings.doubt("the sessions were not drained, so losses cannot be ruled out")
        for text in self.untested():
            findings.doubt(text)

    def _accepted(self, event: HistoryEvent) -> None:
        value, index = event["value"], event["index"]
        self._connections[event["process"]].accepted = index
        if value["will"] is not None:  # No connection ends with a DISCONNECT.
            self._sent[value["will"]].confirmed = index
        if value["client"] in self._sessions and not value["present"]:
            self._forgotten.append((value["client"], index))
        elif value["persistent"]:
            self._sessions.setdefault(value["client"], index)

    def _check_owners(self, findings: Findings) -> None:
        """Two connections were served together if each answered something that was sent after the
        other's CONNACK. The CONNECT counts as such a request."""
        by_client: dict[str, list[tuple[int, int]]] = {}
        for one in self._connections.values():
            if one.accepted is not None:
                served = one.accepted, max(one.invoked, one.last_answered)
                by_client.setdefault(one.client, []).append(served)
        for client, connections in by_client.items():
            connections.sort()
            for at, (accepted, asked) in enumerate(connections):
                for later_accepted, later_asked in connections[at + 1 :]:
                    if later_accepted > asked:
                        break
                    if later_asked > accepted:
                        text = f"two connections of {client} were served at the same time"
                        findings.add("two-owners", text, accepted, later_accepted, asked)

    def _check_order(self, inbox: str, delivered: dict[int, int], findings: Findings) -> None:
        """A publisher's values rise. One that was refused may still arrive at any time."""
        latest: dict[str, int] = {}
        for number, index in delivered.items():
            if (sent := self._sent.get(number)) is None:
                findings.add("unexpected", f"{inbox} received {number}, which nobody sent", index)
            elif sent.publisher and sent.confirmed is not None and self._is_exact(inbox, number):
                before = latest[sent.publisher] = max(latest.get(sent.publisher, number), number)
                if before > number:
                    text = f"{inbox} received message {before} of {sent.publisher} before {number}"
                    findings.add("reordered", text, delivered[before], index)

    def untested(self) -> Iterator[str]:
        """Yields what the history lacks for a verdict."""
        early = [
            self._sent[number]
            for delivered in self._delivered.values()
            for number, index in delivered.items()
            if index < self._drain_began and number in self._sent
        ]
        for what, is_tested in {
            "message of QoS 1": any(one.qos == 1 for one in early),
            "message of QoS 2": any(one.qos == 2 and one.publisher for one in early),
            "will": any(one.publisher is None for one in early),
        }.items():
            if not is_tested:
                yield f"no {what} arrived before the drain"
        if all(one.last_answered < 0 for one in self._connections.values()):
            yield "no ping was answered, so ownership was not tested"

    def _is_exact(self, inbox: str, number: int) -> bool:
        return self._qos.get(inbox) == self._sent[number].qos == 2

    def _name(self, number: int) -> str:
        return f"{'message' if self._sent[number].publisher else 'will'} {number}"

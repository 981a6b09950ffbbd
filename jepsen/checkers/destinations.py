"""Checks the history of `stomp`, `openwire` or `amqp10`, using only what a client can observe.

An inbox is a queue or a durable subscription. No value is sent twice, so a delivery shows that
the transaction which sent it has committed, even if its client never learned that.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

COMMIT, ABORT = "commit", "abort"
_FUNCTIONS = ("subscribe", "send", "deliver", "ack")

InboxValue = tuple[str, int]


@dataclass
class InboxWrite:
    """Holds the sends and acknowledgements of one operation, with the indexes of its events."""

    sends: list[InboxValue]
    acks: list[InboxValue]
    ending: str | None  # This is None outside a transaction.
    invoked: int
    has_receipt: bool  # Otherwise its completion proves nothing.
    completed: int | None = None


class InboxLedger:
    """Tracks what the inboxes still owe. The workload uses it to end its drain early."""

    def __init__(self) -> None:
        self.writes: list[InboxWrite] = []
        self.delivered: dict[InboxValue, int] = {}
        self._open: dict[int | str, InboxWrite] = {}

    def observe(self, event: HistoryEvent) -> None:
        function, kind, value, index = event["f"], event["type"], event["value"], event["index"]
        if function == "inbox-deliver" and kind == "ok":
            for number, _ in value["messages"]:
                self.delivered.setdefault((value["inbox"], number), index)
        elif function in ("inbox-send", "inbox-ack") and kind == "invoke":
            sends = [(inbox, number) for inbox, number in value["sends"]]
            acks = [(value["inbox"], number) for number in value.get("values", ())]
            write = InboxWrite(sends, acks, value["ending"], index, value.get("has_receipt", True))
            self._open[event["process"]] = write
            self.writes.append(write)
        elif function in ("inbox-send", "inbox-ack") and kind == "ok":
            self._open.pop(event["process"]).completed = index

    def effective_from(self, write: InboxWrite) -> int | None:
        """Returns the first event that proves that all of the write has happened, if any."""
        if write.ending == ABORT or not write.has_receipt:
            return None
        seen = [self.delivered.get(sent) for sent in write.sends] if write.ending else []
        return min((index for index in (*seen, write.completed) if index is not None), default=None)

    def missing(self) -> Iterator[tuple[str, InboxValue, int]]:
        """Yields what must still be in an inbox, with the kind of anomaly and the proof."""
        owed = {message: ("lost", index) for message, index in self.delivered.items()}
        taken: set[InboxValue] = set()
        for write in self.writes:
            if self.effective_from(write) is not None:
                kind = "torn" if write.completed is None else "lost"
                owed |= dict.fromkeys(write.sends, (kind, write.invoked))
                taken.update(write.acks)
            elif write.ending != ABORT and not write.sends:  # Nothing shows its outcome.
                taken.update(write.acks)
        for message, (kind, index) in owed.items():
            if message not in taken:
                yield kind, message, index


class InboxChecker:
    """Finds messages that were lost, revived, stored twice or never sent, and torn transactions."""

    def __init__(self) -> None:
        self._ledger = InboxLedger()
        self._subscribed: dict[int | str, int] = {}
        # Each has the index of its SUBSCRIBE and its own, and the `redelivered` flag.
        self._deliveries: list[tuple[InboxValue, int, int, bool]] = []
        self._before_drain: list[InboxWrite] = []
        self._is_drained = False

    def handlers(self) -> dict[str, Handler]:
        return {"drain": self._drain, **{f"inbox-{name}": self._observe for name in _FUNCTIONS}}

    def finish(self, findings: Findings) -> None:
        self._check_origins(findings)
        self._check_acknowledgements(findings)
        if self._is_drained:
            for kind, (inbox, number), index in self._ledger.missing():
                text = f"message {number} is missing from {inbox}, but nobody acknowledged it there"
                findings.add(kind, text, index)
        else:
            findings.doubt("the inboxes were not drained, so losses cannot be ruled out")
        done = [write for write in self._before_drain if write.completed is not None]
        for what, is_tested in {
            "a SEND": any(write.sends and not write.ending for write in done),
            "an ACK": any(write.acks and not write.ending for write in done),
            "a COMMIT with ACKs": any(write.acks and write.ending == COMMIT for write in done),
            "an ABORT": any(write.ending == ABORT for write in done),
        }.items():
            if not is_tested:
                findings.doubt(f"no client completed {what} before the drain")

    def _check_origins(self, findings: Findings) -> None:
        origins = {sent: write for write in self._ledger.writes for sent in write.sends}
        first: dict[InboxValue, int] = {}
        for message, _, index, is_redelivered in self._deliveries:
            text = f"{message[0]} delivered message {message[1]}"
            if (origin := origins.get(message)) is None:
                findings.add("unexpected", f"{text}, which nobody sent there", index)
            elif origin.ending == ABORT:
                findings.add("aborted-read", f"{text}, which was aborted", origin.invoked, index)
            elif not is_redelivered:
                if message in first:
                    text += " twice without the redelivered flag"
                    findings.add("duplicated", text, first[message], index)
                first.setdefault(message, index)

    def _check_acknowledgements(self, findings: Findings) -> None:
        settled: dict[InboxValue, int] = {}
        committed: dict[InboxValue, InboxWrite] = {}
        for write in self._ledger.writes:
            if (index := self._ledger.effective_from(write)) is None:
                continue
            for message in write.acks:
                settled[message] = min(index, settled.get(message, index))
                if write.ending and (other := committed.setdefault(message, write)) is not write:
                    text = f"two transactions consumed message {message[1]} of {message[0]}"
                    findings.add("processed-twice", text, other.invoked, write.invoked)
        for message, subscribed, index, _ in self._deliveries:
            # An older subscriber may have had the message in its socket since before the ACK.
            if settled.get(message, subscribed) < subscribed:
                text = f"{message[0]} delivered message {message[1]} after its ACK was confirmed"
                findings.add("redelivered-settled", text, settled[message], index)

    def _drain(self, event: HistoryEvent) -> None:
        if event["type"] == "invoke":
            self._before_drain = self._ledger.writes.copy()
        self._is_drained = event["type"] == "ok"

    def _observe(self, event: HistoryEvent) -> None:
        self._ledger.observe(event)
        step, value, index = (event["f"], event["type"]), event["value"], event["index"]
        if step == ("inbox-subscribe", "invoke"):
            self._subscribed[event["process"]] = index
        elif step == ("inbox-deliver", "ok"):
            subscribed = self._subscribed[event["process"]]
            for number, flag in value["messages"]:
                self._deliveries.append(((value["inbox"], number), subscribed, index, flag))

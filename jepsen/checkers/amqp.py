"""Checks the history of the `amqp` workload, using only what an AMQP client can observe.

AMQP does not confirm an ack or a reject. A message may therefore return after either, and what
can be required is that it never disappears without one.
"""

from __future__ import annotations

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

DEAD_LETTERS = "dead-letters"
_FUNCTIONS = ("open", "publish", "deliver", "ack", "requeue", "reject")

Copy = tuple[str, int]  # A queue and the value of a message.


class AmqpLedger:
    """Tracks which copies the queues still owe. The workload uses it to end its drain early.

    Each dictionary holds the index of the first event of its kind for a copy."""

    def __init__(self) -> None:
        self.sent: dict[Copy, int] = {}
        self.confirmed: dict[Copy, int] = {}
        self.delivered: dict[Copy, int] = {}
        self.acknowledged: dict[Copy, int] = {}
        self.rejected: dict[Copy, int] = {}

    def observe(self, event: HistoryEvent) -> None:
        function, is_invoke, value = event["f"], event["type"] == "invoke", event["value"]
        if function == "amqp-publish":
            table, field = (self.sent, "values") if is_invoke else (self.confirmed, "confirmed")
            copies = [(queue, number) for queue in value["queues"] for number in value[field]]
        elif function == "amqp-deliver" and event["type"] == "ok":
            table, copies = self.delivered, [(value["queue"], n) for n, _ in value["messages"]]
        elif function in ("amqp-ack", "amqp-reject") and is_invoke:
            table = self.acknowledged if function == "amqp-ack" else self.rejected
            copies = [(value["queue"], number) for number in value["values"]]
        else:
            return
        for copy in copies:
            table.setdefault(copy, event["index"])

    def missing(self) -> dict[Copy, int]:
        """Returns the copies that must be in a queue, each with the event that proves it."""
        # A message that was also acknowledged need not be dead-lettered: its reject may be lost.
        dead = {
            (DEAD_LETTERS, number): index
            for (queue, number), index in self.rejected.items()
            if (queue, number) not in self.acknowledged
        }
        return {
            copy: index
            for copy, index in (self.confirmed | dead | self.delivered).items()
            if copy not in self.acknowledged and copy not in self.rejected
        }


class AmqpChecker:
    """Finds messages that were lost, stored twice, misrouted, or never sent."""

    def __init__(self) -> None:
        self._ledger = AmqpLedger()
        self._found = Findings()
        self._first_deliveries: dict[Copy, int] = {}
        self._rejected_values: set[int] = set()
        self._was_consumed = self._is_drained = False

    def handlers(self) -> dict[str, Handler]:
        return {"drain": self._drain, **{f"amqp-{name}": self._observe for name in _FUNCTIONS}}

    def finish(self, findings: Findings) -> None:
        findings.include(self._found)
        if not self._is_drained:
            findings.doubt("the queues were not drained, so losses cannot be ruled out")
        else:
            for (queue, number), index in self._ledger.missing().items():
                is_dead = queue == DEAD_LETTERS and (queue, number) not in self._ledger.delivered
                text = f"message {number} is missing from {queue}, but nobody acknowledged it there"
                findings.add("dead-lettered-never" if is_dead else "lost", text, index)
        if not self._ledger.confirmed:
            findings.doubt("no message was confirmed, so durability was not tested")
        if not self._was_consumed:
            findings.doubt("nothing was acknowledged before the drain, so consuming was not tested")
        if not self._ledger.rejected:
            findings.doubt("no message was rejected, so dead-lettering was not tested")

    def _drain(self, event: HistoryEvent) -> None:
        if event["type"] == "invoke":
            self._was_consumed = bool(self._ledger.acknowledged)
        self._is_drained = event["type"] == "ok"

    def _observe(self, event: HistoryEvent) -> None:
        self._ledger.observe(event)
        if event["type"] == "fail":
            self._found.add("rejected", f"{event['f']}: {event.get('error')}", event["index"])
        elif event["f"] == "amqp-reject":
            self._rejected_values.update(event["value"]["values"])
        elif (event["f"], event["type"]) == ("amqp-deliver", "ok"):
            for number, is_redelivered in event["value"]["messages"]:
                self._judge((event["value"]["queue"], number), is_redelivered, event["index"])

    def _judge(self, copy: Copy, is_redelivered: bool, index: int) -> None:
        queue, number = copy
        is_dead = queue == DEAD_LETTERS
        if not (number in self._rejected_values if is_dead else copy in self._ledger.sent):
            self._found.add("unexpected", f"nobody sent message {number} to {queue}", index)
        elif not is_redelivered:
            if copy in self._first_deliveries:
                text = f"{queue} delivered message {number} twice without the redelivered flag"
                kind = "dead-lettered-twice" if is_dead else "duplicated"
                self._found.add(kind, text, self._first_deliveries[copy], index)
            self._first_deliveries.setdefault(copy, index)

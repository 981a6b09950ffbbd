"""Checks that the transactions of the `bank` workload were atomic and took effect exactly once.

Every record is written by one transaction, so the final logs show which transactions committed,
including those whose clients never learned the outcome.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from jepsen.checkers.findings import Findings
from jepsen.checkers.records import Handler
from jepsen.history import HistoryEvent

ORDERS, CLEARING, LEDGER = TOPICS = "bank-orders", "bank-clearing", "bank-ledger"
ACCOUNTS, AMOUNT_MAX = 100, 999

Entry = tuple[str, int]  # A topic and the value of a record.


def entry_value(serial: int, account: int, amount: int) -> int:
    """Returns the value of a record. Its decimal digits are the serial number, two for the account
    and three for the amount. It is negative for a debit."""
    digits = (serial * ACCOUNTS + account) * (AMOUNT_MAX + 1) + abs(amount)
    return digits if amount > 0 else -digits


def account_of(value: int) -> int:
    return abs(value) // (AMOUNT_MAX + 1) % ACCOUNTS


def amount_of(value: int) -> int:
    amount = abs(value) % (AMOUNT_MAX + 1)
    return amount if value > 0 else -amount


@dataclass
class _Transaction:
    """`index` is that of its last event, and `outcome` is that event's type."""

    inputs: list[Entry]
    outputs: list[Entry]
    index: int
    outcome: str = "info"


class BankChecker:
    """Finds aborted reads, torn and lost transactions, duplicates and money that is missing."""

    def __init__(self) -> None:
        self._transactions: list[_Transaction] = []
        self._running: dict[int | str, _Transaction] = {}
        self._read: dict[Entry, int] = {}  # with the index of the first event that shows it
        self._replicas: dict[tuple[str, int], list[HistoryEvent]] = {}
        self._is_drained = self._is_final = self._has_unread_replica = False

    def handlers(self) -> dict[str, Handler]:
        return {
            "transact": self._transact,
            "audit": self._audit,
            "drain": self._drain,
            "bank-close": self._close,
            "read-replica": self._replica,
        }

    def finish(self, findings: Findings) -> None:
        stored = self._stored(findings)
        self._check_reads(findings)
        self._check_coverage(findings)
        if not self._is_final or self._has_unread_replica or not self._replicas:
            findings.doubt("the final logs were not read, so atomicity cannot be judged")
            self._check_processing(findings, Counter(), is_complete=False)
            return
        self._check_atomicity(findings, stored)
        self._check_processing(findings, stored, is_complete=self._is_drained)
        if not self._is_drained:
            findings.doubt("the transfers were not drained, so losses cannot be ruled out")
        elif total := sum(
            amount_of(value) for topic, value in stored.elements() if topic == LEDGER
        ):
            findings.add("unbalanced", f"the balances of all accounts add up to {total}, not to 0")

    def _transact(self, event: HistoryEvent) -> None:
        if event["type"] != "invoke":
            transaction = self._running.pop(event["process"])
            transaction.index, transaction.outcome = event["index"], event["type"]
            return
        inputs = [(topic, value) for topic, value in event["value"]["inputs"]]
        outputs = [(topic, value) for topic, _, value in event["value"]["outputs"]]
        transaction = self._running[event["process"]] = _Transaction(
            inputs, outputs, event["index"]
        )
        self._transactions.append(transaction)
        for entry in inputs:
            self._read.setdefault(entry, event["index"])

    def _audit(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            for value in event["value"]:
                self._read.setdefault((LEDGER, value), event["index"])

    def _drain(self, event: HistoryEvent) -> None:
        self._is_drained = event["type"] == "ok"

    def _close(self, event: HistoryEvent) -> None:
        self._is_final = event["type"] == "ok"

    def _replica(self, event: HistoryEvent) -> None:
        if event["type"] == "ok":
            place = event["value"]["topic"], event["value"]["partition"]
            self._replicas.setdefault(place, []).append(event)
        elif event["type"] != "invoke":
            self._has_unread_replica = True

    def _stored(self, findings: Findings) -> Counter[Entry]:
        """Compares the replicas, and returns how often each record is stored."""
        stored: Counter[Entry] = Counter()
        for (topic, partition), (first, *others) in self._replicas.items():
            for other in others:
                if other["value"]["records"] != first["value"]["records"]:
                    nodes = f"nodes {first['value']['node']} and {other['value']['node']}"
                    text = f"{nodes} differ in partition {partition} of {topic}"
                    findings.add("diverged", text, first["index"], other["index"])
            for _, value in first["value"]["records"]:
                stored[topic, value] += 1
                self._read.setdefault((topic, value), first["index"])
                if stored[topic, value] == 2:
                    findings.add("duplicated", f"{topic} has {value} twice", first["index"])
        return stored

    def _check_reads(self, findings: Findings) -> None:
        writers = {entry: one for one in self._transactions for entry in one.outputs}
        for (topic, value), index in self._read.items():
            if (writer := writers.get((topic, value))) is None:
                findings.add("unexpected", f"nobody sent {value} to {topic}", index)
            elif writer.outcome == "fail":
                text = f"{value} was read from {topic}, although its transaction aborted"
                findings.add("aborted-read", text, writer.index, index)

    def _check_atomicity(self, findings: Findings, stored: Counter[Entry]) -> None:
        for one in self._transactions:
            missing = [entry for entry in one.outputs if entry not in stored]
            if not missing:
                continue
            topic, value = missing[0]
            if len(missing) < len(one.outputs):
                text = f"{topic} lacks {value}, but other records of its transaction are stored"
                findings.add("torn", text, one.index)
            elif one.outcome == "ok":
                text = f"the transaction that sent {value} to {topic} committed, but left no record"
                findings.add("lost", text, one.index)
            elif one.outcome == "info" and (seen := [e for e in missing if e in self._read]):
                text = (
                    f"{seen[0][1]} was read from {seen[0][0]}, but its transaction left no record"
                )
                findings.add("aborted-read", text, one.index, self._read[seen[0]])

    def _check_processing(
        self, findings: Findings, stored: Counter[Entry], *, is_complete: bool
    ) -> None:
        """Requires that exactly one committed transaction has consumed each input."""
        processed: dict[Entry, int] = {}
        for one in self._transactions:
            if one.outcome != "ok" and not any(entry in stored for entry in one.outputs):
                continue
            for topic, value in one.inputs:
                if (earlier := processed.get((topic, value))) is not None:
                    text = f"two committed transactions consumed {value} from {topic}"
                    findings.add("processed-twice", text, earlier, one.index)
                processed[topic, value] = one.index
        for topic, value in stored if is_complete else ():
            if topic != LEDGER and (topic, value) not in processed:
                text = (
                    f"{value} is no longer delivered from {topic}, but no transaction consumed it"
                )
                findings.add("lost", text, self._read[topic, value])

    def _check_coverage(self, findings: Findings) -> None:
        committed = [one for one in self._transactions if one.outcome == "ok"]
        consumed = {topic for one in committed for topic, _ in one.inputs}
        if consumed != {ORDERS, CLEARING}:
            findings.doubt("no transfer passed the queue and the stream, so they were not tested")
        if not any(one.outcome == "fail" for one in self._transactions):
            findings.doubt("no transaction aborted, so isolation was not tested")

"""The checker of the `bank` workload finds each anomaly in a small history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import count
from typing import Any

import pytest

from jepsen.checkers.bank import (
    CLEARING,
    LEDGER,
    ORDERS,
    TOPICS,
    Entry,
    account_of,
    amount_of,
    entry_value,
)
from jepsen.checkers.findings import Findings
from jepsen.checkers.judge import judge
from jepsen.history import HistoryEvent


class Bank:
    """Builds a history that begins with a complete transfer and an aborted one."""

    def __init__(self) -> None:
        self.events: list[HistoryEvent] = []
        self.stored: list[Entry] = []
        self._serials = count(1)
        _, self.first_order = self.order()
        self.first_cleared = self.forward(self.first_order)
        self.forward(self.first_cleared)
        self.aborted = self.order("fail", is_stored=False)

    def operate(self, function: str, value: Any, outcome: str = "ok") -> None:
        process = len(self.events)
        for kind in ("invoke", outcome):
            event = HistoryEvent(process=process, type=kind, f=function, value=value)
            self.events.append(event | {"index": len(self.events)})

    def order(self, outcome: str = "ok", *, is_stored: bool = True) -> list[Entry]:
        outputs = [self._entry(LEDGER, -30), self._entry(ORDERS, 30)]
        self._transact([], outputs, outcome, is_stored)
        return outputs

    def forward(self, entry: Entry, outcome: str = "ok", *, is_stored: bool = True) -> Entry:
        output = self._entry(CLEARING if entry[0] == ORDERS else LEDGER, amount_of(entry[1]))
        self._transact([entry], [output], outcome, is_stored)
        return output

    def findings(self, *, failing: str = "", lacking: Iterable[Entry] = ()) -> Findings:
        """Ends the history. `failing` names a failed step, and node 2 lacks `lacking`."""
        for function in ("drain", "bank-close"):
            self.operate(function, [], "info" if function == failing else "ok")
        for node, absent in ((1, set()), (2, set(lacking))):
            for topic in TOPICS:
                values = [v for t, v in self.stored if t == topic and (t, v) not in absent]
                replica = {"topic": topic, "partition": 0, "node": node}
                outcome = "info" if (failing, node) == ("read-replica", 2) else "ok"
                self.operate("read-replica", replica | {"records": [*enumerate(values)]}, outcome)
        return judge(self.events, "bank")

    def _entry(self, topic: str, amount: int) -> Entry:
        return topic, entry_value(next(self._serials), 7, amount)

    def _transact(
        self, inputs: list[Entry], outputs: list[Entry], outcome: str, is_stored: bool
    ) -> None:
        placed = [(topic, 0, value) for topic, value in outputs]
        self.operate("transact", {"inputs": inputs, "outputs": placed}, outcome)
        self.stored += outputs if is_stored else []


@pytest.mark.parametrize(("account", "amount"), [(0, 1), (99, 999), (42, -999)])
def test_a_value_holds_its_account_and_amount(account: int, amount: int) -> None:
    value = entry_value(12, account, amount)
    assert (account_of(value), amount_of(value)) == (account, amount)


def test_an_unknown_outcome_may_be_a_commit_or_an_abort() -> None:
    bank = Bank()
    bank.order("info", is_stored=False)
    debit, order = bank.order("info")
    bank.operate("audit", [debit[1]])
    bank.forward(order, "info", is_stored=False)
    bank.forward(order, "fail", is_stored=False)
    bank.forward(bank.forward(order, "info"))
    assert bank.findings().verdict == "valid"


def test_an_auditor_must_not_read_an_aborted_record() -> None:
    bank = Bank()
    bank.operate("audit", [bank.aborted[0][1]])
    assert bank.findings().counts == {"aborted-read": 1}


@pytest.mark.parametrize("outcome", ["fail", "info"])
def test_a_consumer_must_not_receive_an_aborted_record(outcome: str) -> None:
    bank = Bank()
    _, order = bank.order(outcome, is_stored=False)
    bank.forward(bank.forward(order))
    assert bank.findings().counts == {"aborted-read": 1, "unbalanced": 1}


def test_a_reported_abort_must_not_be_stored() -> None:
    bank = Bank()
    bank.forward(bank.forward(bank.order("fail")[1]))
    assert bank.findings().counts == {"aborted-read": 2}


@pytest.mark.parametrize("outcome", ["ok", "info"])
def test_a_debit_without_its_order_is_torn(outcome: str) -> None:
    bank = Bank()
    bank.stored.remove(bank.order(outcome)[1])
    assert bank.findings().counts == {"torn": 1, "unbalanced": 1}


def test_a_commit_must_leave_its_records() -> None:
    bank = Bank()
    bank.order(is_stored=False)
    assert bank.findings().counts == {"lost": 1}


def test_an_input_must_not_be_acknowledged_without_its_output() -> None:
    bank = Bank()
    bank.forward(bank.order()[1], "info", is_stored=False)
    assert bank.findings().counts == {"lost": 1, "unbalanced": 1}


@pytest.mark.parametrize("outcome", ["ok", "info"])
def test_an_input_must_not_be_processed_twice(outcome: str) -> None:
    bank = Bank()
    bank.forward(bank.forward(bank.first_order, outcome))
    bank.forward(bank.first_cleared, outcome)
    assert bank.findings().counts == {"processed-twice": 2, "unbalanced": 1}


def test_a_record_must_be_stored_once_and_have_a_sender() -> None:
    bank = Bank()
    bank.stored.append(bank.first_order)
    bank.operate("audit", [entry_value(999, 1, 1)])
    assert bank.findings().counts == {"duplicated": 1, "unexpected": 1}


def test_replicas_must_agree() -> None:
    bank = Bank()
    assert bank.findings(lacking=[bank.first_order]).counts == {"diverged": 1}


@pytest.mark.parametrize("failing", ["drain", "bank-close", "read-replica"])
def test_money_in_transit_is_not_lost_if_the_run_is_incomplete(failing: str) -> None:
    bank = Bank()
    bank.order()
    findings = bank.findings(failing=failing)
    assert (findings.verdict, findings.counts) == ("unknown", Counter())


def test_a_run_without_transfers_and_aborts_proves_nothing() -> None:
    bank = Bank()
    bank.events.clear()
    bank.stored.clear()
    findings = bank.findings()
    assert (findings.verdict, len(findings.doubts)) == ("unknown", 2)

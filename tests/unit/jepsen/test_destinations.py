"""The inbox checker rejects each kind of wrong history and accepts its correct neighbours."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen.checkers.judge import judge
from tests.unit.history_model import ToldHistory


class InboxScript(ToldHistory):
    """Sends to the inbox `in`. Transactions of consumers send to `out`."""

    def run(self, process: int, function: str, end: str = "ok", **value: Any) -> None:
        for kind in ("invoke", end):
            self.tell(process, kind, f"inbox-{function}", value)

    def send(self, *numbers: int, end: str = "ok", ending: str | None = None) -> None:
        self.run(0, "send", end, sends=[["in", number] for number in numbers], ending=ending)

    def deliver(self, number: int, *, inbox: str = "in", again: bool = False, to: int = 1) -> None:
        self.run(to, "deliver", inbox=inbox, messages=[[number, again]])

    def ack(self, number: int, *, inbox: str = "in", end: str = "ok") -> None:
        self.run(1, "ack", end, inbox=inbox, values=[number], sends=[], ending=None)

    def forward(self, number: int, output: int, *, end: str = "ok", ending: str = "commit") -> None:
        self.run(1, "ack", end, inbox="in", values=[number], sends=[["out", output]], ending=ending)

    def consume(self, number: int, *, inbox: str = "in", again: bool = False) -> None:
        self.deliver(number, inbox=inbox, again=again)
        self.ack(number, inbox=inbox)

    def outcome(self, drain: str = "ok", workload: str = "stomp") -> str:
        """Ends the run and returns the kinds of anomalies, or the verdict if there are none."""
        self.tell(9, "invoke", "drain")
        self.tell(9, drain, "drain", [])
        findings = judge(self.events, workload)
        return ",".join(sorted(findings.counts)) or findings.verdict


@pytest.fixture
def history() -> InboxScript:
    """Begins with one of each operation that a valid run needs."""
    script = InboxScript()
    script.run(1, "subscribe", inbox="in")
    script.send(100)
    script.send(101, ending="abort")
    script.deliver(100)
    script.forward(100, 102)
    script.consume(102, inbox="out")
    return script


@pytest.mark.parametrize("ending", [None, "commit"])
@pytest.mark.parametrize(("end", "expected"), [("ok", "lost"), ("info", "valid")])
def test_only_a_message_with_a_receipt_must_arrive(history, ending, end, expected) -> None:
    history.send(1, end=end, ending=ending)
    assert history.outcome() == expected


@pytest.mark.parametrize("workload", ["openwire", "amqp10"])
def test_a_loss_is_found_in_each_protocol(history, workload) -> None:
    history.send(1)
    assert history.outcome(workload=workload) == "lost"


@pytest.mark.parametrize("returns", [False, True])
def test_an_ack_without_a_receipt_may_or_may_not_take_effect(history, returns) -> None:
    history.send(1)
    history.deliver(1)
    history.run(1, "ack", inbox="in", values=[1], sends=[], ending=None, has_receipt=False)
    history.run(2, "subscribe", inbox="in")
    if returns:
        history.deliver(1, again=True, to=2)
    assert history.outcome() == "valid"


def test_a_message_must_reach_each_durable_subscriber(history) -> None:
    history.run(0, "send", sends=[["first", 1], ["second", 1]], ending=None)
    history.consume(1, inbox="first")
    assert history.outcome() == "lost"


@pytest.mark.parametrize(("ack", "expected"), [(None, "lost"), ("info", "valid"), ("ok", "valid")])
def test_a_delivered_message_stays_until_an_ack(history, ack, expected) -> None:
    history.send(1, end="info")
    history.deliver(1)
    if ack:
        history.ack(1, end=ack)
    assert history.outcome() == expected


@pytest.mark.parametrize(
    ("end", "subscriber", "expected"),
    [("ok", 3, "redelivered-settled"), ("ok", 2, "valid"), ("info", 3, "valid")],
)
def test_a_confirmed_ack_hides_a_message_from_later_subscribers(
    history, end, subscriber, expected
) -> None:
    history.send(1)
    history.run(2, "subscribe", inbox="in")
    history.deliver(1)
    history.ack(1, end=end)
    history.run(3, "subscribe", inbox="in")
    history.deliver(1, again=True, to=subscriber)
    assert history.outcome() == expected


@pytest.mark.parametrize(("again", "expected"), [(False, "duplicated"), (True, "valid")])
def test_a_second_delivery_is_flagged(history, again, expected) -> None:
    history.send(1)
    history.deliver(1)
    history.consume(1, again=again)
    assert history.outcome() == expected


@pytest.mark.parametrize(("number", "expected"), [(7, "unexpected"), (101, "aborted-read")])
def test_only_what_was_sent_and_not_aborted_arrives(history, number, expected) -> None:
    history.consume(number)
    assert history.outcome() == expected


@pytest.mark.parametrize(("ending", "expected"), [("commit", "torn"), (None, "valid")])
def test_a_transaction_without_a_receipt_is_whole(history, ending, expected) -> None:
    history.send(1, 2, end="info", ending=ending)
    history.consume(1)
    assert history.outcome() == expected


@pytest.mark.parametrize(("ending", "end"), [("abort", "ok"), ("commit", "info")])
@pytest.mark.parametrize(("returns", "expected"), [(False, "lost"), (True, "valid")])
def test_the_acks_of_a_transaction_fail_with_its_sends(
    history, ending, end, returns, expected
) -> None:
    history.send(1)
    history.deliver(1)
    history.forward(1, 2, end=end, ending=ending)
    if returns:
        history.consume(1, again=True)
    assert history.outcome() == expected


@pytest.mark.parametrize(("returns", "expected"), [(False, "valid"), (True, "redelivered-settled")])
def test_the_acks_of_a_transaction_succeed_with_its_sends(history, returns, expected) -> None:
    history.send(1)
    history.deliver(1)
    history.forward(1, 2, end="info")
    history.consume(2, inbox="out")
    history.run(1, "subscribe", inbox="in")
    if returns:
        history.consume(1, again=True)
    assert history.outcome() == expected


@pytest.mark.parametrize(("commits", "expected"), [(True, "processed-twice"), (False, "valid")])
def test_only_one_transaction_consumes_a_message(history, commits, expected) -> None:
    history.send(1)
    history.deliver(1)
    history.forward(1, 2, end="info")
    history.deliver(1, again=True)
    history.forward(1, 3)
    for output in (2, 3) if commits else (3,):
        history.consume(output, inbox="out")
    assert history.outcome() == expected


def test_a_run_that_proves_nothing_is_unknown(history) -> None:
    history.send(1)
    assert history.outcome(drain="info") == "unknown"
    assert InboxScript().outcome() == "unknown"

"""The AMQP checker rejects each kind of wrong history and accepts its correct neighbours."""

from __future__ import annotations

import pytest

from jepsen.checkers.amqp import DEAD_LETTERS
from jepsen.checkers.judge import judge
from tests.unit.history_model import ToldHistory


class AmqpScript(ToldHistory):
    def publish(self, *values: int, to: str = "a", confirmed: list[int] | None = None) -> None:
        """Each letter of `to` is a queue."""
        asked = {"queues": list(to), "values": list(values)}
        self.tell(0, "invoke", "amqp-publish", asked)
        if confirmed is None:
            self.tell(0, "ok", "amqp-publish", asked | {"confirmed": list(values)})
        else:
            self.tell(0, "info", "amqp-publish", asked | {"confirmed": confirmed})

    def deliver(self, value: int, queue: str = "a", *, again: bool = False) -> None:
        self.do(1, "amqp-deliver", {"queue": queue}, {"queue": queue, "messages": [[value, again]]})

    def consume(self, value: int, queue: str = "a", how: str = "ack", again: bool = False) -> None:
        self.deliver(value, queue, again=again)
        self.do(1, f"amqp-{how}", {"queue": queue, "values": [value]})

    def outcome(self, drain: str = "ok") -> str:
        """Ends the run and returns the kinds of anomalies, or the verdict if there are none."""
        self.tell(9, "invoke", "drain")
        self.tell(9, drain, "drain", [])
        findings = judge(self.events, "amqp")
        return ",".join(findings.counts) or findings.verdict


@pytest.fixture
def history() -> AmqpScript:
    """Begins with a correct exchange, so that the history is not vacuous."""
    script = AmqpScript()
    script.publish(100)
    script.consume(100, how="reject")
    script.consume(100, DEAD_LETTERS)
    return script


@pytest.mark.parametrize(("confirmed", "expected"), [(None, "lost"), ([2], "lost"), ([], "valid")])
def test_only_a_confirmed_message_must_arrive(history, confirmed, expected) -> None:
    history.publish(1, 2, confirmed=confirmed)
    assert history.outcome() == expected


@pytest.mark.parametrize(("queues", "expected"), [("ab", "valid"), ("a", "lost"), ("b", "lost")])
def test_a_confirmed_message_must_reach_each_bound_queue(history, queues, expected) -> None:
    history.publish(1, to="ab")
    for queue in queues:
        history.consume(1, queue)
    assert history.outcome() == expected


def test_an_unconfirmed_message_may_reach_only_some_queues(history) -> None:
    history.publish(1, to="ab", confirmed=[])
    history.consume(1, "b")
    assert history.outcome() == "valid"


def test_a_delivered_message_must_return_until_it_is_acknowledged(history) -> None:
    history.publish(1, confirmed=[])
    history.consume(1, how="requeue")
    assert history.outcome() == "lost"


@pytest.mark.parametrize(("value", "queue"), [(2, "a"), (1, "b"), (1, DEAD_LETTERS)])
def test_a_message_must_have_been_sent_to_its_queue(history, value, queue) -> None:
    history.publish(1)
    history.consume(1)
    history.consume(value, queue)
    assert history.outcome() == "unexpected"


@pytest.mark.parametrize(("again", "expected"), [(True, "valid"), (False, "duplicated")])
def test_a_second_delivery_must_be_flagged(history, again, expected) -> None:
    history.publish(1)
    history.consume(1)
    history.consume(1, again=again)
    assert history.outcome() == expected


def test_a_first_delivery_may_be_observed_after_a_redelivery(history) -> None:
    history.publish(1)
    history.consume(1, again=True)
    history.deliver(1)
    assert history.outcome() == "valid"


@pytest.mark.parametrize(
    ("copies", "expected"), [(0, "dead-lettered-never"), (1, "valid"), (2, "dead-lettered-twice")]
)
def test_a_rejected_message_is_dead_lettered_once(history, copies, expected) -> None:
    history.publish(1)
    history.consume(1, how="reject")
    for _ in range(copies):
        history.consume(1, DEAD_LETTERS)
    assert history.outcome() == expected


def test_a_reject_may_be_lost(history) -> None:
    history.publish(1)
    history.consume(1, how="reject")
    history.consume(1, again=True)
    assert history.outcome() == "valid"


def test_a_closed_channel_or_a_returned_message_is_an_anomaly(history) -> None:
    history.tell(1, "invoke", "amqp-open", {})
    history.tell(1, "fail", "amqp-open", {})
    assert history.outcome() == "rejected"


def test_a_run_that_proves_nothing_is_unknown(history) -> None:
    history.publish(1)
    assert history.outcome(drain="info") == "unknown"
    assert AmqpScript().outcome() == "unknown"

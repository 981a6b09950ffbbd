"""The SQS checker rejects each kind of wrong history and accepts its correct neighbours."""

from __future__ import annotations

import pytest

from jepsen.checkers.judge import judge
from jepsen.history import NEMESIS
from tests.unit.history_model import ToldHistory

FIFO = "jobs.fifo"


class SqsScript(ToldHistory):
    """Begins with a correct exchange in another group, so that the history is not vacuous."""

    def __init__(self) -> None:
        super().__init__()
        self.put(100, 101, group="other")
        self.consume(100, 101)

    def put(self, *values: int, group: str | None = "g", end: str = "ok", **result: object) -> None:
        asked = {"queue": FIFO if group else "jobs", "group": group, "values": list(values)}
        self.tell(0, "invoke", "sqs-send", asked)
        self.tell(0, end, "sqs-send", asked | {"values": result.get("stored", list(values))})

    def begin_receive(self, process: int, queue: str = FIFO, visibility_s: int = 0) -> None:
        self.tell(process, "invoke", "sqs-receive", {"queue": queue, "visibility_s": visibility_s})

    def end_receive(self, process: int, *values: int, queue: str = FIFO, copy: str = "a") -> None:
        messages = [[value, f"{value}{copy}"] for value in values]
        self.tell(process, "ok", "sqs-receive", {"queue": queue, "messages": messages})

    def receive(
        self, *values: int, queue: str = FIFO, copy: str = "a", visibility_s: int = 0
    ) -> None:
        self.begin_receive(1, queue, visibility_s)
        self.end_receive(1, *values, queue=queue, copy=copy)

    def delete(self, *values: int, end: str = "ok", queue: str = FIFO) -> None:
        self.tell(2, "invoke", "sqs-delete", {"queue": queue, "values": list(values)})
        self.tell(2, end, "sqs-delete", {"queue": queue, "values": list(values)})

    def consume(self, *values: int, queue: str = FIFO) -> None:
        self.receive(*values, queue=queue)
        self.delete(*values, queue=queue)

    def outcome(self, drain: str = "ok") -> str:
        """Ends the run and returns the kinds of anomalies, or the verdict if there are none."""
        self.tell(9, "invoke", "drain")
        self.tell(9, drain, "drain", [])
        findings = judge(self.events, "sqs")
        return ",".join(findings.counts) or findings.verdict


@pytest.fixture
def history() -> SqsScript:
    return SqsScript()


@pytest.mark.parametrize("group", ["g", None])
@pytest.mark.parametrize(("end", "expected"), [("ok", "lost"), ("info", "valid")])
def test_only_an_acknowledged_message_must_arrive(history, group, end, expected) -> None:
    history.put(1, group=group, end=end)
    assert history.outcome() == expected


@pytest.mark.parametrize(
    ("second", "expected"), [((1, 2), "valid"), ((1,), "lost"), ((2, 1), "key-order")]
)
def test_each_subscriber_must_get_what_was_published_in_order(history, second, expected) -> None:
    asked = {"subscribers": [FIFO, "other.fifo"], "group": "g", "values": [1, 2]}
    history.tell(0, "invoke", "sqs-send", asked)
    history.tell(0, "ok", "sqs-send", asked)
    history.consume(1, 2)
    history.consume(*second, queue="other.fifo")
    assert history.outcome() == expected


def test_a_received_message_that_nobody_deleted_must_return(history) -> None:
    history.put(1, end="info")
    history.receive(1)
    assert history.outcome() == "lost"


def test_an_indeterminate_deletion_may_or_may_not_take_effect(history) -> None:
    history.put(1, 2)
    history.receive(1, 2)
    history.delete(1, 2, end="info")
    history.consume(2)
    assert history.outcome() == "valid"


def test_nothing_is_called_lost_without_a_complete_drain(history) -> None:
    history.put(1)
    assert history.outcome(drain="info") == "unknown"


@pytest.mark.parametrize(("copy", "expected"), [("a", "valid"), ("b", "duplicated")])
def test_a_repeated_send_is_stored_once(history, copy, expected) -> None:
    history.put(1, end="info")
    history.put(1)
    history.receive(1)
    history.receive(1, copy=copy)
    history.delete(1)
    assert history.outcome() == expected


def test_a_message_must_have_been_sent_to_its_queue(history) -> None:
    history.consume(7)
    assert history.outcome() == "unexpected"
    other = SqsScript()
    other.put(1, end="info")
    other.consume(1, queue="jobs")
    assert other.outcome() == "unexpected"


@pytest.mark.parametrize("batches", [[(1, 2)], [(1,), (2,)]])
@pytest.mark.parametrize(
    ("responses", "expected"),
    [
        ([(1, 2)], "valid"),
        ([(1,), (2,)], "valid"),
        ([(2, 1)], "key-order"),
        ([(2,), (1,)], "key-order"),
    ],
)
def test_a_group_is_delivered_in_the_order_of_sending(
    history, batches, responses, expected
) -> None:
    for values in batches:
        history.put(*values)
    for values in responses:
        history.consume(*values)
    assert history.outcome() == expected


def test_a_group_is_blocked_until_its_message_is_deleted(history) -> None:
    history.put(1, 2)
    history.receive(1)
    history.receive(2)
    history.delete(1, 2)
    assert history.outcome() == "key-order"


def test_a_message_does_not_return_after_its_successor(history) -> None:
    history.put(1, 2)
    history.receive(1)
    history.delete(1, end="info")
    history.consume(2)
    history.consume(1)
    assert history.outcome() == "key-order"


def test_a_run_may_be_delivered_again_and_a_response_may_be_late(history) -> None:
    history.put(1, 2)
    history.begin_receive(5)
    history.receive(1, 2)
    history.consume(1)
    history.consume(2)
    history.end_receive(5, 1)
    assert history.outcome() == "valid"


def test_order_is_not_required_across_groups_or_of_unacknowledged_messages(history) -> None:
    history.put(1, group="h")
    history.put(2, end="info")
    history.put(3, 4, stored=[4])
    history.put(3)
    history.put(5, 6, group=None)
    for value in (4, 3, 2, 1):
        history.consume(value)
    history.consume(6, 5, queue="jobs")
    assert history.outcome() == "valid"


def test_a_deleted_message_does_not_return(history) -> None:
    history.put(1)
    history.consume(1)
    history.consume(1)
    assert history.outcome() == "redelivered-settled"


@pytest.mark.parametrize("excuse", ["", "sqs-release", "clock"])
def test_a_received_message_is_hidden(history, excuse) -> None:
    history.put(1)
    history.receive(1, visibility_s=2)
    if excuse:
        history.tell(
            NEMESIS if excuse == "clock" else 3, "invoke", excuse, {"queue": FIFO, "values": [1]}
        )
    history.receive(1, visibility_s=2)
    history.delete(1)
    assert history.outcome() == ("valid" if excuse else "redelivered-held")


def test_a_valid_request_is_never_blamed(history) -> None:
    history.put(1, end="fail")
    assert history.outcome() == "rejected"


def test_a_history_that_tested_nothing_is_unknown() -> None:
    history = SqsScript()
    history.events.clear()
    history.put(1)
    history.consume(1)
    assert history.outcome() == "unknown"  # No two messages share a group.

    history.events.clear()
    history.put(1, 2)
    history.tell(9, "invoke", "drain")
    history.consume(1, 2)
    assert history.outcome() == "unknown"  # Only the drain consumed.

"""The checker of queues: whatever a right broker does is valid, sessions lost and late answers
included, and every way in which a wrong one betrays itself is named."""

from __future__ import annotations

from random import Random

import pytest

from jepsen.checkers.judge import judge
from tests.tiers import tiered
from tests.unit.history_model import QueueHistory, Session, ToldHistory


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(30)))
def test_what_a_right_queue_shows_is_valid(seed: int) -> None:
    findings = judge(QueueHistory(Random(seed)).run(1500).events, "queue")
    assert (findings.examples, findings.doubts, findings.verdict) == ([], [], "valid")


class ForgetsSettlements(QueueHistory):
    def accept(self, session: Session, value: int, f: str) -> bool:
        accepted = super().accept(session, value, f)
        if f == "settle" and value % 20 == 7 and self.done.pop(value, self) is None:
            self.waiting.append(value)
        return accepted


class GrantsTwice(QueueHistory):
    def grant(self) -> None:
        before = len(self.waiting)
        super().grant()
        if len(self.waiting) < before and self.values % 20 == 7:
            self.waiting.append(list(self.holder)[-1])


class Loses(QueueHistory):
    def fail(self, value: int) -> None:
        if value % 20 != 7:
            super().fail(value)


class DeadLettersTwice(QueueHistory):
    def die(self, value: int) -> None:
        super().die(value)
        self.dead += [value] * (value % 20 == 7)


class ForgetsDeadLetters(QueueHistory):
    def die(self, value: int) -> None:
        super().die(value)
        if value % 10 == 7:
            self.dead.pop()


class DeadLettersWhatIsSettled(QueueHistory):
    def accept(self, session: Session, value: int, f: str) -> bool:
        was_held = value in self.holder
        accepted = super().accept(session, value, f)
        if f == "settle" and accepted and was_held and value % 20 == 7:
            self.dead.append(value)
        return accepted


@pytest.mark.longer
@pytest.mark.parametrize(
    ("broker", "expected"),
    [
        (ForgetsSettlements, "redelivered-settled"),
        (GrantsTwice, "redelivered-held"),
        (Loses, "lost"),
        (DeadLettersTwice, "dead-lettered-twice"),
        (ForgetsDeadLetters, "dead-lettered-never"),
        (DeadLettersWhatIsSettled, "dead-lettered-settled"),
    ],
)
def test_a_wrong_queue_betrays_itself(broker: type[QueueHistory], expected: str) -> None:
    for seed in range(3):
        findings = judge(broker(Random(seed)).run(3000).events, "queue")
        assert expected in findings.counts


def enqueue(history: ToldHistory, value: int, **more: int) -> None:
    asked = {"value": value, **more}
    history.do(0, "enqueue", asked, {**asked, "partition": 0, "offset": value})


def drain(history: ToldHistory, left: list[int], count: int) -> None:
    """At the end. `count`: how many records there are."""
    history.do(9, "drain", None, left)
    history.read_replicas(*((value, value) for value in range(count)))


def test_a_key_waits_until_the_record_before_is_done() -> None:
    for is_right in (True, False):
        history = ToldHistory()
        for value in range(3):
            enqueue(history, value, key=value // 2)
        history.do(1, "deliver", None, [0, 2])
        if is_right:
            history.do(1, "settle", [0])
        history.do(2, "deliver", None, [1])
        drain(history, [0, 1, 2][is_right:], 3)
        found = judge(history.events, "keys").counts
        assert list(found) == ([] if is_right else ["key-order"])


def test_nothing_is_delivered_before_it_is_due() -> None:
    history = ToldHistory()
    enqueue(history, 0, due=3_000)  # ns: the event 3
    enqueue(history, 1, due=100_000)
    history.do(1, "deliver", None, [0, 1])
    drain(history, [0, 1], 2)
    assert dict(judge(history.events, "delayed").counts) == {"early": 1}


def test_a_shared_partition_comes_in_order() -> None:
    for values, expected in (([0, 1, 2], []), ([0, 2, 1], ["partition-order"])):
        history = ToldHistory()
        for value in range(3):
            enqueue(history, value)
        for value in values:
            history.do(1, "deliver", None, [value])
            history.do(1, "settle", [value])
        drain(history, [], 3)
        assert list(judge(history.events, "groups").counts) == expected


def test_a_settled_record_that_a_new_consumer_gets_needs_no_other_proof() -> None:
    history = ToldHistory()
    enqueue(history, 0)
    history.do(1, "deliver", None, [0])
    history.do(1, "settle", [0])
    drain(history, [0], 1)
    assert list(judge(history.events, "queue").counts) == ["redelivered-settled"]


def test_a_queue_that_was_not_drained_is_unknown() -> None:
    history = ToldHistory()
    enqueue(history, 0)
    history.read_replicas((0, 0))
    assert judge(history.events, "queue").verdict == "unknown"


def test_what_was_settled_without_an_answer_may_be_done() -> None:
    history = ToldHistory()
    enqueue(history, 0)
    history.do(1, "deliver", None, [0])
    history.tell(1, "invoke", "settle", [0])
    drain(history, [], 1)
    assert judge(history.events, "queue").verdict == "valid"
    history.tell(1, "ok", "settle", [])  # somebody else will get it, and nobody did
    assert list(judge(history.events, "queue").counts) == ["lost"]


@pytest.mark.parametrize("lapses", [True, False])
def test_who_keeps_a_record_for_too_long_may_lose_it(lapses: bool) -> None:
    """But not before its lease ended, as long as the consumer lives."""
    history = ToldHistory()
    for value in range(3):
        enqueue(history, value)
    history.do(1, "deliver", None, [0, 1])
    history.do(2, "deliver", None, [2])
    if lapses:
        history.do(1, "lapse", [0, 1])
    history.do(2, "deliver", None, [1])
    history.do(1, "settle", [0])
    history.do(2, "settle", [1, 2])
    drain(history, [], 3)
    found = list(judge(history.events, "queue").counts)
    assert found == ([] if lapses else ["redelivered-held"])

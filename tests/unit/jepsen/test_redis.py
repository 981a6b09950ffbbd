"""The Redis checker rejects each kind of wrong history and accepts its correct neighbours."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen.checkers.judge import judge
from tests.unit.history_model import ToldHistory


def entries(*numbers: int) -> list[list[Any]]:
    """The value N has the id N-0."""
    return [[f"{number}-0", number] for number in numbers]


def ids(*numbers: int) -> list[str]:
    return [f"{number}-0" for number in numbers]


class RedisScript(ToldHistory):
    def run(self, function: str, end: str = "ok", **value: Any) -> None:
        for kind in ("invoke", end):
            self.tell(0, kind, f"redis-{function}", {"stream": "s", **value})

    def add(self, *numbers: int, end: str = "ok", atomic: bool = False) -> None:
        self.run("add", end, values=list(numbers), ids=ids(*numbers), atomic=atomic)

    def ack(self, *numbers: int, end: str = "ok", count: int | None = None) -> None:
        self.run("ack", end, ids=ids(*numbers), count=len(numbers) if count is None else count)

    def consume(self, *numbers: int) -> None:
        self.run("deliver", entries=entries(*numbers))
        self.ack(*numbers)

    def outcome(self, stored: list[list[Any]], drain: str = "ok") -> str:
        """Ends the run and returns the kinds of anomalies, or the verdict if there are none."""
        self.tell(9, "invoke", "drain")
        self.run("scan", entries=entries(1) + stored)
        self.tell(9, drain, "drain", [])
        findings = judge(self.events, "redis")
        return ",".join(sorted(findings.counts)) or findings.verdict


@pytest.fixture
def history() -> RedisScript:
    """Begins with an entry that is added, claimed and acknowledged."""
    script = RedisScript()
    script.add(1)
    script.run("deliver", entries=entries(1))
    script.run("abandon", ids=ids(1))
    script.run("claim", entries=entries(1))
    script.ack(1)
    return script


@pytest.mark.parametrize(("end", "expected"), [("ok", "lost"), ("info", "valid")])
def test_only_an_acknowledged_entry_must_be_stored(history, end, expected) -> None:
    history.add(2, end=end)
    assert history.outcome([]) == expected


def test_an_entry_that_was_read_must_be_stored(history) -> None:
    history.add(2, end="info")
    history.consume(2)
    assert history.outcome([]) == "vanished"


@pytest.mark.parametrize(
    ("atomic", "stored", "expected"),
    [
        (True, entries(2, 3), "valid"),
        (False, entries(2), "valid"),
        (True, entries(2), "partial"),
        (False, [["2-0", 3], ["3-0", 2]], "reordered"),
        (False, [["2-0", 2], ["3-0", 2]], "duplicated"),
        (False, entries(4), "unexpected"),
    ],
)
def test_an_indeterminate_pipeline(history, atomic, stored, expected) -> None:
    history.add(2, 3, end="info", atomic=atomic)
    history.run("ack", ids=[entry_id for entry_id, _ in stored], count=len(stored))
    assert history.outcome(stored) == expected


def test_an_id_keeps_its_value(history) -> None:
    history.add(2)
    history.add(3, end="info")
    history.consume(2)
    assert history.outcome([["2-0", 3]]) == "id-changed"


@pytest.mark.parametrize(("overlaps", "expected"), [(True, "valid"), (False, "id-order")])
def test_ids_rise_in_real_time(history, overlaps, expected) -> None:
    value = {"stream": "s", "values": [9], "ids": ids(9), "atomic": False}
    if overlaps:
        history.tell(1, "invoke", "redis-add", value)
    history.add(10)
    if not overlaps:
        history.tell(1, "invoke", "redis-add", value)
    history.tell(1, "ok", "redis-add", value)
    history.consume(9, 10)
    assert history.outcome(entries(9, 10)) == expected


@pytest.mark.parametrize(
    ("read", "is_complete", "expected"),
    [
        ((2, 3), True, "valid"),
        ((2,), False, "valid"),
        ((2,), True, "stale-read"),
        ((3,), True, "poll-skip"),
        ((1, 2, 3), True, "poll-back"),
        ((3, 2), True, "id-order"),
    ],
)
def test_a_read_sees_earlier_entries_in_order(history, read, is_complete, expected) -> None:
    history.add(2, 3)
    history.run("read", after="1-0", entries=entries(*read), is_complete=is_complete)
    history.consume(2, 3)
    assert history.outcome(entries(2, 3)) == expected


@pytest.mark.parametrize("function", ["deliver", "sweep", "pending"])
@pytest.mark.parametrize(("end", "expected"), [("ok", "redelivered-settled"), ("info", "valid")])
def test_an_entry_never_returns_after_its_xack(history, function, end, expected) -> None:
    history.add(2)
    history.ack(2, end=end)
    history.run(function, entries=entries(2))
    assert history.outcome(entries(2)) == expected


def test_an_entry_is_new_only_once(history) -> None:
    history.add(2)
    history.run("deliver", entries=entries(2))
    history.consume(2)
    assert history.outcome(entries(2)) == "redelivered-held"


@pytest.mark.parametrize(
    ("abandon", "winners", "expected"),
    [("info", 1, "valid"), ("ok", 2, "claimed-twice"), ("", 1, "redelivered-held")],
)
def test_an_abandoned_entry_has_one_winner(history, abandon, winners, expected) -> None:
    history.add(2)
    if abandon:
        history.run("abandon", abandon, ids=ids(2))
    for _ in range(winners):
        history.run("claim", entries=entries(2))
    history.ack(2)
    assert history.outcome(entries(2)) == expected


@pytest.mark.parametrize(("is_repeated", "expected"), [(True, "valid"), (False, "lost")])
def test_a_delivered_entry_is_pending_until_an_xack(history, is_repeated, expected) -> None:
    history.add(2)
    if is_repeated:
        history.ack(2, end="info")
    history.ack(2, count=0)
    assert history.outcome(entries(2)) == expected


@pytest.mark.parametrize(("drain", "expected"), [("ok", "lost"), ("info", "unknown")])
def test_the_drain_must_find_what_nobody_acknowledged(history, drain, expected) -> None:
    history.add(2)
    assert history.outcome(entries(2), drain) == expected


def test_a_final_error_is_an_anomaly(history) -> None:
    history.run("deliver", "fail")
    assert history.outcome([]) == "rejected"


def test_a_run_without_a_won_claim_proves_too_little() -> None:
    history = RedisScript()
    history.add(1)
    history.consume(1)
    assert history.outcome([]) == "unknown"

"""The checker of logs: clean histories are valid, and every anomaly that is planted is named."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from jepsen.checkers.findings import Findings
from jepsen.checkers.judge import judge
from tests.tiers import tiered
from tests.unit.history_model import NODES, ToldHistory, log_history


def kinds(history: ToldHistory, workload: str = "log") -> list[str]:
    return sorted(judge(history.events, workload).counts)


def three_records() -> ToldHistory:
    """Two of process 1 and one of process 2, acknowledged one after the other."""
    history = ToldHistory()
    history.send(1, 10, 0)
    history.send(1, 11, 1)
    history.send(2, 12, 2)
    return history


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(20)))
def test_what_a_right_log_shows_is_valid(seed: int) -> None:
    findings = judge(log_history(Random(seed), 1000).events, "log")
    assert (findings.examples, findings.doubts, findings.verdict) == ([], [], "valid")


def test_an_acknowledged_record_that_no_replica_has_is_lost() -> None:
    history = three_records()
    history.read_replicas((0, 10), (1, 11))
    assert kinds(history) == ["lost"]


def test_a_record_may_be_missing_if_its_outcome_is_unknown_until_somebody_read_it() -> None:
    history = three_records()
    history.tell(3, "invoke", "send", [["send", 0, 13]])
    history.tell(3, "info", "send", [["send", 0, 13]])
    read = ToldHistory()
    read.events = list(history.events)
    read.poll(9, (3, 13))
    for told, expected in ((history, []), (read, ["vanished"])):
        told.read_replicas((0, 10), (1, 11), (2, 12))
        assert kinds(told) == expected


def refused(history: ToldHistory) -> None:
    history.tell(3, "invoke", "send", [["send", 0, 13]])
    history.tell(3, "fail", "send", [["send", 0, 13]])
    history.read_replicas((0, 10), (1, 11), (2, 12), (3, 13))


def doubled(history: ToldHistory) -> None:
    history.read_replicas((0, 10), (1, 11), (2, 12), (3, 11))


def moved(history: ToldHistory) -> None:
    history.read_replicas((0, 10), (1, 11), (3, 12))


def replaced(history: ToldHistory) -> None:
    history.tell(3, "invoke", "send", [["send", 0, 13]])
    history.read_replicas((0, 10), (1, 11), (2, 13), (3, 12))


def from_nowhere(history: ToldHistory) -> None:
    history.read_replicas((0, 10), (1, 11), (2, 12), (3, 99))


def shorter_replica(history: ToldHistory) -> None:
    history.read_replica(1, (0, 10), (1, 11), (2, 12))
    history.read_replica(2, (0, 10), (1, 11))


def read_again(history: ToldHistory) -> None:
    history.poll(9, (0, 10), (1, 11))
    history.poll(9, (1, 11), (2, 12))
    history.read_replicas((0, 10), (1, 11), (2, 12))


def left_out(history: ToldHistory) -> None:
    history.poll(9, (0, 10), (2, 12))
    history.read_replicas((0, 10), (1, 11), (2, 12))


@pytest.mark.parametrize(
    ("plant", "expected"),
    [
        (refused, ["aborted-read"]),
        (doubled, ["duplicated"]),
        (moved, ["offset-changed"]),
        (replaced, ["offset-changed"]),
        (from_nowhere, ["unexpected"]),
        (shorter_replica, ["diverged"]),
        (read_again, ["poll-back"]),
        (left_out, ["poll-skip"]),
    ],
)
def test_a_planted_anomaly_is_named(
    plant: Callable[[ToldHistory], None], expected: list[str]
) -> None:
    history = three_records()
    plant(history)
    assert kinds(history) == expected


def test_a_producers_records_keep_their_order() -> None:
    history = ToldHistory()
    history.tell(1, "invoke", "send", [["send", 0, 10], ["send", 0, 11]])
    history.tell(1, "ok", "send", [["send", 0, [1, 10]], ["send", 0, [0, 11]]])
    history.read_replicas((0, 11), (1, 10))
    assert kinds(history) == ["reordered"]


def test_who_sends_after_an_acknowledgement_comes_behind_it() -> None:
    overlapping, later = ToldHistory(), ToldHistory()
    overlapping.tell(2, "invoke", "send", [["send", 0, 11]])
    for history in (overlapping, later):
        history.send(1, 10, 1)
    later.tell(2, "invoke", "send", [["send", 0, 11]])
    for history, expected in ((overlapping, []), (later, ["late-overtakes"])):
        history.tell(2, "ok", "send", [["send", 0, [0, 11]]])
        history.read_replicas((0, 11), (1, 10))
        assert kinds(history) == expected


def test_a_new_assignment_may_begin_anywhere() -> None:
    history = three_records()
    history.poll(9, (1, 11), (2, 12))
    history.do(9, "assign", [0])
    history.poll(9, (0, 10))
    history.read_replicas((0, 10), (1, 11), (2, 12))
    assert kinds(history) == []


def doubts(history: ToldHistory) -> tuple[str, int]:
    findings: Findings = judge(history.events, "log")
    return findings.verdict, len(findings.doubts)


def test_what_was_not_looked_at_is_unknown() -> None:
    assert doubts(ToldHistory()) == ("unknown", 1)
    assert doubts(three_records()) == ("unknown", 1), "no replica was read"
    history = three_records()
    history.read_replicas((0, 10), (1, 11), (2, 12))
    assert doubts(history) == ("valid", 0)
    where = {"topic": "log", "partition": 0, "node": NODES[-1]}
    history.tell(99, "invoke", "read-replica", where)
    assert doubts(history) == ("unknown", 1)
    history.tell(99, "info", "read-replica", where)
    assert doubts(history) == ("unknown", 1)


# --- demanded offsets, and names ------------------------------------------------------------------


@pytest.mark.parametrize(("offset", "expected"), [(0, []), (1, ["wrong-offset"])])
def test_compare_and_append_stores_there_or_nowhere(offset: int, expected: list[str]) -> None:
    history = ToldHistory()
    asked = {"partition": 0, "expected_offset": 0, "value": 10}
    history.do(1, "append", asked, {**asked, "offset": offset})
    history.tell(2, "invoke", "append", {**asked, "value": 11})
    history.tell(2, "fail", "append", {**asked, "value": 11})
    history.read_replicas((offset, 10))
    assert kinds(history, "compare-and-append") == expected


def opened(history: ToldHistory, process: int, last_sequence: int | None) -> None:
    told = {"name": "billing", "last_sequences": {"0": last_sequence}}
    history.do(process, "open", {"name": "billing"}, told)


def test_a_name_goes_on_where_it_stopped() -> None:
    history = ToldHistory()
    opened(history, 1, None)
    history.send(1, 10, 0)
    history.send(1, 11, 1)
    opened(history, 2, 1)
    history.send(2, 12, 2)
    history.read_replicas((0, 10), (1, 11), (2, 12))
    assert kinds(history, "producer-restart") == []


def test_a_name_is_told_of_all_that_it_stored() -> None:
    history = ToldHistory()
    opened(history, 1, None)
    history.send(1, 10, 0)
    opened(history, 2, None)
    history.read_replicas((0, 10))
    assert kinds(history, "producer-restart") == ["wrong-sequence"]


def test_who_lost_its_name_stores_nothing_more() -> None:
    history = ToldHistory()
    opened(history, 1, None)
    opened(history, 2, None)
    history.send(2, 10, 0)
    history.send(1, 11, 1)
    history.read_replicas((0, 10), (1, 11))
    assert kinds(history, "producer-restart") == ["fenced-write", "wrong-sequence"]

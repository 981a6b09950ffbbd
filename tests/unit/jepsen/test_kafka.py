"""Committed offsets and final errors of Kafka clients, and runs that have several workloads."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from confluent_kafka import KafkaError

from jepsen.checkers.judge import judge
from jepsen.clients.kafka import KafkaRejected, failure_of
from jepsen.history import NEMESIS
from jepsen.recorder import Recorder
from jepsen.verdict import check
from tests.unit.history_model import ToldHistory
from tests.unit.jepsen.test_verdicts import QueueScript


@pytest.mark.parametrize(
    ("reads", "expected"),
    [((1, 1), "valid"), ((1, 2), "valid"), ((-1,), "commit-lost"), ((2, 1), "commit-lost")],
)
def test_a_committed_offset_never_moves_back(reads: tuple[int, ...], expected: str) -> None:
    history = QueueScript(2)
    history.consume(1, 0)
    history.deliver(1, 1)
    history.tell(1, "invoke", "settle", [1])
    for offset in reads:
        history.do(2, "committed", None, {"0": offset})
    history.tell(1, "info", "settle", [1])
    assert history.outcome("groups") == expected


@pytest.mark.parametrize(
    ("second", "expected"),
    [([0, 30, 40], "valid"), ([1, 5, 40], "valid"), ([0, 25, 26], "two-owners")],
)
def test_the_proven_owners_of_a_partition_take_turns(second: list[int], expected: str) -> None:
    history = QueueScript(1)
    history.consume(1, 0)
    for process, span in ((1, [0, 10, 20]), (2, second), (1, [0, 10, 30])):
        history.do(process, "owned", None, [span])
    assert history.outcome("consumer-groups") == expected


def test_a_read_may_miss_a_commit_that_overlaps_it() -> None:
    history = QueueScript(1)
    history.tell(2, "invoke", "committed")
    history.consume(1, 0)
    history.tell(2, "ok", "committed", {"0": -1})
    assert history.outcome("groups") == "valid"


@pytest.mark.parametrize(
    ("code", "is_anomaly"),
    [
        (KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, True),
        (KafkaError._AUTO_OFFSET_RESET, True),
        (KafkaError._TRANSPORT, False),
    ],
)
def test_an_error_that_the_client_does_not_retry_is_an_anomaly(code: int, is_anomaly: bool) -> None:
    history, error = ToldHistory(), failure_of(KafkaError(code))
    for kind in ("invoke", "info"):
        history.tell(1, kind, "poll", [["poll"]])
    history.events[-1]["error"] = f"{type(error).__name__}: {error}"
    assert ("rejected" in judge(history.events, "log").counts) == is_anomaly


@pytest.mark.parametrize(
    ("code", "listed", "is_final"),
    [
        (KafkaError.NOT_COORDINATOR, 0, True),
        (KafkaError.NOT_COORDINATOR, 2, False),
        (KafkaError.GROUP_AUTHORIZATION_FAILED, 2, True),
    ],
)
def test_a_failed_offset_fetch_is_final_unless_the_client_asks_again(code, listed, is_final):
    error = KafkaError(code, f"Failed to fetch committed offsets for {listed} partition(s)")
    assert isinstance(failure_of(error), KafkaRejected) == is_final


@pytest.mark.parametrize(("stored", "expected"), [([(0, 7), (1, 8)], {}), ([(0, 7)], {"lost": 1})])
def test_a_record_that_is_acknowledged_without_an_offset_must_be_stored(
    stored: list[tuple[int, int]], expected: dict[str, int]
) -> None:
    history = ToldHistory()
    history.send(1, 7, 0)
    history.do(1, "send", [["send", 0, 8]], [["send", 0, [None, 8]]])
    history.read_replicas(*stored)
    assert judge(history.events, "log").counts == expected


def test_the_workloads_of_one_run_are_judged_separately(tmp_path: Path) -> None:
    correct, lossy = ToldHistory(), QueueScript(2)
    correct.send(1, 0, 0)
    correct.poll(2, (0, 0))
    correct.read_replicas((0, 0))
    lossy.consume(1, 0)
    assert lossy.outcome() == "lost"
    recorder = Recorder(tmp_path / "history.jsonl")
    recorder.write(NEMESIS, "ok", "kill", [1])
    for name, history in (("log", correct), ("queue", lossy)):
        own = recorder.for_workload(name)
        for event in history.events:
            own.write(event["process"], event["type"], event["f"], event["value"])
    recorder.close()
    (tmp_path / "run.json").write_text(json.dumps({"workload": "log,queue", "nemeses": ["kill"]}))
    verdict = check(tmp_path)
    assert (verdict.counts, verdict.doubts) == ({"lost": 1}, [])
    assert verdict.anomalies[0].text.startswith("queue: ")

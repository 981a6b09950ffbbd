"""The growth checker follows a key from an old partition into an added one."""

from __future__ import annotations

import pytest

from jepsen.checkers.judge import judge
from tests.unit.history_model import ToldHistory

CONSUMER, READER = 1, 2


class GrowthScript(ToldHistory):
    """Records 0, 1 and 2 have one key, which moves to partition 1 before record 2."""

    def __init__(self, *, last_producer: int = 0, overlap: bool = False) -> None:
        super().__init__()
        self.places = {0: (0, 0), 1: (0, 1), 2: (1, 0)}
        self.producers = {0: 0, 1: 0, 2: last_producer}
        self.do(CONSUMER, "deliver", None, [])
        self.follow()
        self.enqueue(0, "invoke", "ok")
        self.do(3, "grow", {"from": 1, "to": 2})
        self.enqueue(1, "invoke", *(() if overlap else ("ok",)))
        self.enqueue(2, "invoke", "ok")
        self.enqueue(1, *(("ok",) if overlap else ()))

    def enqueue(self, value: int, *kinds: str) -> None:
        partition, offset = self.places[value]
        asked = {"value": value, "key": 5, "producer": self.producers[value]}
        for kind in kinds:
            place = {"partition": partition, "offset": offset} if kind == "ok" else {}
            self.tell(10 + value, kind, "enqueue", asked | place)

    def consume(self, *values: int, process: int = CONSUMER) -> None:
        for value in values:
            self.do(process, "deliver", None, [value])
            self.do(process, "settle", [value])

    def follow(self, *values: int, process: int = READER) -> None:
        places = [(value, *self.places[value]) for value in values]
        runs = [["poll", {str(partition): [[at, value]]}] for value, partition, at in places]
        self.do(process, "follow", None, runs)

    def outcome(self, workload: str = "growth", *, copied: bool = False) -> str:
        self.do(4, "drain", None, [])
        self.read_replicas((0, 0), (1, 1), *([(2, 2)] if copied else []))
        self.read_replicas((0, 2), partition=1)
        findings = judge(self.events, workload)
        return ",".join(sorted(findings.counts)) or findings.verdict


@pytest.mark.parametrize("workload", ["growth", "growth-groups"])
@pytest.mark.parametrize(
    ("consumed", "read", "expected"),
    [
        ((0, 1, 2), (0, 1, 2), "valid"),
        ((0, 2, 1), (0, 1, 2), "key-order"),
        ((0, 1, 2), (0, 2, 1), "key-order"),
        ((0, 1), (0, 1, 2), "lost"),
        ((0, 1, 2), (1, 2), "poll-skip"),
        ((0, 1, 2), (0, 1, 2, 2), "poll-back"),
        ((0, 1, 2), (0, 1), "unknown"),
    ],
)
def test_consumers_and_readers(
    workload: str, consumed: tuple[int, ...], read: tuple[int, ...], expected: str
) -> None:
    history = GrowthScript()
    history.consume(*consumed)
    history.follow(*read)
    assert history.outcome(workload) == expected


@pytest.mark.parametrize(
    ("last_producer", "overlap", "is_anomaly"),
    [(0, True, True), (1, False, True), (1, True, False)],
)
def test_only_concurrent_records_of_different_producers_have_no_order(
    last_producer: int, overlap: bool, is_anomaly: bool
) -> None:
    history = GrowthScript(last_producer=last_producer, overlap=overlap)
    history.consume(0, 2, 1)
    assert history.outcome() == ("key-order" if is_anomaly else "unknown")


def test_a_queue_holds_a_moved_key_until_its_older_records_are_settled() -> None:
    history = GrowthScript()
    history.consume(0)
    history.do(CONSUMER, "deliver", None, [1])
    history.consume(2)
    history.do(CONSUMER, "settle", [1])
    assert history.outcome() == "key-order"


def test_a_record_that_is_stored_in_both_partitions_is_duplicated() -> None:
    history = GrowthScript()
    history.consume(0, 1, 2)
    assert history.outcome(copied=True) == "duplicated"


@pytest.mark.parametrize("reopened", ["producer", "consumer", "reader"])
def test_clients_that_opened_after_the_growth_prove_nothing(reopened: str) -> None:
    history = GrowthScript(last_producer=int(reopened == "producer"))
    history.consume(0, 1, 2, process=8 if reopened == "consumer" else CONSUMER)
    history.follow(0, 1, 2, process=9 if reopened == "reader" else READER)
    assert history.outcome() == "unknown"

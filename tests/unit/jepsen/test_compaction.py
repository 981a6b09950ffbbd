"""The compaction checker accepts exactly the removals that compaction may make."""

from __future__ import annotations

import pytest

from jepsen.checkers.judge import judge
from tests.unit.history_model import ToldHistory

# Key 0 is overwritten, key 1 is deleted and key 2 is written once. Values equal offsets.
KEYS = (0, 1, 0, 1, 2)
TOMBSTONE = 3
EVERYTHING, COMPACTED = (0, 1, 2, 3, 4), (2, 4)


class CompactionScript(ToldHistory):
    def __init__(self, *, tombstone_ms: int = 0, indeterminate: int = -1) -> None:
        super().__init__()
        for value, key in enumerate(KEYS):
            asked = {"value": value, "key": key}
            if value == TOMBSTONE:
                asked["tombstone_ms"] = tombstone_ms
            self.tell(10 + value, "invoke", "enqueue", asked)
            if value == indeterminate:
                self.tell(10 + value, "info", "enqueue", asked)
            else:
                self.tell(10 + value, "ok", "enqueue", {**asked, "partition": 0, "offset": value})

    def consume(self, *values: int) -> None:
        self.do(1, "deliver", None, list(values))
        self.do(1, "locate", None, [[0, value, value] for value in values])
        self.do(1, "settle", list(values))

    def scan(self, *values: int) -> None:
        self.do(2, "scan", {"partition": 0}, {"partition": 0, "records": [[v, v] for v in values]})

    def outcome(self, *replicas: tuple[int, ...]) -> str:
        self.do(3, "drain", None, [])
        for node, values in enumerate(replicas):
            self.read_replica(node, *((value, value) for value in values))
        findings = judge(self.events, "compaction")
        return ",".join(sorted(findings.counts)) or findings.verdict


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [
        ([COMPACTED, COMPACTED], "valid"),
        ([EVERYTHING], "unknown"),
        ([(2, 3, 4)], "unknown"),
        ([(0, 4)], "lost"),
        ([(2,)], "lost"),
        ([(1, 2, 4)], "resurrected"),
        ([COMPACTED, (0, 2, 4)], "diverged"),
        ([], "unknown"),
    ],
)
def test_the_final_replicas(replicas: list[tuple[int, ...]], expected: str) -> None:
    history = CompactionScript()
    history.scan(*EVERYTHING)
    history.consume(*EVERYTHING)
    assert history.outcome(*replicas) == expected


@pytest.mark.parametrize(
    ("scanned", "expected"),
    [
        ((2, 3, 4), "valid"),
        ((0, 1), "valid"),
        ((1, 2, 4), "valid"),  # The scan passed the old value before both were removed.
        ((0, 3, 4), "lost"),
        ((2, 2, 4), "poll-back"),
        ((), "unknown"),
    ],
)
def test_a_scan_during_the_run(scanned: tuple[int, ...], expected: str) -> None:
    history = CompactionScript()
    history.consume(*EVERYTHING)
    history.scan(*scanned)
    assert history.outcome(COMPACTED) == expected


def test_a_record_must_stay_until_it_is_settled() -> None:
    history = CompactionScript()
    history.consume(1, 2, 3, 4)
    history.scan(2, 3, 4)
    history.consume(0)
    assert history.outcome(COMPACTED) == "removed-unsettled"


def test_a_tombstone_must_stay_for_its_retention() -> None:
    history = CompactionScript(tombstone_ms=1_000)
    history.consume(*EVERYTHING)
    history.scan(*EVERYTHING)
    assert history.outcome(COMPACTED) == "tombstone-early"


@pytest.mark.parametrize(("delivered", "expected"), [(EVERYTHING, "valid"), ((0, 2, 4, 1), "lost")])
def test_an_indeterminate_write_overwrites_only_if_it_was_stored(
    delivered: tuple[int, ...], expected: str
) -> None:
    history = CompactionScript(indeterminate=TOMBSTONE)
    history.consume(*delivered)
    history.scan(*COMPACTED)
    assert history.outcome(COMPACTED) == expected


def test_a_survivor_must_keep_its_offset() -> None:
    history = CompactionScript()
    history.consume(*EVERYTHING)
    history.do(2, "scan", {"partition": 0}, {"partition": 0, "records": [[0, 2], [1, 4]]})
    assert "offset-changed" in history.outcome(COMPACTED)

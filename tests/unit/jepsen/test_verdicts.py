"""Wrong or vacuous histories are never valid, and similar correct ones are never invalid."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random

import pytest

from jepsen.checkers.judge import judge
from jepsen.checkers.logs import DEAD_LETTERS
from jepsen.edn import write_edn
from jepsen.history import NEMESIS
from jepsen.verdict import check
from tests.unit.history_model import QueueHistory, Session, ToldHistory, log_history

FAR_FUTURE_NS = 10**15


class QueueScript(ToldHistory):
    """Starts with `count` acknowledged records, whose values equal their offsets."""

    def __init__(self, count: int, **attributes: int) -> None:
        super().__init__()
        self.stored = list(range(count))
        for value in self.stored:
            asked = {"value": value, **attributes}
            self.do(0, "enqueue", asked, {**asked, "partition": 0, "offset": value})

    def deliver(self, process: int, *values: int) -> None:
        self.do(process, "deliver", None, list(values))

    def consume(self, process: int, *values: int, action: str = "settle") -> None:
        self.deliver(process, *values)
        self.do(process, action, list(values))

    def dead_letters(self, *values: int) -> None:
        self.read_replicas(*enumerate(values), topic=DEAD_LETTERS)

    def outcome(self, workload: str = "queue", drained: tuple[int, ...] = ()) -> str:
        """Ends the run and returns the kinds of anomalies, or the verdict if there are none."""
        self.do(99, "drain", None, list(drained))
        self.read_replicas(*enumerate(self.stored))
        findings = judge(self.events, workload)
        return ",".join(findings.counts) or findings.verdict


def inject(history: ToldHistory, name: str, effect: object) -> None:
    history.tell(NEMESIS, "invoke", name)
    history.tell(NEMESIS, "ok", name, effect)
    for kind in ("invoke", "ok"):
        history.tell(NEMESIS, kind, "heal", name)


def save(history: ToldHistory, run: Path) -> None:
    (run / "history.jsonl").write_text("".join(json.dumps(e) + "\n" for e in history.events))


@pytest.mark.parametrize("outcome", ["fail", "info"])
def test_a_log_without_an_acknowledged_send_is_unknown(outcome: str) -> None:
    history = ToldHistory()
    for kind in ("invoke", outcome):
        history.tell(1, kind, "send", [["send", 0, 7]])
    history.read_replicas()
    assert judge(history.events, "log").verdict == "unknown"


def test_a_log_is_unknown_until_a_poll_returns_a_record() -> None:
    history = ToldHistory()
    history.send(1, 7, 0)
    history.poll(2)
    history.read_replicas((0, 7))
    assert judge(history.events, "log").verdict == "unknown"
    history.poll(2, (0, 7))
    assert judge(history.events, "log").verdict == "valid"


@pytest.mark.parametrize("outcome", ["ok", "fail", "info"])
def test_registers_are_unknown_if_no_write_was_read(outcome: str) -> None:
    history = ToldHistory()
    history.do(2, "read", ["a", None])
    for kind in ("invoke", outcome):
        history.tell(1, kind, "write", ["a", 7])
    assert judge(history.events, "registers").verdict == "unknown"


def test_a_queue_that_delivers_only_in_the_drain_is_unknown() -> None:
    history = QueueScript(1)
    history.deliver(1)
    history.tell(99, "invoke", "drain")
    history.consume(2, 0)
    assert history.outcome() == "unknown"


@pytest.mark.parametrize(
    ("nemeses", "effects", "expected"),
    [
        ([], {}, "unknown"),
        (["kill"], {}, "unknown"),
        (["kill:leader"], {"kill": []}, "unknown"),
        (["membership"], {"membership": {"error": "refused"}}, "unknown"),
        (["kill", "pause"], {"kill": [1]}, "unknown"),
        (["kill:leader", "pause"], {"kill": [1], "pause": [2]}, "valid"),
    ],
)
def test_a_run_is_unknown_unless_its_faults_fired(
    nemeses: list[str], effects: dict[str, object], expected: str, tmp_path: Path
) -> None:
    history = log_history(Random(1), 200)
    for name, effect in effects.items():
        inject(history, name, effect)
    save(history, tmp_path)
    (tmp_path / "run.json").write_text(json.dumps({"workload": "log", "nemeses": nemeses}))
    assert check(tmp_path).verdict == expected


def test_an_exception_in_the_log_of_a_node_makes_a_run_invalid(tmp_path: Path) -> None:
    history = log_history(Random(1), 200)
    inject(history, "kill", [1])
    save(history, tmp_path)
    (tmp_path / "run.json").write_text(json.dumps({"workload": "log", "nemeses": ["kill"]}))
    event = {"event": "a request failed", "exception": "Traceback (most recent...\nKeyError: 7"}
    (tmp_path / "node-2.log").write_text(json.dumps(event) + "\n")
    verdict = check(tmp_path)
    assert (verdict.verdict, verdict.counts) == ("invalid", {"exception": 1})


@pytest.mark.parametrize("workload", ["queue", "groups"])
def test_settled_records_must_not_reach_a_later_consumer(workload: str) -> None:
    history = QueueScript(3)
    history.consume(1, 0, 1, 2)
    history.consume(2, 0, 1, 2)
    assert history.outcome(workload) == "redelivered-settled"


@pytest.mark.parametrize(
    ("settlers", "expected"), [((1, 2), "redelivered-held"), ((2, 1), "unknown")]
)
def test_two_consumers_must_not_both_settle_every_record(
    settlers: tuple[int, int], expected: str
) -> None:
    history = QueueScript(3)
    history.deliver(1, 0, 1, 2)
    history.deliver(2, 0, 1, 2)
    for process in settlers:
        history.do(process, "settle", [0, 1, 2])
    assert history.outcome() == expected


def test_a_lost_session_may_report_and_settle_a_record_late() -> None:
    history = QueueScript(2)
    history.deliver(1)
    history.consume(2, 0, 1)
    history.consume(1, 0)
    assert history.outcome() == "valid"


def test_a_record_may_return_to_its_first_consumer() -> None:
    history = QueueScript(1)
    history.deliver(1, 0)
    history.deliver(2, 0)
    history.consume(1, 0)
    assert history.outcome() == "valid"


@pytest.mark.parametrize(("is_stored", "expected"), [(True, "lost"), (False, "valid")])
def test_an_indeterminate_record_must_be_delivered_if_stored(
    is_stored: bool, expected: str
) -> None:
    history = QueueScript(1)
    for kind in ("invoke", "info"):
        history.tell(5, kind, "enqueue", {"value": 1})
    history.stored += [1] * is_stored
    history.consume(1, 0)
    assert history.outcome() == expected


@pytest.mark.parametrize(
    ("trouble", "undelivered", "expected"),
    [
        ("none", 1, "dead-lettered-undelivered"),
        ("crash", 1, "valid"),
        ("fault", 1, "valid"),
        ("crash", 3, "unknown"),
    ],
)
def test_a_dead_letter_needs_a_delivery_or_a_lost_session(
    trouble: str, undelivered: int, expected: str
) -> None:
    history = QueueScript(2 + undelivered)
    history.consume(1, 0, 1, action="dead-letter")
    if trouble == "fault":
        inject(history, "pause", [1])
    if trouble != "crash":
        history.do(1, "close", None)
    history.dead_letters(*history.stored)
    assert history.outcome("dead-letter") == expected


def test_dead_letter_replicas_must_agree() -> None:
    history = QueueScript(2)
    history.consume(1, 0, 1, action="dead-letter")
    history.dead_letters(0, 1)
    history.read_replica(4, (0, 0), topic=DEAD_LETTERS)
    assert history.outcome("dead-letter") == "diverged"


def test_unreadable_dead_letters_are_unknown_rather_than_lost() -> None:
    history = QueueScript(2)
    history.consume(1, 0, 1, action="dead-letter")
    history.dead_letters(0)
    history.tell(7, "invoke", "read-replica", {"topic": DEAD_LETTERS, "partition": 1, "node": 1})
    assert history.outcome("dead-letter") == "unknown"


def test_a_dead_letter_run_without_dead_letters_is_unknown() -> None:
    history = QueueScript(1)
    history.consume(1, 0)
    history.dead_letters()
    assert history.outcome("dead-letter") == "unknown"


def test_a_record_may_be_dead_lettered_before_a_late_settlement() -> None:
    history = QueueScript(1)
    history.deliver(1, 0)
    history.do(1, "lapse", [0])
    history.do(1, "settle", [0])
    history.dead_letters(0)
    assert history.outcome("dead-letter") == "valid"


@pytest.mark.parametrize(
    ("values", "expected"), [((0, 2, 1), "partition-order"), ((0, 1, 0, 1, 2), "valid")]
)
def test_a_stream_delivery_may_rewind_but_not_reorder(
    values: tuple[int, ...], expected: str
) -> None:
    history = QueueScript(3)
    history.deliver(1, *values)
    assert history.outcome("groups", drained=(0, 1, 2)) == expected


def test_one_delivery_must_not_hold_two_records_of_a_key() -> None:
    history = QueueScript(2, key=5)
    history.consume(1, 0, 1)
    assert history.outcome("keys") == "key-order"


@pytest.mark.parametrize(
    ("workload", "attributes", "anomaly"),
    [("keys", {"key": 5}, "key-order"), ("groups", {}, "partition-order")],
)
def test_the_drain_must_keep_order(workload: str, attributes: dict[str, int], anomaly: str) -> None:
    for drained, expected in (((0, 1), "valid"), ((1, 0), anomaly)):
        history = QueueScript(2, **attributes)
        history.deliver(1, 0)
        assert history.outcome(workload, drained) == expected


@pytest.mark.parametrize(("fault", "expected"), [("kill", "early"), ("clock", "unknown")])
@pytest.mark.parametrize("in_drain", [True, False])
def test_only_a_clock_fault_explains_an_early_delivery(
    fault: str, expected: str, in_drain: bool
) -> None:
    history = QueueScript(1, due=FAR_FUTURE_NS)
    inject(history, fault, [1])
    if not in_drain:
        history.consume(1, 0)
    assert history.outcome("delayed", (0,) * in_drain) == expected


class ChurningQueue(QueueHistory):
    """Models a correct broker whose consumers often lose sessions, crash and are replaced."""

    def enqueue(self) -> None:
        super().enqueue()
        if self.random.random() < 0.3:
            self.lose()
        if self.random.random() < 0.1:
            self.sessions[self.random.randrange(len(self.sessions))] = Session(self.processes)
            self.history.do(self.processes, "deliver", None, [])
            self.processes += 1
            for value in [v for v, holder in self.holder.items() if holder not in self.sessions]:
                del self.holder[value]
                self.fail(value)


@pytest.mark.longer
def test_consumer_churn_raises_no_false_alarm() -> None:
    for seed in range(15):
        history = ChurningQueue(Random(seed), attempts_max=2 + seed % 3).run(1500)
        assert judge(history.events, "dead-letter").examples == [], seed


def test_only_a_run_with_sends_exports_a_kafka_history(tmp_path: Path) -> None:
    log = ToldHistory()
    log.send(1, 7, 0)
    log.read_replica(1, (0, 7))
    save(log, tmp_path)
    (kafka,) = write_edn(tmp_path)
    assert "[:poll {0 [[0 7]]}]" in kafka.read_text()
    queue = QueueScript(1)
    queue.read_replicas((0, 0))
    save(queue, tmp_path)
    assert [path.name for path in write_edn(tmp_path)] == ["total-queue.edn"]
    assert not kafka.exists()

"""The report of a run: its figures are right, and its page needs nothing else."""

from __future__ import annotations

import json
from html.parser import HTMLParser
from pathlib import Path
from random import Random

import pytest

from jepsen.figures import (
    Fault,
    Reign,
    RunFigures,
    failovers,
    read_reigns,
    read_terms,
    repairs,
    steadiness,
)
from jepsen.history import HistoryEvent
from jepsen.report import write_report
from jepsen.verdict import check, read_verdict
from tests.unit.history_model import log_history

ABOUT = {
    "workload": "log",
    "client": "library",
    "nemeses": ["kill:one"],
    "nodes": 3,
    "seconds": 60.0,
    "seed": 7,
    "command": "python -m jepsen run --seed 7",
    "commit": "abc",
    "settings": {},
    "began_at_ms": 1_700_000_000_000,
}


def fault(seconds: float, kind: str, f: str, value: object) -> HistoryEvent:
    return HistoryEvent(
        index=0, time=int(seconds * 1e9), process="nemesis", type=kind, f=f, value=value
    )


def event(seconds: float, process: int, kind: str, partition: int = 0) -> HistoryEvent:
    value = [["send", partition, 1]]
    return HistoryEvent(
        index=0, time=int(seconds * 1e9), process=process, type=kind, f="send", value=value
    )


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """Half a minute of a right log, with a kill in it."""
    events = log_history(Random(1), 2000).events
    for place, of_client in enumerate(events):
        of_client["time"] = int(place / len(events) * 30e9) + 1
    events[100:100] = [fault(1.5, "invoke", "kill", None), fault(1.6, "ok", "kill", [2])]
    for index, written in enumerate(events):
        written["index"] = index
    save(tmp_path, events)
    (tmp_path / "run.json").write_text(json.dumps(ABOUT))
    line = {"time": 1e9, "node": 2, "group": "default/log/0", "term": 3, "leads": True}
    (tmp_path / "leaders.jsonl").write_text(json.dumps(line) + "\n")
    said = {"event": "<stopping>", "level": "error", "time": "2023-11-14T22:13:45Z"}
    (tmp_path / "node-2.log").write_text(json.dumps(said) + "\nTraceback: it broke\n")
    return tmp_path


def save(run: Path, events: list[HistoryEvent]) -> None:
    (run / "history.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))


class Page(HTMLParser):
    """Checks that every element is closed, and collects what it could load."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.loads: list[str] = []
        self.feed(text)
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in ("meta", "path", "polyline"):
            self.open.append(tag)
        self.loads += [name for name, _ in attrs if name in ("src", "href")]
        self.loads += [tag] * (tag in ("script", "link", "iframe"))

    def handle_endtag(self, tag: str) -> None:
        if tag not in ("path", "polyline"):
            assert self.open.pop() == tag


def test_a_page_stands_alone_and_has_the_verdict_and_how_to_repeat_it(run: Path) -> None:
    assert check(run).verdict == "valid"
    page = write_report(run).read_text()
    assert Page(page).loads == []
    assert "url(" not in page
    for text in ("valid", "python -m jepsen run --seed 7", "seed 7", "kill [2]", "term 3"):
        assert text in page
    assert "&lt;stopping&gt;" in page


@pytest.mark.longer
def test_an_anomaly_is_shown_with_what_nodes_said_then(run: Path) -> None:
    events = [json.loads(line) for line in (run / "history.jsonl").read_text().splitlines()]
    for told in events:
        if told["f"] == "read-replica" and told["type"] == "ok":
            told["time"] = int(25.5e9)  # when node 2 says something
            del told["value"]["records"][:5]
    save(run, events)
    found = check(run)
    assert found == read_verdict(run)
    assert (found.verdict, set(found.counts)) == ("invalid", {"lost"})
    page = write_report(run).read_text()
    assert Page(page).loads == []
    assert "An acknowledged record is in no replica" in page
    assert found.anomalies[0].text in page


def test_a_run_that_ended_early_is_not_called_valid(run: Path) -> None:
    (run / "run.json").write_text(json.dumps({**ABOUT, "error": "a node did not start"}))
    assert check(run).verdict == "unknown"
    assert "a node did not start" in write_report(run).read_text()


def test_a_gap_lasts_as_long_as_somebody_waits_and_nobody_gets_an_answer() -> None:
    figures = RunFigures([])
    told = [event(1, 1, "invoke"), event(1.01, 1, "ok")]  # then nobody asks for a second
    told += [event(2, 1, "invoke"), event(2.2, 2, "invoke"), event(3, 1, "info")]
    told += [event(3.5, 2, "ok"), event(3.5, 4, "invoke", partition=1), event(4, 4, "ok")]
    figures.read(told)
    assert [(gap.partition, gap.began, gap.ended) for gap in figures.gaps] == [
        (0, 2, 3.5),
        (1, 3.5, 4),
    ]


def test_a_failover_is_the_gap_of_a_partition_whose_leader_was_hit(run: Path) -> None:
    figures = RunFigures([])
    told = [event(1, 1, "invoke"), event(1.01, 1, "ok"), event(1.02, 1, "invoke")]
    told += [fault(1.1, "invoke", "kill", None), fault(1.2, "ok", "kill", [2])]
    told += [
        event(1.6, 1, "ok"),
        fault(3, "invoke", "heal", "kill"),
        fault(3, "ok", "heal", "kill"),
    ]
    figures.read(told)
    reigns = read_reigns(run / "leaders.jsonl", 3)
    assert reigns == [Reign("default/log/0", 2, 3, 1, 3)]
    (hit,) = failovers(figures, reigns)["kill, 1 node"]
    assert hit == pytest.approx(0.58)


def test_a_kill_lasts_until_its_node_serves_again_or_is_hit_again() -> None:
    figures = RunFigures([])
    for began, node in ((1, 1), (3, 2), (6, 2), (10, 3)):
        told = [fault(began, "invoke", "kill", None), fault(began, "ok", "kill", [node])]
        told += [fault(began + 1, "invoke", "heal", "kill"), fault(began + 1, "ok", "heal", "kill")]
        figures.read(told)
    figures.ended = 20
    figures.note_starts({1: [0.5, 4], 2: [9], 3: [10.5]})
    assert [hit.recovered for hit in figures.faults] == [4, 6, 9, 11]


def test_leaders_are_judged_while_a_partition_of_the_network_lasts(tmp_path: Path) -> None:
    """Of three new terms two came while it lasted. A short one says nothing."""
    led = [(1, 1, 1, True), (12, 2, 3, True), (14, 1, 1, False), (50, 1, 4, True)]
    lines = [
        {"time": int(at * 1e9), "node": node, "group": "t/0", "term": term, "leads": leads}
        for at, node, term, leads in led
    ]
    path = tmp_path / "leaders.jsonl"
    path.write_text("\n".join(map(json.dumps, lines)))
    parted = {"shape": "bridge", "nodes": [1, 2, 3]}
    faults = [
        Fault("partition:bridge", 10, 10, 40, 40, parted),
        Fault("partition:bridge", 49, 49, 52, 52, parted),
    ]
    found = steadiness(faults, read_reigns(path, 60), read_terms(path))["partition:bridge"]
    assert (found.seconds, found.settled_s, found.new_terms_a_minute) == (30, [2], 4)


def test_a_repair_lasts_until_all_replicas_are_back() -> None:
    changed = [{"change": "drain", "done": 1}, {"change": "drain", "error": "no"}]
    faults = [Fault("membership", at, at + 1, at + 5, at + 5, of) for at, of in enumerate(changed)]
    faults += [Fault("kill", 1, 1, 2, 2, [1]), Fault("corrupt", 3, 4, 9, 9, {"victim": 2})]
    assert repairs(faults) == {
        "membership, drain": [5],
        "membership, drain, refused": [5],
        "corrupt": [6],
    }

"""The demo tells the truth: each kind of wrong that a broker can do shows in its verdict."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.follow import Follower, OffsetsWrong
from node.cli.demo.publish import Acknowledgements
from node.cli.demo.results import Results, Verdict, all_is_good, compare
from node.cli.demo.source import POISON, POISON_KEY, Source
from node.cli.demo.tally import Tally, Work, judge
from node.cli.demo.worker import PARTITIONS, process
from quorumq.records import Record

MODULES = {
    b"abc": [b"import os\n", b"\n", b"x = 1\n", b"\n", b"y = 2\n"],
    b"re": [b"def f():\n", b"    pass\n"],
}
SOURCE = Source(Path("lib"), MODULES, records=7, bytes=42)


def verdict(**changed: list[bytes]) -> Verdict:
    """Of a read in which these modules came out otherwise."""
    read = {name: list(lines) for name, lines in MODULES.items()}
    read.update({name.encode(): lines for name, lines in changed.items()})
    return compare(SOURCE, read)


def counts(judged: Verdict) -> tuple[int, int, int]:
    return judged.lost, judged.duplicated, judged.out_of_order


def test_what_was_published_is_good() -> None:
    judged = verdict()
    assert judged.read_hash == judged.source_hash
    assert counts(judged) == (0, 0, 0)
    assert judged.read == 7


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([b"def f():\n"], (1, 0, 0)),
        ([], (2, 0, 0)),
        ([b"def f():\n", b"    pass\n", b"    pass\n"], (0, 1, 0)),
        ([b"def f():\n", b"def f():\n", b"    pass\n"], (0, 1, 0)),
        ([b"    pass\n", b"def f():\n"], (0, 0, 2)),
        ([b"    pass\n", b"def f():\n", b"    pass\n"], (0, 1, 2)),
    ],
    ids=["lost at the end", "all lost", "duplicated", "duplicated within", "swapped", "both"],
)
def test_lost_duplicated_and_disordered_records_are_counted(
    lines: list[bytes], expected: tuple[int, int, int]
) -> None:
    judged = verdict(re=lines)
    assert counts(judged) == expected
    assert judged.read_hash != judged.source_hash


def test_equal_lines_are_told_apart_by_their_number_only() -> None:
    """A module has many empty lines; losing one is a loss."""
    assert counts(verdict(abc=[b"import os\n", b"\n", b"x = 1\n", b"y = 2\n"])) == (1, 0, 0)


def test_other_content_is_a_loss_a_surplus_and_another_hash() -> None:
    judged = verdict(re=[b"def f():\n", b"    pazz\n"])
    assert counts(judged) == (1, 1, 0)
    assert judged.read_hash != judged.source_hash


def test_a_key_that_nobody_sent_is_a_surplus() -> None:
    judged = verdict(unknown=[b"hello\n"])
    assert counts(judged) == (0, 1, 0)


def test_the_hash_knows_to_which_module_a_line_belongs() -> None:
    """Nothing is lost or surplus over all modules together, and yet it is wrong."""
    moved = verdict(abc=[*MODULES[b"abc"], b"def f():\n"], re=[b"    pass\n"])
    assert moved.read == 7
    assert counts(moved) == (1, 1, 0)
    assert moved.read_hash != moved.source_hash


ANSWERED = Acknowledgements()
ANSWERED.add(0, sent_at=1.0, now=1.1)
GOOD = Results(
    source=SOURCE,
    stream=compare(SOURCE, MODULES),
    work=Work(processed=7, held_by_another=0, again=3),
    dead_letters=list(POISON),
    unsettled=0,
    in_sync=18,
    replicas=18,
    seconds=1.0,
    acknowledgements=ANSWERED,
    killed={"worker": "worker-3"},
)


@pytest.mark.parametrize(
    ("broken", "row"),
    [
        ({}, None),
        ({"stream": verdict(re=[])}, "stream: lost"),
        ({"work": Work(processed=6, held_by_another=0, again=0)}, "queue: records processed"),
        (
            {"work": Work(processed=7, held_by_another=1, again=0)},
            "queue: given to two live workers",
        ),
        ({"dead_letters": POISON[1:]}, "queue: dead letters, 10 planted"),
        ({"dead_letters": [*POISON, POISON[0]]}, "queue: dead letters, 10 planted"),
        ({"dead_letters": [*POISON, b"x = 1\n"]}, "queue: dead letters, 10 planted"),
        ({"unsettled": 1}, "left to deliver"),
        ({"in_sync": 17}, "replicas in sync at the end"),
    ],
    ids=[
        "good",
        "lost",
        "not processed",
        "with two workers",
        "no dead letter",
        "a dead letter twice",
        "dead without a reason",
        "left",
        "behind",
    ],
)
def test_every_broken_promise_is_shown_and_ends_with_status_1(
    broken: dict[str, Any], row: str | None
) -> None:
    sections = replace(GOOD, **broken).sections()
    wrong = [what for rows in sections for what, _, good in rows if good is False]
    assert (row in wrong) if row else not wrong
    assert all_is_good(sections) is (row is None)


def at(offset: int, value: bytes = b"v", *, partition: int = 0) -> Record:
    return Record("t", partition, offset, b"k", value, (), 0, 0)


def test_the_follower_keeps_what_it_read_and_knows_when_it_has_all() -> None:
    follower = Follower()
    follower.read_up_to({0: 3, 1: 1, 2: 0})
    follower.take([at(0, b"a"), at(1, b"b")])
    follower.take([at(0, b"c", partition=1)])
    assert not follower.reached.is_set()
    follower.take([at(2, b"d")])
    assert follower.reached.is_set()
    assert follower.count == 4
    assert follower.values == {b"k": [b"a", b"b", b"c", b"d"]}


@pytest.mark.parametrize("offset", [0, 2, 5])
def test_the_follower_refuses_an_offset_that_came_twice_or_was_left_out(offset: int) -> None:
    follower = Follower()
    follower.take([at(0)])
    with pytest.raises(OffsetsWrong):
        follower.take([at(offset)])


class Delivered:
    """A record that comes to a worker, and what the worker says."""

    def __init__(self, offset: int, *, failed_attempts: int = 0, key: bytes = b"k") -> None:
        self.partition, self.offset = 0, offset
        self.failed_attempts, self.key = failed_attempts, key
        self.said = ""

    def ack(self) -> None:
        self.said = "ack"

    def retry(self, **_: object) -> None:
        self.said = "retry"

    def dead_letter(self, **_: object) -> None:
        self.said = "dead_letter"


@pytest.fixture
def tallies(tmp_path: Path) -> list[Tally]:
    """Of three workers and a partition of four records."""
    return [Tally(tmp_path / str(number), partitions=PARTITIONS, records=4) for number in range(3)]


def deliver(tally: Tally, *offsets: int, failed_attempts: int = 1) -> None:
    for offset in offsets:
        process(Delivered(offset, failed_attempts=failed_attempts), tally)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("delivered", "said"),
    [
        (Delivered(1), "ack"),
        (Delivered(0), "retry"),
        (Delivered(0, failed_attempts=1), "ack"),
        (Delivered(1, key=POISON_KEY), "dead_letter"),
    ],
    ids=["most", "some fail at first", "and succeed then", "poison"],
)
def test_workers_acknowledge_retry_and_give_up(
    tallies: list[Tally], delivered: Delivered, said: str
) -> None:
    process(delivered, tallies[0])  # type: ignore[arg-type]
    assert delivered.said == said


def test_work_that_was_shared_is_good(tallies: list[Tally]) -> None:
    first, second, killed = tallies
    deliver(first, 0, 3)
    deliver(second, 1)
    deliver(killed, 1, 2)
    assert judge([first, second], [killed]) == Work(processed=4, held_by_another=0, again=1)
    assert sum(tally.finished_count() for tally in tallies) == 5


def test_a_record_that_two_live_workers_got_is_counted(tallies: list[Tally]) -> None:
    first, second, killed = tallies
    deliver(first, 0, 1, 2)
    deliver(second, 1, 2, 2)
    assert judge([first, second], [killed]) == Work(processed=3, held_by_another=3, again=0)


def test_a_failing_record_that_two_live_workers_got_is_counted(tallies: list[Tally]) -> None:
    """It can be the same one: who said that it failed is asked again only after that counted."""
    first, second, killed = tallies
    deliver(first, 0, failed_attempts=0)
    deliver(second, 0, failed_attempts=0)
    deliver(second, 0)
    assert judge([first, second], [killed]) == Work(processed=1, held_by_another=1, again=0)


def test_what_a_killed_worker_wrote_down_is_not_lost(tmp_path: Path) -> None:
    deliver(Tally(tmp_path / "killed", partitions=PARTITIONS, records=4), 3)
    assert Tally(tmp_path / "killed", partitions=PARTITIONS, records=4).finished[0][3] == 1


def test_the_time_without_an_acknowledgement_is_that_of_the_worst_partition_killed() -> None:
    acknowledgements = Acknowledgements()
    acknowledgements.add(0, sent_at=0.0, now=1.0)
    acknowledgements.killed([0, 1], now=10.0)
    acknowledgements.add(2, sent_at=10.0, now=19.0)  # led by somebody else
    acknowledgements.add(0, sent_at=9.9, now=10.1)  # was under way when the leader died
    acknowledgements.add(0, sent_at=10.2, now=10.9)
    assert not acknowledgements.recovered.is_set()
    acknowledgements.add(1, sent_at=10.0, now=11.5)
    assert acknowledgements.recovered.is_set()
    assert acknowledgements.longest_gap_ms() == pytest.approx(1_500)

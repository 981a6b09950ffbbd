"""Tests that one session at a time owns a stream's partition, and only its commits count."""

from __future__ import annotations

from node.partition.commands import (
    Append,
    AssignPartition,
    CommandRefused,
    CommitPositions,
    DropPositions,
    PartitionAssigned,
    PositionCommit,
    PositionCommitted,
    PositionsCommitted,
    Reason,
    Stamp,
)
from node.partition.machine import PartitionMachine

NOW = Stamp(10, 20)


class Partition:
    """Ten records, and the subscription `s` at offset 2."""

    def __init__(self) -> None:
        self.machine = PartitionMachine()
        self.apply(Append(NOW, b"b", 10))
        self.commit(2)

    def apply(self, command: object) -> object:
        index = self.machine.applied_index + 1
        return self.machine.apply(index, 1, command)[0]  # type: ignore[arg-type]

    def assign(self, session_id: str, *, generation: int, stream: int) -> object:
        """`generation` and `stream` are those that were seen."""
        return self.apply(AssignPartition(NOW, "s", generation, stream, session_id, 5_000))

    def commit(self, position: int, generation: int | None = None) -> object:
        reply = self.apply(CommitPositions(NOW, (PositionCommit("s", position, generation),)))
        assert isinstance(reply, PositionsCommitted)
        return reply.results[0]

    @property
    def position(self) -> int:
        known = self.machine.positions.get("s")
        assert known is not None
        return known.position


def is_stale(reply: object) -> bool:
    return isinstance(reply, CommandRefused) and reply.reason is Reason.STALE_GENERATION


def test_a_new_owner_begins_where_the_last_one_committed() -> None:
    p = Partition()
    assert p.assign("a", generation=0, stream=0) == PartitionAssigned(1, 1, position=2)
    assert p.commit(7, generation=1) == PositionCommitted(7)
    assert p.assign("", generation=1, stream=1) == PartitionAssigned(2, 0, position=7)
    assert p.assign("b", generation=2, stream=0) == PartitionAssigned(3, 1, position=7)


def test_commits_of_an_older_generation_change_nothing() -> None:
    p = Partition()
    p.assign("a", generation=0, stream=0)
    p.assign("", generation=1, stream=1)
    assert is_stale(p.commit(9, generation=1)), "it was taken back"
    p.assign("b", generation=2, stream=0)
    assert is_stale(p.commit(9, generation=1))
    assert is_stale(p.commit(9, generation=2))
    assert p.position == 2


def test_a_late_commit_of_the_owner_takes_nothing_back() -> None:
    """Its node was cut off, and it has gone on through another one."""
    p = Partition()
    p.assign("a", generation=0, stream=0)
    assert p.commit(7, generation=1) == PositionCommitted(7)
    assert p.commit(5, generation=1) == PositionCommitted(7)
    assert p.commit(5) == PositionCommitted(5), "whoever names no generation may go back"


def test_an_assignment_that_is_late_or_comes_twice_changes_nothing() -> None:
    p = Partition()
    p.assign("a", generation=0, stream=0)
    for session_id in ("a", "b", ""):
        assert is_stale(p.assign(session_id, generation=0, stream=0))
    assert p.machine.positions.owners["s"].session_id == "a"
    p.assign("", generation=1, stream=1)
    assert is_stale(p.assign("a", generation=1, stream=1)), "it lost the partition meanwhile"
    assert not p.machine.positions.owners


def test_who_comes_back_on_another_stream_keeps_its_generation() -> None:
    """What it had processed before still counts, and only the newest stream can give it back."""
    p = Partition()
    p.assign("a", generation=0, stream=0)
    assert p.assign("a", generation=1, stream=1) == PartitionAssigned(1, 2, position=2)
    assert p.commit(5, generation=1) == PositionCommitted(5)
    assert is_stale(p.assign("", generation=1, stream=1))
    assert p.assign("", generation=1, stream=2) == PartitionAssigned(2, 0, position=5)


def test_a_subscription_that_was_deleted_has_no_owner() -> None:
    p = Partition()
    p.assign("a", generation=0, stream=0)
    p.apply(DropPositions(NOW, ("s",)))
    assert not p.machine.positions.owners

"""Checks how a partition orders, stores and restores the commits of consumer groups."""

import struct

import pytest

from node.cli.backup.translation import Translation
from node.partition.commands import (
    UNSTAMPED,
    Append,
    AssignPartition,
    CommandRefused,
    CommitPositions,
    GroupMark,
    PositionCommit,
    Reason,
)
from node.partition.machine import PartitionMachine
from node.protocols.kafka.group_members import parse_assignment, subscribed_topics
from node.store.replica import codec


@pytest.fixture
def machine():
    machine = PartitionMachine(8)
    apply(machine, Append(UNSTAMPED, b"batch", 10))
    return machine


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, 1, codec.decode(codec.encode(command)))[0]


def commit(machine, offset, epoch=None, sequence=0, name="s"):
    mark = None if epoch is None else GroupMark(epoch, sequence, offset)
    one = PositionCommit(name, max(0, offset), None, f"at {offset}", mark)
    return apply(machine, CommitPositions(UNSTAMPED, (one,))).results[0]


def offset_of(machine, name="s"):
    return machine.positions.get(name).group_offset


def test_a_late_commit_never_replaces_a_newer_one(machine):
    commit(machine, 7, epoch=2, sequence=5)
    assert commit(machine, 3, epoch=1, sequence=99).reason is Reason.STALE_GENERATION
    for sequence in (0, 4, 5):
        assert not isinstance(commit(machine, 3, epoch=2, sequence=sequence), CommandRefused)
    assert offset_of(machine) == 7
    commit(machine, 2, epoch=3, sequence=1)
    assert offset_of(machine) == 2


def test_a_native_commit_is_the_groups_offset_and_keeps_the_fence(machine):
    commit(machine, -1, epoch=0)
    assert offset_of(machine) == -1
    commit(machine, 7, epoch=2, sequence=5)
    commit(machine, 4)
    commit(machine, 7, epoch=2, sequence=5)
    assert offset_of(machine) == 4
    apply(machine, AssignPartition(UNSTAMPED, "s", 0, 0, "session", 1_000))
    assert commit(machine, 9, epoch=2, sequence=6).reason is Reason.OPERATION_CONFLICT


def test_an_offset_beyond_the_end_survives_a_checkpoint_and_a_restore(machine):
    commit(machine, 99, epoch=7, sequence=1)
    commit(machine, -1, epoch=0, name="unset")
    commit(machine, 3, name="native")
    segments = [one for one in machine.freeze().changed_segments() if one[1] is not None]
    loaded = PartitionMachine.restored(machine.applied_index, segments)
    assert sorted(loaded.positions.items()) == sorted(machine.positions.items())
    Translation([], {name: name * 2 for name in machine.positions.ids()}, {}).translate_state(
        loaded
    )
    offsets = {name: (at.position, at.group_offset) for name, at in loaded.positions.items()}
    assert offsets == {"ss": (10, 99), "unsetunset": (0, -1), "nativenative": (3, 3)}
    commit(loaded, 5, epoch=1, sequence=1, name="ss")
    assert offset_of(loaded, "ss") == 5


def test_consumer_metadata_yields_the_topics_before_any_damage():
    metadata = struct.pack(">hih1sh3sh3s", 9, 3, 1, b"a", 3, b"a b", 3, b"n/b") + b"later fields"
    assert subscribed_topics(metadata) == ("default/a", "n/b")
    for size in range(len(metadata)):
        assert set(subscribed_topics(metadata[:size])) <= {"default/a", "n/b"}
    assignment = struct.pack(">hih1siiih1si", 0, 2**31 - 1, 1, b"a", 2, 0, 3, 1, b"b", -1)
    parsed = parse_assignment(assignment)
    assert parsed.data == assignment
    assert [(one.topic, one.partitions) for one in parsed.topics] == [("default/a", [0, 3])]


def test_a_leader_epoch_stays_with_its_offset(machine):
    def epochs(of):
        return {name: at.leader_epoch for name, at in of.positions.items()}

    commits = [PositionCommit(name, 5, None, "é", GroupMark(1, 1, 5, 9)) for name in "abcd"]
    apply(machine, CommitPositions(UNSTAMPED, tuple(commits)))
    commit(machine, 6, name="b")
    commit(machine, 6, epoch=1, sequence=2, name="c")
    staged = PositionCommit("d", 7, None, "é", GroupMark(2, 1, 7, 0))
    machine.positions.stage(1, staged, first_offset=0, log_time_ms=0)
    segments = [one for one in machine.freeze().changed_segments() if one[1] is not None]
    loaded = PartitionMachine.restored(machine.applied_index, segments)
    assert epochs(loaded) == {"a": 9, "b": -1, "c": -1, "d": 9}
    loaded.positions.end_transaction(1, is_committed=True, next_offset=10, log_time_ms=0)
    Translation([], {name: name * 2 for name in "abcd"}, {}).translate_state(loaded)
    assert epochs(loaded) == {"aa": 9, "bb": -1, "cc": -1, "dd": 0}

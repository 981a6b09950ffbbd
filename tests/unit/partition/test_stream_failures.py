"""The failing and skipped records of a stream, in checkpoints and in other clusters."""

from itertools import count

from cluster import features
from node.partition import commands as c
from node.partition.accounts.account import Cause
from node.partition.machine import PartitionMachine
from node.partition.succession import take_ids
from node.v1.stream_failures_pb2 import Failure, FailuresChange

NOW = c.Stamp(1_000, 1_000)


class Stream:
    """A partition of ten records, whose subscription `s` has an owner of generation 1."""

    def __init__(self):
        self.machine = PartitionMachine(features.MACHINE_VERSION)
        self._indexes = count(1)
        self.apply(c.Append(NOW, record_count=10, batch=b"records"))
        self.apply(c.AssignPartition(NOW, "s", 0, 0, "session", 30_000))

    def apply(self, command):
        reply, _ = self.machine.apply(next(self._indexes), 1, command)
        return reply

    def change(self, generation=1, **fields):
        data = FailuresChange(generation=generation, **fields).SerializeToString()
        return self.apply(c.ChangeStreamFailures(NOW, "s", data))

    def commit(self, position):
        commit = c.PositionCommit("s", position, 1)
        (result,) = self.apply(c.CommitPositions(NOW, (commit,))).results
        return result.position

    @property
    def failures(self):
        return self.machine.failures.of("s")


def troubled() -> Stream:
    """Record 2 fails, 3 waits as a letter, and 4 is cancelled."""
    stream = Stream()
    failed = Failure(offset=2, failed_attempts=3, reason="é" * 500)
    given_up = Failure(offset=3, failed_attempts=1, cause=Cause.REJECTION, headers=b"headers")
    stream.change(failures=[given_up, failed], cancelled=[4], wait_reason="no topic")
    return stream


def test_a_checkpoint_has_all_rows():
    machine = troubled().machine
    restored = PartitionMachine.restored(machine.applied_index, machine.whole_state())
    assert restored.failures.of("s") == machine.failures.of("s")
    assert list(restored.failures.of("s").failing) == [2, 3]


def test_the_position_passes_a_letter_only_when_it_is_stored():
    stream = troubled()
    assert stream.commit(3) == 3
    stream.change(moved_below=2)
    assert stream.machine.positions.get("s").position == 5
    assert stream.failures == stream.failures.without_rows()
    history = stream.machine.accounts.get("s").history
    assert [(one.first, one.cause, one.is_dead_letter) for one in history.removals] == [
        (3, Cause.REJECTION, True),
        (4, Cause.CANCELLATION, False),
    ]


def test_a_repeated_report_changes_no_row():
    stream = troubled()
    before = stream.failures
    again = Failure(offset=3, failed_attempts=1, cause=Cause.REJECTION)
    stream.change(failures=[again, Failure(offset=2, failed_attempts=3, reason="é" * 500)])
    assert (stream.failures.failing, stream.failures.next_number) == (before.failing, 2)


def test_the_report_of_a_former_owner_is_refused():
    stream = Stream()
    refused = stream.change(generation=0, failures=[Failure(offset=0, failed_attempts=1)])
    assert refused.reason is c.Reason.STALE_GENERATION
    assert not stream.failures.failing


def test_a_seek_keeps_only_the_numbers_of_letters():
    stream = troubled()
    stream.apply(c.CommitPositions(NOW, (c.PositionCommit("s", 0, 1, cause=Cause.SEEK),)))
    assert (stream.failures.failing, stream.failures.skipped) == ({}, {})
    assert stream.failures.next_number == 2


def test_another_cluster_takes_the_rows_over():
    stream = troubled()
    before = stream.failures
    take_ids(stream.machine, {"s": "new"}, {})
    assert stream.machine.failures.items() == [("new", before)]
    stream.machine.failures.skip_numbers(includes_pending=False)
    promoted = stream.machine.failures.of("new")
    assert promoted.failing == before.failing
    assert promoted.next_number > 1 << 32


def test_a_deletion_removes_the_entry():
    stream = troubled()
    stream.apply(c.DropPositions(NOW, ("s",)))
    assert not stream.machine.failures.count

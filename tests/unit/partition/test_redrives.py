"""Tests that redriven dead letters leave their partition once and reach one subscription."""

from __future__ import annotations

import pytest

from node.partition.commands import (
    ADDRESSED,
    Append,
    CommandRefused,
    DeadLetterOrigin,
    EndRedrive,
    Redrive,
    Redriven,
    RefuseTransfer,
    Stamp,
    Trim,
)
from node.partition.machine import PartitionMachine
from node.partition.queues.redrives import DepartingLetters
from node.store.replica import codec
from tests.unit.partition.checkpoints import Checkpoint

STAMP = Stamp(1, 1)


class Partition:
    """Ten dead letters, and a checkpoint that follows each command."""

    def __init__(self) -> None:
        self.machine = PartitionMachine()
        self.checkpoint = Checkpoint()
        self.machine.apply(1, 1, Append(STAMP, b"batch", 10))

    def apply(self, command: Redrive | EndRedrive | RefuseTransfer | Trim | Append) -> object:
        """The reply, which a replica that was restored just before gives too."""
        self.checkpoint.take(self.machine)
        restored = self.checkpoint.restore()
        index = self.machine.applied_index + 1
        reply, effects = self.machine.apply(index, 1, command)
        assert restored.apply(index, 1, command) == (reply, effects)
        self.checkpoint.take(self.machine)
        assert state_of(self.checkpoint.restore()) == state_of(restored)
        return reply


def state_of(machine: PartitionMachine) -> dict[bytes, bytes | None]:
    machine.mark_all_changed()
    return dict(machine.freeze().changed_segments())


def redrive(operation: int, base_offset: int = 0, bits: int = 0) -> Redrive:
    return Redrive(STAMP, operation, base_offset, bits, "s", "t", 3)


def test_they_are_on_their_way_until_it_is_known_what_became_of_them() -> None:
    partition = Partition()
    redrives = partition.machine.redrives
    assert partition.apply(redrive(7, 2, 0b101)) == Redriven(10, 2)
    assert redrives.departing == DepartingLetters(1, 2, 0b101, "s", "t", 3)
    assert partition.apply(redrive(7, 0, 0b11)) == Redriven(10, 2), "one lot at a time"
    assert partition.apply(EndRedrive(STAMP, 99, True)) == Redriven(10, 2), "of another lot"
    assert partition.apply(EndRedrive(STAMP, 1, True)) == Redriven(10, 2)
    assert partition.apply(EndRedrive(STAMP, 1, True)) == Redriven(10, 2), "a repeat"
    assert redrives.present(0, 10) == 0b1111101011
    assert partition.apply(redrive(7, 2, 0b111)) == Redriven(10, 3), "only the one between is left"
    assert redrives.departing == DepartingLetters(3, 2, 0b010, "s", "t", 3)


def test_those_that_nobody_can_have_stay() -> None:
    partition = Partition()
    partition.apply(redrive(7, 2, 0b101))
    assert partition.apply(EndRedrive(STAMP, 1, False)) == Redriven(10, 0)
    assert partition.machine.redrives.present(0, 10) == 0b1111111111
    partition.apply(redrive(7, 2, 0b101))
    departing = partition.machine.redrives.departing
    assert departing is not None
    assert departing.first_number == 3, "no number is given twice"


def test_an_operation_is_about_what_is_stored_when_it_begins() -> None:
    partition = Partition()
    assert partition.apply(redrive(7)) == Redriven(10, 0)
    partition.apply(Append(STAMP, b"later", 5))
    assert partition.apply(redrive(7, 0, 1)) == Redriven(10, 1)
    assert isinstance(partition.apply(redrive(8)), CommandRefused), "one is on its way"
    partition.apply(EndRedrive(STAMP, 1, False))
    assert partition.apply(redrive(8)) == Redriven(15, 0)
    assert isinstance(partition.apply(redrive(7)), CommandRefused)


def test_without_a_subscription_they_are_deleted() -> None:
    partition = Partition()
    assert partition.apply(Redrive(STAMP, 7, 0, 0b1011)) == Redriven(10, 3)
    assert partition.machine.redrives.departing is None
    assert partition.machine.redrives.present(0, 4) == 0b0100
    assert partition.machine.redrives.departed.floor == 2, "to be trimmed"


def test_retention_waits_for_what_is_on_its_way() -> None:
    partition = Partition()
    partition.apply(redrive(7, 4, 0b11))
    partition.apply(Trim(STAMP, 8))
    assert partition.machine.first_offset == 4
    partition.apply(EndRedrive(STAMP, 1, True))
    partition.apply(Trim(STAMP, 8))
    assert partition.machine.first_offset == 8


def test_who_reads_all_has_no_backlog_of_records_that_came_back_to_others() -> None:
    partition = Partition()
    machine = partition.machine
    for number in (1, 2):
        origin = DeadLetterOrigin("d", 0, "s", number)
        partition.apply(Append(STAMP, b"back", 1, features=ADDRESSED, origin=origin))
        assert (machine.shared_end, machine.next_offset) == (10, 10 + number)
    partition.apply(Append(STAMP, b"new", 1))
    assert machine.shared_end == machine.next_offset == 13


@pytest.mark.parametrize(
    "command", [redrive(7, 5, 0b1001), Redrive(STAMP, 1), EndRedrive(STAMP, 4, True)]
)
def test_they_go_through_the_log(command: Redrive | EndRedrive) -> None:
    assert codec.decode(codec.encode(command)) == command


def test_a_transfer_is_either_stored_or_refused() -> None:
    partition = Partition()
    machine = partition.machine
    refused, stored = (DeadLetterOrigin("t", 3, "s", number) for number in (1, 3))

    partition.apply(RefuseTransfer(STAMP, "t", 3, "s", refused.number))
    late = partition.apply(Append(STAMP, b"late", 2, origin=refused))
    assert isinstance(late, CommandRefused)
    assert machine.origins.is_refused(refused)

    partition.apply(Append(STAMP, b"next", 2, origin=stored))
    partition.apply(RefuseTransfer(STAMP, "t", 3, "s", stored.number))
    assert not machine.origins.is_refused(stored)
    assert machine.next_offset == 12

"""A partition that is filled from a backup may restart or see a repeat after any command."""

import hashlib
from dataclasses import replace

import pytest

from cluster import features
from node.partition.cleanup.holes import Hole
from node.partition.commands import (
    UNSTAMPED,
    Append,
    CommandRefused,
    FinishImport,
    OpenQueue,
    SkipOffsets,
    StageState,
    Stamp,
    Trim,
)
from node.partition.imports import pack_segments
from node.partition.machine import PartitionMachine
from node.store.replica import codec


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, 1, codec.decode(codec.encode(command)))[0]


def whole_state(machine):
    machine.mark_all_changed()
    return {name: data for name, data in machine.freeze().changed_segments() if data is not None}


def import_commands():
    """The original has the offsets 3 and 6 to 8, and its first batch began at 2."""
    original = PartitionMachine(features.MACHINE_VERSION)
    for _ in range(4):
        apply(original, Append(Stamp(900, 50), b"batch", 2))
    apply(original, Append(Stamp(900, 50), b"last", 1, dedup_id=b"id"))
    apply(original, OpenQueue(Stamp(900, 50), "s1", 0))
    apply(original, Trim(Stamp(900, 50), 3, (Hole(4, 6, 5, 3, 3),)))
    state = pack_segments(whole_state(original).items())
    batches = [(2, 2), (6, 2), (8, 1)]
    appends = [Append(Stamp(0, 50), b"x", count, expected_next_offset=at) for at, count in batches]
    return [
        SkipOffsets(UNSTAMPED, 0, 2),
        appends[0],
        SkipOffsets(UNSTAMPED, 4, 6),
        *appends[1:],
        StageState(UNSTAMPED, 0, state[:40]),
        StageState(UNSTAMPED, 1, state[40:]),
        FinishImport(UNSTAMPED, hashlib.sha256(state).hexdigest()),
    ]


@pytest.mark.parametrize("restarts", [False, True])
def test_checkpoints_and_late_repeats_change_nothing(restarts):
    steady, other, stored = (
        PartitionMachine(features.MACHINE_VERSION),
        PartitionMachine(features.MACHINE_VERSION),
        {},
    )
    commands = import_commands()
    for count in range(1, len(commands) + 1):
        for command in (commands[count - 1], *commands[:count]):
            assert apply(steady, command) == apply(other, command)
            stored.update(other.freeze().changed_segments())
            stored = {name: data for name, data in stored.items() if data is not None}
            if restarts:
                other = PartitionMachine.restored(other.applied_index, stored.items())
    assert stored == whole_state(steady)
    assert not [name for name in stored if name.startswith(b"import/part")]
    assert (other.live_ranges(), other.log_time_ms) == ([(3, 4), (6, 9)], 900)
    assert other.queues.get("s1").pending_records(other.next_offset) == 4
    assert apply(other, Append(UNSTAMPED, b"again", 1, dedup_id=b"id")).base_offset == 8


def test_a_state_that_is_damaged_or_lacks_its_records_is_refused():
    *records, first, second, finish = import_commands()
    garbage = FinishImport(UNSTAMPED, hashlib.sha256(b"garbage").hexdigest())
    for commands in (
        [*records, first, finish],
        [*records, second],
        [*records, replace(first, data=b"garbage"), garbage],
        [*records[:-1], first, second, finish],
    ):
        machine = PartitionMachine(features.MACHINE_VERSION)
        assert isinstance([apply(machine, command) for command in commands][-1], CommandRefused)
        assert not machine.imports.is_complete

"""Repeats random commands in a copy, which must follow its source although it defers removals."""

from dataclasses import replace
from random import Random

import pytest

from cluster import features
from node.partition import commands as c
from node.partition.cleanup.holes import Hole
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, SettledOffsets, range_bits
from node.store.replica import codec
from tests.unit.partition.checkpoints import Checkpoint
from tests.unit.partition.queues import Partition, random_update

OWN = c.MirroredStamp(0, 0)


class Copy:
    def __init__(self):
        self.machine = PartitionMachine()
        self._checkpoint = Checkpoint()
        self._now_ms = 0
        self.truncate()

    def apply(self, command):
        index = self.machine.applied_index + 1
        reply, _ = self.machine.apply(index, 1, codec.decode(codec.encode(command)))
        assert reply == c.Noted()

    def follow(self, source):
        for command in source.history[self.machine.mirror.source_index :]:
            times = command.stamp.log_time_ms, command.stamp.wall_time_ms
            stamp = c.MirroredStamp(*times, self.machine.mirror.source_index + 1)
            self.apply(replace(command, stamp=stamp))

    def truncate(self):
        self._now_ms += 1
        self.apply(c.TruncateUndoLog(OWN, self._now_ms - 1, self._now_ms))

    def restart(self):
        self._checkpoint.take(self.machine)
        self.machine = self._checkpoint.restore()

    def promote(self):
        ids = ("q",)
        self.apply(c.Promote(OWN, features.UNDO_LOGS, ids, ids, (), (), 0, 0, True, "t", True))
        self.restart()
        return self.machine.queues.get("q")


def remove_finished(source, random):
    """Removes finished records in one of the three ways that a leader has."""
    machine = source.machine
    stored = machine.stored_bits(0, machine.next_offset)
    finished = stored ^ source.queue.needed(0, stored)
    offset = random.randrange(machine.next_offset)
    match random.choice(["prefix", "hole", "compaction"]):
        case "prefix":
            source.apply(c.Trim(source.stamp(), source.queue.done_below))
        case "hole" if finished >> offset & 1 and offset + 1 < machine.next_offset:
            hole = Hole(offset, offset + 1, 1, offset, offset)
            source.apply(c.Trim(source.stamp(), machine.first_offset, (hole,)))
        case "compaction":
            source.apply(c.Compact(source.stamp(), 0, finished, 1, is_retention=True))


def work(source, random):
    """Returns the offsets that the step has acknowledged, as bits."""
    queue = source.queue
    source.now_ms += 3
    if random.random() < 0.2:
        source.append(3)
    elif random.random() < 0.3:
        remove_finished(source, random)
    elif queue.leases and random.random() < 0.5:
        lease_id, lease = random.choice(list(queue.leases.items()))
        source.update(settled=(lease_id, 0, 0))
        return lease.bits << lease.base_offset
    else:
        update = replace(random_update(random, queue), settled=())
        source.apply(c.Deliver(source.stamp(), (update,)))
    return 0


def started():
    source, copy = Partition(), Copy()
    source.apply(c.SetMachineVersion(source.stamp(), features.UNDO_LOGS))
    source.two_sessions()
    return source, copy


def segments(machine):
    state = dict(PartitionMachine.restored(0, machine.whole_state()).whole_state())
    return {name: data for name, data in state.items() if name != b"mirror"}


@pytest.mark.parametrize("seed", range(25))
def test_a_copy_equals_its_source_once_its_log_is_truncated(seed):
    random = Random(seed)
    source, copy = started()
    for _ in range(150):
        work(source, random)
        if random.random() < 0.02:
            source.apply(c.SeekQueue(source.stamp(), "q", 0))
        copy.follow(source)
        random.choices([copy.truncate, copy.restart, int], [1, 2, 17])[0]()
    copy.truncate()
    copy.truncate()
    assert segments(copy.machine) == segments(source.machine)


@pytest.mark.parametrize("seed", range(25))
def test_a_forced_promotion_returns_exactly_what_the_last_two_periods_acknowledged(seed):
    random = Random(seed)
    source, copy = started()
    previous = current = 0
    for _ in range(150):
        current |= work(source, random)
        copy.follow(source)
        if random.random() < 0.03:
            copy.truncate()
            previous, current = current, 0
        elif random.random() < 0.1:
            copy.restart()
    everything = range_bits(0, source.machine.next_offset)
    expected = source.queue.settled.unsettled(0, everything) | previous | current
    assert copy.promote().settled.unsettled(0, everything) == expected
    assert copy.machine.stored_bits(0, source.machine.next_offset) & expected == expected


def test_a_truncation_that_is_repeated_or_early_discards_nothing():
    source, copy = started()
    source.update(granted=(1, 0, 0, 0, 2))
    source.update(settled=(next(iter(source.queue.leases)), 0, 0))
    copy.follow(source)
    for _ in range(2):
        copy.apply(c.TruncateUndoLog(OWN, 1, 5))
    assert copy.promote().waiting_records == 2


def test_offsets_below_the_floor_can_be_unsettled():
    settled = SettledOffsets(3 * BLOCK_OFFSETS + 5)
    settled.remove(1, 0b1010)
    assert settled.floor == BLOCK_OFFSETS + 1
    assert settled.count(0, 4 * BLOCK_OFFSETS) == 3 * BLOCK_OFFSETS + 3
    settled.add(BLOCK_OFFSETS, 0b1010)
    assert settled.floor == 3 * BLOCK_OFFSETS + 5

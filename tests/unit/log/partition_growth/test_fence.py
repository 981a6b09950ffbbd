"""Tests that a partition's fence survives repeats and checkpoints."""

from node.partition.commands import UNSTAMPED, Append, FenceSlotMap, Reason, SlotMapFenced
from node.partition.machine import PartitionMachine
from node.store.replica import codec


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, 1, codec.decode(codec.encode(command)))[0]


def test_a_fence_stays_where_it_was_first_set():
    machine = PartitionMachine(8)
    apply(machine, Append(UNSTAMPED, b"batch", 3, partition_epoch=1))
    assert b"fence" not in dict(machine.freeze().changed_segments())
    assert apply(machine, FenceSlotMap(UNSTAMPED, 2)) == SlotMapFenced(2, 3)
    apply(machine, Append(UNSTAMPED, b"batch", 2))
    machine.mark_all_changed()
    segments = [pair for pair in machine.freeze().changed_segments() if pair[1] is not None]
    machine = PartitionMachine.restored(machine.applied_index, segments)
    for epoch in (0, 2):
        assert apply(machine, FenceSlotMap(UNSTAMPED, epoch)) == SlotMapFenced(2, 3)
    stale = apply(machine, Append(UNSTAMPED, b"batch", 1, partition_epoch=1))
    assert stale.reason is Reason.STALE_PARTITIONS
    assert apply(machine, FenceSlotMap(UNSTAMPED, 3)) == SlotMapFenced(3, 5)

"""Checks the table in which an internal partition holds the members of Kafka groups."""

from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.store.replica import codec
from node.v1.group_rows_pb2 import GroupRowsChange


def apply(machine, *rows, epoch=0, sequence=0, wall_ms=1_000):
    listed = [{"key": key, "number": number, "value": value} for key, number, value in rows]
    change = GroupRowsChange(epoch=epoch, sequence=sequence, rows=listed)
    command = c.ChangeGroupRows(c.Stamp(1, wall_ms), change.SerializeToString())
    return machine.apply(machine.applied_index + 1, 1, codec.decode(codec.encode(command)))[0].epoch


def test_late_and_repeated_changes_are_void_also_after_a_restart():
    machine = PartitionMachine()
    old, new = apply(machine), apply(machine, wall_ms=5)
    assert (old, new) == (1_000, 1_001)
    apply(machine, ("a", 0, b"head"), ("a", 1, b"one"), epoch=new, sequence=1)
    apply(machine, ("a", 1, b""), epoch=new, sequence=2)
    machine = PartitionMachine.restored(machine.applied_index, machine.whole_state())
    assert apply(machine, ("a", 1, b"one"), epoch=new, sequence=1) == new
    assert apply(machine, ("a", 2, b"two"), epoch=old, sequence=9) == new
    assert machine.group_rows.groups == {"a": {0: b"head"}}


def test_a_checkpoint_rewrites_little_of_a_large_group_and_forgets_a_deleted_one():
    machine = PartitionMachine()
    epoch = apply(machine)
    apply(machine, *(("a", n, bytes(100)) for n in range(1_000)), epoch=epoch, sequence=1)
    stored = dict(machine.freeze().changed_segments())
    apply(machine, ("a", 500, b"x"), epoch=epoch, sequence=2)
    assert sum(len(data) for _, data in machine.freeze().changed_segments()) < 2_500
    apply(machine, *(("a", n, b"") for n in range(1_000)), epoch=epoch, sequence=3)
    stored.update(machine.freeze().changed_segments())
    assert machine.group_rows.groups == {}
    assert [name for name, data in stored.items() if data] == [b"core", b"groups/head"]

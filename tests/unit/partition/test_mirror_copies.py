"""Tests what a promotion finds in a mirror's copy, and what it makes of an unfinished one."""

from dataclasses import replace

from cluster import features
from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.store.replica import codec
from node.store.replica.shared_entries import encode_changes
from node.v1.shared_pb2 import InstanceChanges

NOW, OWN = c.Stamp(1_000, 1_000), c.MirroredStamp(0, 0)
REF, PLACES = c.TransactionRef(1, 1, 900), (c.LogPlace("t1", 0), c.LogPlace("t2", 0))
PROMOTE = c.Promote(OWN, features.MIRRORS, (), (), (), (), 0, 0, False, "t1")


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, 1, codec.decode(codec.encode(command)))[0]


def repeat(machine, command):
    stamp = c.MirroredStamp(1_000, 1_000, machine.mirror.source_index + 1)
    assert apply(machine, replace(command, stamp=stamp)) == c.Noted()


def test_a_participant_without_work_has_the_decision_until_the_end():
    machine = PartitionMachine(features.MIRRORS)
    decision = c.NoteDecision(NOW, REF.producer_id, REF.number, PLACES)
    repeat(machine, decision)
    assert machine.mirror.decisions == {(1, 1): PLACES}
    repeat(machine, c.EndTransaction(NOW, REF, True))
    repeat(machine, decision)
    assert not machine.mirror.decisions


def test_a_transaction_commits_below_an_unfinished_copy_whose_records_are_dropped():
    machine = PartitionMachine(features.MIRRORS)
    producer = c.ProducerSequence(REF.producer_id, 1, 0, c.SequenceRules.BATCH_NUMBERS)
    repeat(machine, c.Append(NOW, b"xx", 2, producer, transaction=REF))
    apply(machine, c.BeginCopy(OWN, "lineage"))
    apply(machine, c.Append(OWN, b"xxx", 3, expected_next_offset=2))
    assert apply(machine, c.EndTransaction(OWN, REF, True)) == c.TransactionEnded(True)
    assert machine.stable_offset == 2
    apply(machine, PROMOTE)
    assert (machine.stable_offset, machine.stored_bits(0, 5)) == (5, 0b11)
    assert not machine.holes  # Readers rely on a record after each hole.


def test_no_other_entry_of_a_shared_group_looks_like_a_mirrored_command():
    for number in range(1_000):
        assert not codec.is_mirrored(encode_changes(InstanceChanges(woken=[1, 2, number])))

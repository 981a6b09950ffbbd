"""Tests the sequence rules of producers that raise their own epochs."""

from node.partition.commands import (
    DAY_MS,
    Append,
    Appended,
    ExpireProducers,
    ProducerSequence,
    SequenceRules,
    Stamp,
)
from node.partition.machine import PartitionMachine
from node.store.replica import codec


class SelfFencedLog:
    """Applies commands after a round trip through their stored form."""

    def __init__(self):
        self.machine = PartitionMachine(8)

    def apply(self, command):
        index = self.machine.applied_index + 1
        return self.machine.apply(index, 1, codec.decode(codec.encode(command)))[0]

    def produce(self, epoch, sequence, count=2, rules=SequenceRules.SELF_FENCING):
        """Returns the batch's offset, or the reason for its refusal."""
        producer = ProducerSequence(7, epoch, sequence, rules)
        reply = self.apply(Append(Stamp(1, 1), b"batch", count, producer))
        if isinstance(reply, Appended):
            return reply.base_offset
        assert not reply.already_stored
        return reply.reason


def test_a_higher_epoch_starts_at_zero_and_fences_the_lower_one():
    log = SelfFencedLog()
    assert [log.produce(1, 0), log.produce(1, 2), log.produce(1, 0)] == [0, 2, 0]
    assert log.produce(3, 4) == log.produce(3, 2, rules=SequenceRules.RESUMING) == "SEQUENCE_GAP"
    assert [log.produce(3, 0), log.produce(3, 0), log.produce(3, 2)] == [4, 4, 6]
    assert log.produce(1, 4) == log.produce(1, 0) == "PRODUCER_FENCED"


def test_only_a_whole_known_batch_is_a_repeat():
    log = SelfFencedLog()
    log.produce(1, 0)
    assert {log.produce(1, 0, 1), log.produce(1, 1), log.produce(1, 3)} == {"SEQUENCE_GAP"}
    assert log.machine.next_offset == 2


def test_sequences_wrap():
    log = SelfFencedLog()
    assert log.produce(1, 2**31 - 3, rules=SequenceRules.RESUMING) == 0
    assert [log.produce(1, sequence) for sequence in (2**31 - 1, 1, 2**31 - 1, 1)] == [2, 4, 2, 4]


def test_an_expired_producer_resumes_or_starts_again():
    for sequence, rules in ((2, SequenceRules.RESUMING), (0, SequenceRules.SELF_FENCING)):
        log = SelfFencedLog()
        log.produce(1, 0)
        log.apply(ExpireProducers(Stamp(2 * DAY_MS, 1), (7,), DAY_MS))
        assert log.produce(1, 2) == "SEQUENCE_GAP"
        assert log.produce(1, 0, rules=SequenceRules.OPENED) == "PRODUCER_EXPIRED"
        assert log.produce(1, sequence, rules=rules) == log.produce(1, sequence) == 2

"""Checks the order in which the changes of a deadline take effect, also across checkpoints."""

from itertools import count

import pytest

from cluster import features
from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.redis_streams.expiry import EXPIRED, NEVER, Condition
from node.v1 import entries_pb2 as pb

NOW, REF = c.Stamp(1_000, 1_000), c.TransactionRef(7, 1, 900)


class Stream:
    """Goes through a checkpoint after each command."""

    def __init__(self):
        self.machine, self._segments = PartitionMachine(features.KEY_EXPIRY), {}
        self._numbers = count(1)

    @property
    def deadline_ms(self):
        return self.machine.entries.expiry.committed_ms

    def apply(self, command):
        reply, _ = self.machine.apply(index := self.machine.applied_index + 1, 1, command)
        self._segments.update(self.machine.freeze().changed_segments())
        stored = [(name, data) for name, data in self._segments.items() if data]
        self.machine = PartitionMachine.restored(index, stored)
        return reply

    def set(self, ms, conditions=0, *, in_transaction=False):
        within = {"producer_id": 7, "number": 1, "started_ms": 900} if in_transaction else {}
        rules = [pb.ExpiryRule(ms=ms, conditions=conditions)]
        change = pb.EntryChange(
            writer=1, number=next(self._numbers), set_expiry=within, expiry_rules=rules
        )
        return self.apply(c.ChangeEntries(NOW, change.SerializeToString()))

    def expire(self, ms):
        self.apply(c.ChangeEntries(NOW, pb.EntryChange(expire_ms=ms).SerializeToString()))


@pytest.mark.parametrize("renewed_ms", [NEVER, 9_000])
def test_an_expiry_that_follows_a_renewal_does_nothing(renewed_ms):
    stream = Stream()
    stream.set(2_000)
    stream.set(renewed_ms)
    stream.expire(2_000)
    assert stream.deadline_ms == renewed_ms


@pytest.mark.parametrize(("commits", "expected_ms"), [(True, 9_000), (False, EXPIRED)])
def test_an_open_renewal_holds_off_the_expiry(commits, expected_ms):
    stream = Stream()
    stream.set(2_000)
    stream.set(9_000, in_transaction=True)
    stream.expire(2_000)
    assert stream.deadline_ms == 2_000
    stream.apply(c.EndTransaction(NOW, REF, commits))
    stream.expire(2_000)
    assert stream.deadline_ms == expected_ms
    assert isinstance(stream.set(NEVER), c.CommandRefused) is not commits


@pytest.mark.parametrize(
    ("conditions", "commits", "expected_ms"),
    [(0, True, 5_000), (Condition.UNSET, True, 3_000), (Condition.UNSET, False, 5_000)],
)
def test_a_late_commit_does_not_overtake_a_later_change(conditions, commits, expected_ms):
    stream = Stream()
    stream.set(3_000, in_transaction=True)
    stream.set(5_000, conditions)
    stream.apply(c.EndTransaction(NOW, REF, commits))
    assert (stream.deadline_ms, stream.machine.entries.expiry.undecided) == (expected_ms, [])

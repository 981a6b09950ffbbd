"""Tests the records that leave a queue before its cursor has reached them."""

from itertools import batched

from hypothesis import given
from hypothesis import strategies as st

from cluster import features
from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import BLOCK_OFFSETS, CancelledOffsets, offsets_of
from tests.unit.partition.checkpoints import Checkpoint

STAMP = c.Stamp(1, 1)
NEAR_BLOCK_ENDS = st.builds(
    lambda block, delta: block * BLOCK_OFFSETS + delta, st.integers(1, 18), st.integers(-3, 3)
)


@given(st.sets(NEAR_BLOCK_ENDS), NEAR_BLOCK_ENDS, NEAR_BLOCK_ENDS)
def test_the_bitmap_behaves_like_a_set(offsets, one, other):
    first, end = sorted((one, other))
    cancelled = CancelledOffsets()
    for offset in offsets:
        cancelled.add(offset)
    within = sorted(offset for offset in offsets if first <= offset < end)
    assert list(offsets_of(first, cancelled.bits(first, end - first))) == within
    in_a_row = next(count for count in range(9) if first + count not in offsets)
    assert cancelled.count_in_a_row(first) == in_a_row
    assert cancelled.remove(first, end) == len(within)
    assert list(cancelled) == sorted(offsets.difference(within))
    assert len(cancelled) == len(offsets) - len(within)


def test_the_limit_ends_with_the_upgrade_and_checkpoints_keep_every_offset():
    machine = PartitionMachine(features.SCATTERED_REMOVALS - 1)
    checkpoint = Checkpoint()

    def apply(command):
        nonlocal machine
        reply, _ = machine.apply(machine.applied_index + 1, 1, command)
        checkpoint.take(machine)
        machine = checkpoint.restore()
        return reply

    def cancel(offsets):
        return apply(c.CancelRecords(STAMP, "q", tuple(offsets)))

    apply(c.Append(STAMP, b"batch", 80_000))
    apply(c.OpenQueue(STAMP, "q", 0))
    odd = range(1, 80_000, 2)
    before, *after = batched(odd, c.OLD_CANCELLED_MAX, strict=True)
    cancel(before)
    assert cancel([79_999]).reason is c.Reason.QUOTA
    assert not any(b"withdrawn" in name for name in checkpoint.segments), "0.9.0 reads them"

    apply(c.SetMachineVersion(STAMP, features.SCATTERED_REMOVALS))
    for offsets in after:
        assert isinstance(cancel(offsets), c.RecordsCancelled)
    assert list(machine.queues.get("q").cancelled) == list(odd)

    cancel(range(0, 70_000, 2))
    queue = machine.queues.get("q")
    assert queue.settled.floor == 70_000, "a trim can free the cancelled head"
    assert queue.backlog_records(80_000) == 5_000

    apply(c.SeekQueue(STAMP, "q", 0))
    assert not machine.queues.get("q").cancelled

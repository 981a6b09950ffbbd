"""Tests that holes are counted exactly and consist of whole batches."""

from __future__ import annotations

from random import Random

import pytest

from node.partition.cleanup.consumed import ConsumedBatches, RemovableRecords
from node.partition.cleanup.due_trims import DueTrims, RetentionRules
from node.partition.cleanup.holes import HOLES_MAX, Hole, Holes
from node.partition.cleanup.retention import BatchLocation
from node.partition.commands import (
    Append,
    CommitPositions,
    Deliver,
    OpenQueue,
    PositionCommit,
    Redrive,
    Stamp,
    Trim,
)
from node.partition.machine import PartitionMachine
from node.partition.queues.update import (
    GiveUp,
    QueueUpdate,
    RecordGroup,
    SessionOpening,
    Sorting,
)
from tests.tiers import tiered

NOW = Stamp(1, 1)


@pytest.mark.parametrize("seed", tiered(range(50), quick=10))
def test_holes_are_what_a_set_of_offsets_says(seed: int) -> None:
    random = Random(seed)
    holes, gone = Holes(), set[int]()
    for _ in range(30):
        first, end = sorted(random.sample(range(60), 2))
        records = set(range(first, end))
        added = holes.add(Hole(first, end, 10 * (end - first), first, end - 1))
        assert added == (not records & gone)
        gone |= records if added else set()
        for hole in holes:
            assert (hole.first_index, hole.last_index) == (hole.first_offset, hole.next_offset - 1)
            assert hole.next_offset not in gone, "holes that touch are one"
        for offset in range(61):
            left = next(n for n in range(offset, 62) if n not in gone)
            assert holes.skip(offset) == left
            above = sum(n > left for n in gone)
            assert holes.above(left) == (above, 10 * above)
            within = [
                hole for hole in holes if hole.next_offset > offset and hole.first_offset < 50
            ]
            assert holes.within(offset, 50) == within
    restored = Holes()
    for name, make in holes.freeze():
        assert make is not None
        restored.restore(name, make())
    assert list(restored) == list(holes)
    assert (restored.records, restored.stored_bytes) == (len(gone), 10 * len(gone))
    assert holes.trim(0) == next(n for n in range(62) if n not in gone)


def test_there_are_not_too_many() -> None:
    holes = Holes()
    assert all(holes.add(Hole(2 * n, 2 * n + 1, 1, n, n)) for n in range(HOLES_MAX))
    assert not holes.add(Hole(3 * HOLES_MAX, 3 * HOLES_MAX + 1, 1, 1, 1))
    assert holes.add(Hole(1, 2, 1, 1, 1)), "it touches others"
    assert len(holes) == HOLES_MAX - 1


class Partition:
    """Two queues and a stream; the sizes of batches tell them apart."""

    def __init__(self, random: Random) -> None:
        self.machine = PartitionMachine()
        self.batches: list[BatchLocation] = []
        self.index = 0
        for _ in range(random.randrange(3, 40)):
            offset, start_bytes = self.machine.next_offset, self.machine.stored_bytes_ever
            size = random.randrange(1, 9)
            self.apply(Append(NOW, b"b" * size, random.choice((1, 3, 5_000))))
            end = self.machine.next_offset
            self.batches.append(BatchLocation(offset, end, start_bytes, 1, size, self.index))
        opened = (SessionOpening("a", 0),)
        for name in ("one", "two"):
            self.apply(OpenQueue(NOW, name, 0))
            count, number = self.machine.next_offset, self.index
            self.apply(
                Deliver(NOW, (QueueUpdate(number, opened=opened, granted=(1, 0, 0, 0, count)),))
            )

    def apply(self, command: object) -> None:
        self.index += 1
        self.machine.apply(self.index, 1, command)  # type: ignore[arg-type]

    def settle(self, name: str, first: int, count: int) -> None:
        queue = self.machine.queues.get(name)
        assert queue is not None
        self.apply(Deliver(NOW, (QueueUpdate(queue.number, settled=(1, first, count)),)))

    def batch_at(self, offset: int) -> BatchLocation | None:
        """As the store gives it."""
        for batch in self.batches:
            if batch.next_offset > offset and not self.is_gone(batch):
                _, gone = self.machine.holes.above(batch.base_offset)
                return batch._replace(start_bytes=batch.start_bytes + gone)
        return None

    def is_gone(self, batch: BatchLocation) -> bool:
        return self.machine.live_offset(batch.base_offset) >= batch.next_offset


def find_holes(consumed, partition, *subscriptions):
    machine = partition.machine
    removable = RemovableRecords(machine, subscriptions, 0, lambda _number: 0)
    return consumed.find(machine, removable, partition.batch_at, first_offset=machine.first_offset)


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(40), quick=2))
def test_batches_go_that_all_subscriptions_are_done_with_and_no_others(seed: int) -> None:
    random = Random(seed)
    partition, consumed = Partition(random), ConsumedBatches()
    machine, end = partition.machine, partition.machine.next_offset
    position = random.randrange(end // 2, end + 1)
    partition.apply(CommitPositions(NOW, (PositionCommit("stream", position),)))
    needed = {
        name: set(random.sample(range(end), random.randrange(1, 4))) for name in ("one", "two")
    }
    for part in range(3):
        for name, offsets in needed.items():
            at = end * part // 3
            for stop in (*sorted(n for n in offsets if at <= n < end * (part + 1) // 3), None):
                until = end * (part + 1) // 3 if stop is None else stop
                if until > at:
                    partition.settle(name, at, until - at)
                at = until + 1
        holes = find_holes(consumed, partition, "one", "two", "stream")
        partition.apply(Trim(NOW, 0, holes))
    for batch in partition.batches:
        offsets = range(batch.base_offset, batch.next_offset)
        is_needed = any(n in offsets for found in needed.values() for n in found)
        stays = is_needed or batch.next_offset > position or batch.next_offset == end
        assert partition.is_gone(batch) != stays, f"{batch}"
    left = [batch for batch in partition.batches if not partition.is_gone(batch)]
    assert machine.count_records() == sum(b.next_offset - b.base_offset for b in left)
    first = partition.batch_at(0)
    assert first is not None
    assert machine.stored_bytes_ever - first.start_bytes == sum(b.stored_bytes for b in left)
    assert not find_holes(consumed, partition, "one", "two", "stream")


@pytest.mark.parametrize("seed", tiered(range(20), quick=5))
def test_a_dead_letter_that_can_not_leave_keeps_its_batch_alone(seed: int) -> None:
    """Its topic is missing, and all records here are too old."""
    random = Random(seed)
    partition, due, now = (
        Partition(random),
        DueTrims(lambda _offset, _cutoff_ms: iter(())),
        Stamp(1, 1_000),
    )
    machine, number = partition.machine, partition.machine.queues.get("one").number  # type: ignore[union-attr]
    letters = random.sample(range(machine.next_offset), 3)
    for offset in letters:
        partition.apply(Deliver(NOW, (QueueUpdate(number, given_up=(GiveUp(1, offset, 1),)),)))

    def left() -> list[BatchLocation]:
        trim = due.next(machine, now, partition.batch_at, RetentionRules(cutoff_ms=990))
        if trim is not None:
            partition.apply(trim)
        return [batch for batch in partition.batches if not partition.is_gone(batch)]

    *others, last = partition.batches
    kept = [
        batch
        for batch in others
        if any(batch.base_offset <= n < batch.next_offset for n in letters)
    ]
    assert left() == [*kept, last]
    every = [
        Hole(b.base_offset, b.next_offset, b.stored_bytes, b.entry_index, b.entry_index)
        for b in kept
    ]
    partition.apply(
        Trim(NOW, machine.next_offset, tuple(every))
    )  # decided before they were given up
    assert left() == [*kept, last]
    partition.apply(Deliver(NOW, (QueueUpdate(number, dead_lettered_below=4),)))
    assert left() == []


def test_dead_letters_of_several_batches_keep_all_of_them() -> None:
    """Whatever was decided before their records expired together."""
    machine = PartitionMachine(3)
    for index in range(1, 5):
        machine.apply(index, 1, Append(NOW, b"b", 2))
    machine.apply(5, 1, OpenQueue(NOW, "q", 0))
    expiring = Sorting(0, 6, (RecordGroup(0b111111, expires_at_ms=9),))
    machine.apply(6, 1, Deliver(NOW, (QueueUpdate(5, sorted=(expiring,)),)))
    later = Stamp(10, 10)
    expired = QueueUpdate(5, dropped=(1,), dropped_reason="expired")
    machine.apply(7, 1, Deliver(later, (expired,)))
    machine.apply(8, 1, Trim(later, 6, (Hole(2, 4, 1, 2, 2),)))
    assert machine.count_records() == 8
    (queue,) = machine.queues
    assert queue.dead_letter_records == 6


def test_dead_letters_that_left_go_though_older_ones_stay() -> None:
    """Also from a topic that keeps everything else."""
    partition, consumed = Partition(Random(1)), ConsumedBatches()
    first, *others, last = partition.batches
    for batch in others:
        count = batch.next_offset - batch.base_offset
        partition.apply(Redrive(NOW, 1, batch.base_offset, (1 << count) - 1, "", "", 0))
    holes = find_holes(consumed, partition)
    partition.apply(Trim(NOW, 0, holes))
    assert [batch for batch in partition.batches if not partition.is_gone(batch)] == [first, last]


def test_batches_that_go_cost_one_scan_of_the_rows_and_mostly_none() -> None:
    """A queue may have 200,000 rows, and a command 200 holes. To look at each row for each hole
    took all replicas a minute as soon as one dead letter waited for its topic."""
    machine = PartitionMachine(3)
    for index in range(1, 11):
        machine.apply(index, 1, Append(NOW, b"b", 2))
    machine.apply(11, 1, OpenQueue(NOW, "q", 0))
    opened = SessionOpening("s", 0)
    machine.apply(12, 1, Deliver(NOW, (QueueUpdate(11, opened=(opened,)),)))
    machine.apply(13, 1, Deliver(NOW, (QueueUpdate(11, granted=(1, 0, 0, 0, 16)),)))
    given_up, settled = (GiveUp(1, 0, 1),), (1, 2, 2, 1, 6, 2)
    machine.apply(14, 1, Deliver(NOW, (QueueUpdate(11, given_up=given_up, settled=settled),)))
    (queue,) = machine.queues
    holes = [Hole(first, first + 2, 1, first // 2 + 1, first // 2 + 1) for first in range(0, 20, 4)]
    machine.apply(15, 1, Trim(NOW, 0, (Hole(2, 4, 1, 2, 2), Hole(6, 8, 1, 4, 4))))
    assert (len(machine.holes), queue.withdrawals) == (2, 0), "all of it is settled"
    machine.apply(16, 1, Trim(NOW, 0, tuple(holes)))
    assert (machine.count_records(), queue.withdrawals) == (8, 1)
    (lease,) = queue.leases.values()
    assert [n for n in range(20) if lease.bits >> n & 1] == [1, 10, 11, 14, 15]
    assert queue.cursor == 18

"""Tests the set of compacted offsets, and the machine's commands for compaction."""

from __future__ import annotations

from random import Random

import pytest

from node.partition.cleanup import compacted as module
from node.partition.cleanup.compacted import CHUNK_OFFSETS, CompactedOffsets
from node.partition.cleanup.compaction_progress import MARKS_MAX, CompactionProgress
from node.partition.cleanup.holes import Hole
from node.partition.commands import (
    Append,
    CommandRefused,
    Compact,
    Deliver,
    EndCompaction,
    OpenQueue,
    PurgeQueue,
    RecordsCompacted,
    Redrive,
    SeekQueue,
    Stamp,
    Trim,
)
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import offsets_of, range_bits
from node.partition.queues.update import GiveUp, QueueUpdate, SessionOpening
from node.store.replica import codec
from tests.tiers import tiered

NOW = Stamp(1, 1)
FULL = range_bits(0, CHUNK_OFFSETS)
END = 5 * CHUNK_OFFSETS


def random_chunk(random: Random) -> int:
    few = sum(1 << place for place in random.sample(range(CHUNK_OFFSETS), 5))
    return random.choice([FULL, FULL, few, FULL ^ few, random.getrandbits(CHUNK_OFFSETS)])


def checkpoint(table: CompactedOffsets, stored: dict[bytes, bytes]) -> CompactedOffsets:
    for name, make in table.freeze():
        if make is None:
            stored.pop(name, None)
        else:
            stored[name] = make()
    restored = CompactedOffsets()
    for name, data in sorted(stored.items()):
        restored.restore(name, data)
    return restored


@pytest.mark.parametrize("seed", tiered(range(15), quick=4))
def test_the_set_agrees_with_one_large_bitmap(seed: int) -> None:
    random, table, model, stored = Random(seed), CompactedOffsets(), 0, {}
    for _ in range(25):
        if random.random() < 0.75:
            base = random.randrange(5) * CHUNK_OFFSETS
            if bits := random_chunk(random) & ~(model >> base):
                table.add(base, bits, 7 * bits.bit_count())
                model |= bits << base
        else:
            first = random.randrange(END)
            count = random.choice([1, 100, 2 * CHUNK_OFFSETS])
            gone = model & range_bits(first, count)
            assert table.discard(first, first + count) == 7 * gone.bit_count()
            model ^= gone
        for subject in (table, checkpoint(table, stored)):
            assert (subject.bits(0, END), subject.serial) == (model, table.serial)
            for offset in (0, CHUNK_OFFSETS, *random.sample(range(END), 5)):
                above, kept = (model >> offset).bit_count(), ~model >> offset
                assert subject.above(offset) == (above, 7 * above)
                assert subject.skip(offset) == offset + (kept & -kept).bit_length() - 1
                assert (
                    subject.skip_back(offset)
                    == (~model & range_bits(0, offset + 1)).bit_length() - 1
                )
                assert subject.bits(offset, 300) == model >> offset & range_bits(0, 300)


def test_the_state_grows_with_the_survivors_and_not_with_the_offsets() -> None:
    table, stored = CompactedOffsets(), {}
    for number in range(2_000):  # 32 million offsets, of which 20 survive
        table.add(number * CHUNK_OFFSETS, FULL if number % 100 else FULL ^ 1, 1)
    checkpoint(table, stored)
    assert sum(map(len, stored.values())) < 2_000


def test_a_set_at_its_limit_takes_no_further_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "STATE_BYTES_MAX", 1)
    partition = Partition(2 * CHUNK_OFFSETS)
    assert partition.compact(0b1) == RecordsCompacted(1, 0)
    assert partition.apply(Compact(NOW, CHUNK_OFFSETS, 0b1, 0)) == RecordsCompacted(held_records=1)
    assert partition.compact(0b10) == RecordsCompacted(1, 0)


class Partition:
    """Applies commands through the codec, and continues from a checkpoint after each."""

    def __init__(self, records: int, version: int = 8) -> None:
        self.machine, self._stored = PartitionMachine(version), {}
        self.apply(Append(NOW, b"x" * 100, records))

    def apply(self, command):
        machine = self.machine
        reply, _ = machine.apply(machine.applied_index + 1, 1, codec.decode(codec.encode(command)))
        self._stored.update(machine.freeze().changed_segments())
        segments = [(name, data) for name, data in self._stored.items() if data is not None]
        self.machine = PartitionMachine.restored(machine.applied_index, segments)
        return reply

    def compact(self, bits: int):
        return self.apply(Compact(NOW, 0, bits, 0))

    def open_queue(self, position: int = 0) -> None:
        self.apply(OpenQueue(NOW, "q", position))

    def update(self, **fields) -> None:
        opened = (SessionOpening("s", 1_000, ""),)
        self.apply(Deliver(NOW, (QueueUpdate(self.queue.number, opened=opened, **fields),)))

    @property
    def queue(self):
        return self.machine.queues.get("q")

    @property
    def offsets(self) -> list[int]:
        return list(offsets_of(0, self.machine.stored_bits(0, self.machine.next_offset)))


def test_an_older_machine_version_removes_nothing() -> None:
    partition = Partition(3, version=7)
    assert isinstance(partition.compact(0b1), CommandRefused)
    assert partition.offsets == [0, 1, 2]


def test_the_last_record_stays_and_a_repeat_changes_nothing() -> None:
    partition = Partition(4)
    assert partition.compact(0b11101) == RecordsCompacted(2, 0, held_records=1)
    assert partition.compact(0b101) == RecordsCompacted()
    assert (partition.offsets, partition.machine.first_offset) == ([1, 3], 0)


def test_only_what_a_queue_has_settled_is_removed() -> None:
    partition = Partition(10)
    partition.open_queue()
    partition.update(granted=(1, 0, 0, 0, 6))
    partition.update(
        settled=(1, 1, 2), returned=(1, 3, 1, 1, 0), given_up=(GiveUp(1, 4, 1, "", b""),)
    )
    assert partition.compact(range_bits(0, 9)).records == 2
    assert partition.offsets == [0, 3, 4, 5, 6, 7, 8, 9]

    partition.apply(SeekQueue(NOW, "q", 7))  # passes the pending dead letter
    partition.compact(range_bits(0, 9))
    assert partition.offsets == [4, 7, 8, 9]


def test_a_seek_between_the_scan_and_the_command_protects_the_records() -> None:
    partition = Partition(10)
    partition.open_queue(10)
    partition.apply(SeekQueue(NOW, "q", 2))
    assert partition.compact(0b1111) == RecordsCompacted(2, 0, held_records=2)


def test_a_redrive_keeps_its_records_and_takes_no_removed_one() -> None:
    partition = Partition(6)
    partition.compact(0b10)
    assert partition.apply(Redrive(NOW, 1, 1, 0b111, "s", "t", 0)).count == 2
    partition.compact(0b11111)
    assert partition.offsets == [2, 3, 5]


def test_a_queue_skips_removed_records_and_counts_exactly() -> None:
    partition = Partition(12)
    partition.compact(0b0110_0110_1011)
    partition.open_queue()
    assert (partition.queue.cursor, partition.queue.backlog_records(12)) == (2, 5)
    partition.update(granted=(1, 0, 0, 2, 3))
    assert (partition.queue.leased_records, partition.queue.cursor) == (2, 7)
    partition.update(settled=(1, 0, 0))
    assert (partition.queue.settled.floor, partition.queue.backlog_records(12)) == (7, 3)
    assert partition.apply(PurgeQueue(NOW, "q", 9)).passed_records == 2
    assert partition.queue.cursor == 11


def test_trims_count_no_compacted_record_twice() -> None:
    partition = Partition(12)
    partition.compact(0b0011_0101_0110)
    partition.open_queue()
    assert partition.apply(Trim(NOW, 1, (Hole(3, 8, 10, 1, 1),))).records == 4
    assert partition.offsets == [10, 11]
    assert partition.machine.count_records() == partition.queue.backlog_records(12) == 2
    assert partition.queue.cursor == 10


def test_dropping_marks_never_lets_a_tombstone_expire_early() -> None:
    progress = CompactionProgress()
    for second in range(1, 1_001):
        command = EndCompaction(NOW, second, second, has_tombstones=True)
        progress.end_round(command, 1_000 * second)
    for second in range(1, 1_001):
        assert 0 <= second - progress.expired_offset(1_000 * second) <= 3 * 1_000 // MARKS_MAX

"""Tests the table of the dead letters that a queue keeps."""

import tracemalloc
from dataclasses import replace
from random import Random

import pytest

from node.partition.accounts.account import Cause
from node.partition.offset_bits import offsets_of
from node.partition.queues import kept_letters
from node.partition.queues.kept_letters import REASON_LOST, KeptLetterTable
from node.partition.queues.rows import DeadLetters, History, overlap
from node.partition.queues.stored_failures import LEFT_IN_STORE, decode_failures
from node.partition.queues.tables import RowIds


class Disk(dict):
    """Is a SegmentStore."""

    is_requested = False
    read = dict.get

    def request_checkpoint(self):
        self.is_requested = True

    def write(self, frozen):
        self.is_requested = False
        for name, encode in frozen:
            if encode is None:
                self.pop(name, None)
            else:
                self[name] = encode()

    def save(self, table):
        self.write(table.failures.freeze(b"", table, self))

    def restart(self, table):
        self.save(table)
        restored = KeptLetterTable(table.ids)
        for name in self:
            restored.failures.restore(name, int(name, 16), LEFT_IN_STORE)
        for row_id, row in table.items():
            restored.add(row, row_id)
        return restored


@pytest.fixture(autouse=True)
def few_detailed_rows(monkeypatch):
    monkeypatch.setattr(kept_letters, "DETAILED_ROWS_MAX", 1)


def keep(table, disk, offset, reason, bits=1, headers=b"h"):
    history = History(delivery_count=1).failed(5, reason)
    row = DeadLetters(offset, bits, history, 7, offset, reason, headers, Cause.REJECTION)
    table.keep(row, bits, disk)
    return dict.fromkeys(offsets_of(offset, bits), details(row))


def details(row):
    return replace(row, base_offset=0, bits=0, first_number=0)


def details_of(table, disk):
    rows = [row for row_id in table for row in table.failures_of(row_id, disk)]
    return {n: details(row) for row in rows for n in offsets_of(row.base_offset, row.bits)}


@pytest.mark.parametrize("seed", range(5))
def test_letters_keep_their_details_whenever_checkpoints_are_written(monkeypatch, seed):
    monkeypatch.setattr(kept_letters, "_SHARED_LETTERS_MAX", 4)
    random = Random(seed)
    table, disk, expected, unfinished = KeptLetterTable(RowIds()), Disk(), {}, []
    for step in range(200):
        offset = random.randrange(4_080, 4_110)
        if offset in expected:
            table.remove_selected(lambda row, offset=offset: overlap(row, offset, 1))
            del expected[offset]
        else:
            bits = 1 if offset + 1 in expected else random.choice((1, 3))
            expected |= keep(table, disk, offset, f"r{step}", bits)
        if random.random() < 0.1:
            table.failures.mark_all_changed()
        if random.random() < 0.3:
            disk.write(unfinished)
            unfinished = []
            assert details_of(table, disk) == expected
            if random.random() < 0.3:
                table = disk.restart(table)
            else:
                unfinished = table.failures.freeze(b"", table, disk)
        assert details_of(table, disk) == expected
    assert list(offsets_of(4_000, table.among(4_000, 200))) == sorted(expected)
    disk.write(unfinished)
    table.remove_selected(lambda row: row.bits)
    disk.save(table)
    assert (table.records, table.blocks, disk) == (0, {}, {})


def test_letters_outlast_the_loss_of_their_failures():
    table, disk = KeptLetterTable(RowIds()), Disk()
    for offset in range(3):
        keep(table, disk, offset, "early")
    table = disk.restart(table)
    disk.clear()
    keep(table, disk, 3, "late")
    reasons = {n: row.reason for n, row in details_of(table, disk).items()}
    assert reasons == {0: "early", 1: REASON_LOST, 2: REASON_LOST, 3: "late"}


def test_large_headers_make_neither_segments_nor_commands_large():
    table, disk = KeptLetterTable(RowIds()), Disk()
    for offset in range(100):
        keep(table, disk, offset, "bad", headers=bytes(32 << 10))
    disk.save(table)
    resumptions = list(table.resumptions(table, disk))
    assert max(map(len, (*disk.values(), *resumptions))) < 512 << 10
    resumed = [row.base_offset for one in resumptions for _, row in decode_failures(one)]
    assert resumed == list(range(100))


@pytest.mark.longer
def test_further_letters_take_a_few_bytes_of_memory_each():
    offsets = list(range(10_000))
    Random(1).shuffle(offsets)
    table, disk = KeptLetterTable(RowIds()), Disk()
    tracemalloc.start()
    for offset in offsets:
        keep(table, disk, offset, f"job {offset} has failed")
        if disk.is_requested:
            disk.save(table)
    assert disk
    for _ in range(2):
        disk.save(table)
    disk.clear()
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size < 30 * len(offsets)

"""Tests the table of the dead letters that a queue keeps."""

import tracemalloc
from random import Random

from node.partition.accounts.account import Cause
from node.partition.offset_bits import offsets_of
from node.partition.queues import kept_letters
from node.partition.queues.kept_letters import REASON_NOT_KEPT, KeptLetterTable
from node.partition.queues.rows import DeadLetters, History, decode_rows, encode_rows
from node.partition.queues.tables import RowIds


def keep(table, offset, reason):
    history = History(delivery_count=1).failed(5, reason)
    table.keep(DeadLetters(offset, 1, history, 7, 5, reason, b"", Cause.REJECTION), 1)


def reasons_of(table):
    rows = table.values()
    return {n: row.reason for row in rows for n in offsets_of(row.base_offset, row.bits)}


def test_details_are_given_up_in_steps_and_a_restored_table_agrees(monkeypatch):
    monkeypatch.setattr(kept_letters, "DETAILED_ROWS_MAX", 1)
    monkeypatch.setattr(kept_letters, "ROWS_WITH_REASONS_MAX", 2)
    table = KeptLetterTable(RowIds())
    for offset, reason in (9, "a"), (7, "b"), (8, "c"):
        keep(table, offset, reason)
    restored = KeptLetterTable(RowIds())
    restored.ids.next = table.ids.next
    for row_id, row in decode_rows(b"rows", encode_rows(list(table.items()))):
        restored.add(row, row_id)
    for one in table, restored:
        for offset, reason in (1, "b"), (2, "d"), (5_000, "b"):
            keep(one, offset, reason)
    assert restored == table
    lost = dict.fromkeys([8, 2, 5_000], REASON_NOT_KEPT)
    assert reasons_of(table) == {9: "a", 7: "b", 1: "b"} | lost
    assert (len(table), table.records) == (4, 6)
    assert list(offsets_of(2, table.among(2, 5_000))) == [2, 7, 8, 9, 5_000]
    table.remove_selected(lambda row: row.bits)
    assert (table.records, table.blocks) == (0, {})


def test_further_letters_take_less_than_a_byte_each(monkeypatch):
    monkeypatch.setattr(kept_letters, "DETAILED_ROWS_MAX", 0)
    monkeypatch.setattr(kept_letters, "ROWS_WITH_REASONS_MAX", 0)
    offsets = list(range(20_000))
    Random(1).shuffle(offsets)
    table = KeptLetterTable(RowIds())
    tracemalloc.start()
    for offset in offsets:
        keep(table, offset, f"job {offset} has failed")
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size < table.records == len(offsets)

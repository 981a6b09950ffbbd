"""Checks that the rows of a queue agree with each other and with its counts."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from node.partition.offset_bits import inclusive_ranges
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row


def offsets(row: Row) -> Iterator[int]:
    for first, last in inclusive_ranges(row.base_offset, row.bits):
        yield from range(first, last + 1)


def check(queue: Queue, keys: list[bytes | None] | None) -> None:
    """Each record below the cursor is settled or in one row, and each key is leased once."""
    tables = (queue.leases, queue.waiting, queue.dead_letters)
    held = [[n for row in table.values() for n in offsets(row)] for table in tables]
    counts = [queue.leased_records, queue.waiting_records, queue.dead_letter_records]
    assert [len(some) for some in held] == counts
    unsettled = queue.settled.unsettled(0, (1 << queue.cursor) - 1)
    assert sorted(chain(*held)) == [n for n in range(queue.cursor) if unsettled >> n & 1]
    if keys is not None:
        leased = [keys[n] for n in held[0] if keys[n] is not None]
        assert len(leased) == len(set(leased)), "two records of a key are leased"

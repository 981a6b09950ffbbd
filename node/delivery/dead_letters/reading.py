"""Reads a batch of a queue's dead letters from its partition."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from node.delivery.dead_letters.letters import BATCH_BYTES, BATCH_RECORDS
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.partition.queues.rows import DeadLetters, numbered_offsets
from node.store.replica.fetching import until_miss

# These limit one batch of dead letters.
_BATCHES_READ_MAX = 256
_READ_BYTES_MAX = 4 << 20
_ADDED_BYTES_MAX = 64 << 10  # of the headers that consumers add
_RECORD_COST_BYTES = 64  # decoding takes time even for an empty record


class GivenUp(NamedTuple):
    """Holds a dead letter as its source partition stores it."""

    row: DeadLetters
    number: int
    offset: int
    data: bytes


def next_batch(
    reader: BatchReader, rows: Iterable[DeadLetters], numbers: range, count_max: int | None
) -> list[GivenUp]:
    """Returns the first letters that have one of these numbers. Raises CorruptRow, CorruptEntry,
    and NotCached if the first is offloaded."""
    batch: list[GivenUp] = []
    size = 0
    added_bytes = 0
    for given_up in islice(until_miss(_stored_records(reader, rows, numbers)), count_max):
        size += len(given_up.data)
        added_bytes += len(given_up.row.headers)
        is_too_large = size > BATCH_BYTES or added_bytes > _ADDED_BYTES_MAX
        if batch and (is_too_large or len(batch) == BATCH_RECORDS):
            break
        batch.append(given_up)
    return batch


def _stored_records(
    reader: BatchReader, rows: Iterable[DeadLetters], numbers: range
) -> Iterator[GivenUp]:
    batch_count = 0
    read_bytes = 0
    base_offset = 0
    end_offset = 0
    for row in rows:
        for number, offset in numbered_offsets(row, numbers.start):
            if number >= numbers.stop:
                return
            # Records that expired together may lie in several batches.
            if not base_offset <= offset < end_offset:
                if batch_count == _BATCHES_READ_MAX or read_bytes >= _READ_BYTES_MAX:
                    return
                (stored,) = islice(reader.scan(offset), 1)
                base_offset = stored.base_offset
                end_offset = stored.next_offset
                cutter = reader.cutter(stored)
                batch_count += 1
                read_bytes += cutter.size_bytes + _RECORD_COST_BYTES * stored.record_count
            yield GivenUp(row, number, offset, cutter.record(offset - base_offset))

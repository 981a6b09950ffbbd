"""Finds the dead letters that stay in their queue, for those who list, redrive or purge them.

These are the queue's kept letters, and the letters in transit that wait for their destination.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from heapq import merge, nsmallest
from itertools import chain, islice
from operator import itemgetter
from typing import NamedTuple

from node.base.records.batches import records_of
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.letters import Letter
from node.partition.offset_bits import first_bit, inclusive_ranges, offsets_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DeadLetters, among, numbered
from node.partition.queues.update import shown_reason
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.read_only import id_in
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from quorumq.v1.records_pb2 import Record

_CACHED_ROWS_MAX = 32


class StayingRow(NamedTuple):
    """Holds a row, and the bits of those of its letters that are not about to leave."""

    row_id: int
    row: DeadLetters
    bits: int


class FailureReader:
    """Looks up how single letters have failed, which a shared row of kept letters does not say."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._by_row: dict[int, dict[int, DeadLetters]] = {}  # by row id and offset

    def row_at(self, row_id: int, row: DeadLetters, offset: int) -> DeadLetters:
        """Returns a letter's failure. That is `row` if it is not shared, or the letter has left."""
        kept = self._queue.kept_letters
        if row_id in kept.failures and offset not in self._by_row.get(row_id, ()):
            if len(self._by_row) >= _CACHED_ROWS_MAX:
                self._by_row = {}
            failures = kept.failures_of(row_id, self._queue.context.segments)
            self._by_row[row_id] = {
                n: one for one in failures for n in offsets_of(one.base_offset, one.bits)
            }
        return self._by_row.get(row_id, {}).get(offset, row)


def failures_at(queue: Queue, offsets: list[int]) -> dict[int, DeadLetters]:
    """Returns how the kept or pending letters among the sorted offsets have failed."""
    failures: dict[int, DeadLetters] = {}
    reader = FailureReader(queue)
    wanted = tuple(offsets)
    for row_id, row in chain(queue.dead_letters.items(), queue.kept_letters.items()):
        found: dict[int, None] = {}
        among(row, wanted, found)
        failures.update((offset, reader.row_at(row_id, row, offset)) for offset in found)
    return failures


class KeptLetters:
    """Lists the letters that stay in one queue of a partition that this node leads."""

    def __init__(self, catalog: TopicCatalog, local: LocalReplica, subscription: str) -> None:
        """Raises RequestRefused if the topic has no such queue."""
        topic = catalog.topic(local.topic)
        row = catalog.subscription_by_name(local.topic, subscription)
        machine = local.store.machine
        queue = None if row is None else machine.queues.get(id_in(machine, row))
        if topic is None or queue is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"there is no queue {subscription}")
        self.queue = queue
        self._names = topic.name, local.partition, subscription

    def rows(self) -> list[StayingRow]:
        waiting = self.queue.dead_letters
        end = waiting.waiting_below
        in_transit = waiting.items() if end else ()
        rows = [StayingRow(n, row, numbered(row, (0, end))) for n, row in in_transit]
        rows += (StayingRow(n, row, row.bits) for n, row in self.queue.kept_letters.items())
        return [one for one in rows if one.bits]

    def failures_of(self, staying: StayingRow) -> list[DeadLetters]:
        """Returns the letters of a row, divided by how they have failed."""
        kept = self.queue.kept_letters
        if staying.row_id in kept.failures:
            return kept.failures_of(staying.row_id, self.queue.context.segments)
        return [replace(staying.row, bits=staying.bits)]

    def first(self, count: int, position: int) -> list[tuple[int, StayingRow]]:
        """Returns the offsets and rows of the first letters from an offset on."""
        starts = []
        for one in self.rows():
            skipped = max(0, position - one.row.base_offset)
            if rest := one.bits >> skipped:
                lowest = first_bit(rest)
                starts.append((one.row.base_offset + skipped + lowest, rest >> lowest, one))
        nearest = nsmallest(count, starts, key=itemgetter(0))
        return list(islice(merge(*(_offsets(*one) for one in nearest), key=itemgetter(0)), count))

    def letter_of(self, row: DeadLetters) -> Letter:
        return Letter(shown_reason(row.reason), *self._names, row.given_up_at_ms)


class RecordReader:
    """Reads single records, and each batch only once if their offsets ascend."""

    def __init__(self, local: LocalReplica) -> None:
        self._local = local
        self._fetcher = Fetcher()
        self.append_time_ms = 0  # of the record that was read last
        self._base_offset = 0
        self._bodies: list[bytes] = []  # of the batch that was read last

    async def record_at(self, offset: int) -> Record | None:
        """Returns None if the record was deleted. Raises CorruptRow, CorruptEntry or NotCached."""
        if not 0 <= offset - self._base_offset < len(self._bodies):
            batches = await self._fetcher.read(self._local.store.read, offset, bytes_max=0)
            if not batches or batches[0].row.base_offset > offset:
                return None
            self._base_offset = batches[0].row.base_offset
            self.append_time_ms = batches[0].row.append_time_ms
            self._bodies = list(records_of(batches[0].batch))
        return Record.FromString(self._bodies[offset - self._base_offset])


def _offsets(base_offset: int, bits: int, row: StayingRow) -> Iterator[tuple[int, StayingRow]]:
    for first, last in inclusive_ranges(base_offset, bits):
        for offset in range(first, last + 1):
            yield offset, row

"""Holds the publisher's records for one partition, from their arrival until their outcome.

A record is charged to two memory budgets when it arrives, and released by `finish`. In between it
is either in `waiting`, or in a batch that `take` has returned. Whoever has taken a batch must
`confirm`, `fail` or `put_back` each of its records.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from node.base.records.ingest import BatchLimits
from node.base.rpc.errors import RequestRefused
from node.log.produce.budget import Budget
from node.log.produce.publications import (
    RECORD_OVERHEAD_BYTES,
    Outcome,
    PendingRecord,
    PublishedRecord,
)
from node.v1 import wire_pb2 as wire

RECORDS_MAX = 1_000
BATCH_BYTES_MAX = 1 << 20  # unless one record is larger


class UnansweredRecords:
    """Keeps the order of the records, and their share of the budgets."""

    __slots__ = ("_next_records_max", "_node_budget", "budget", "direct_count", "waiting")

    def __init__(self, node_budget: Budget, bytes_max: int) -> None:
        self.budget = Budget(bytes_max=bytes_max)
        self.waiting: deque[PendingRecord] = deque()
        self.direct_count = 0  # of all unanswered records, except the copies of wide fan-outs
        self._node_budget = node_budget
        self._next_records_max = RECORDS_MAX

    def next_bytes(self) -> int:
        """Returns an upper bound for the size of the next batch."""
        first_bytes = len(self.waiting[0].data) if self.waiting else 0
        return min(self.budget.bytes, max(BATCH_BYTES_MAX, first_bytes))

    def add(self, record: PendingRecord) -> None:
        size = len(record.data) + RECORD_OVERHEAD_BYTES
        self.budget.take(size)
        self._node_budget.take(size)
        self.waiting.append(record)
        if record.publication.fan_out is None:
            self.direct_count += 1

    def add_first(self, records: Iterable[PendingRecord]) -> None:
        """Adds new records ahead of those that wait."""
        later = self.waiting
        self.waiting = deque()
        for record in records:
            self.add(record)
        self.waiting += later

    def limit_next_batch(self, records_max: int) -> None:
        self._next_records_max = records_max

    def take(self, limits: BatchLimits) -> list[PendingRecord]:
        """Removes the records of the next batch, and drops those that nobody waits for."""
        records: list[PendingRecord] = []
        room = min(BATCH_BYTES_MAX, limits.batch_bytes_max)
        records_max = self._next_records_max
        self._next_records_max = RECORDS_MAX
        while self.waiting and len(records) < records_max:
            record = self.waiting[0]
            if record.publication.is_over:
                self.finish(self.waiting.popleft(), None)
                continue
            room -= len(record.data)
            if records and (room < 0 or not _can_merge(records[0], record)):
                break
            records.append(self.waiting.popleft())
        return records

    def put_back(self, *records: PendingRecord) -> None:
        """Returns records that were not stored to the front, in this order."""
        for record in reversed(records):
            record.publication.in_flight.discard(record.request_index)
            self.waiting.appendleft(record)

    def confirm(self, records: Sequence[PendingRecord], response: wire.ProduceResponse) -> None:
        """Gives each record of a stored batch its outcome."""
        if response.results:
            for record, result in zip(records, response.results, strict=True):
                self.finish(record, _outcome_of(result))
            return
        # Here `response.duplicate` only means that the publisher's own batch was repeated.
        partition = response.partition
        at_ms = response.append_time_ms
        for offset, record in enumerate(records, response.base_offset):
            self.finish(record, PublishedRecord(partition, offset, at_ms, duplicate=False))

    def fail(self, records: Sequence[PendingRecord], why: RequestRefused) -> None:
        for record in records:
            self.finish(record, why)

    def fail_waiting(self, why: RequestRefused) -> None:
        while self.waiting:
            self.finish(self.waiting.popleft(), why)

    def finish(self, record: PendingRecord, outcome: Outcome | None) -> None:
        """Releases a record. Its caller's callbacks may run, and may add further records."""
        size = len(record.data) + RECORD_OVERHEAD_BYTES
        self.budget.give(size)
        self._node_budget.give(size)
        if record.publication.fan_out is None:
            self.direct_count -= 1
        if outcome is not None:
            record.publication.set_outcome(record.request_index, outcome)


def _can_merge(first: PendingRecord, other: PendingRecord) -> bool:
    """Records with dedup ids are checked one by one, and refusing one would break the sequence
    numbers of the records behind it. The two kinds therefore never share a batch."""
    if first.publication.partition_epoch != other.publication.partition_epoch:
        return False
    return first.has_dedup_id == other.has_dedup_id and not (first.is_alone or other.is_alone)


def _outcome_of(result: wire.ProduceResult) -> Outcome:
    if result.HasField("error"):
        return RequestRefused.from_error(result.error)
    return PublishedRecord(result.partition, result.offset, result.append_time_ms, result.duplicate)

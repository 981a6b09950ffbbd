"""Keeps a declared queue within its maximum length, by evicting or by refusing records."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from node.consume.queue.scheduling.batch_reader import BatchReader
from node.consume.queue.scheduling.budget import ROW_US
from node.consume.queue.scheduling.consumers import ConsumerSelector
from node.consume.queue.scheduling.ready_bytes import ReadyBytes
from node.consume.queue.scheduling.ready_rows import ReadyRows
from node.metadata.subscription_settings import QueueRules
from node.partition.commands import Append, Appended
from node.partition.offset_bits import lowest
from node.partition.queue import Queue
from node.partition.queue_turn import Eviction
from node.produce.overflow import Overflow, records_in
from node.replica.store import PartitionStore


class _Admitted(NamedTuple):
    entry: int
    identity: object  # the same for a repeat of the append
    records: int
    body_bytes: int


class LengthLimit:
    """Counts the records that are neither leased nor settled. Its reads raise as BatchReader's."""

    def __init__(self, queue: Queue, reader: BatchReader) -> None:
        self._queue = queue
        self._reader = reader
        self._bytes = ReadyBytes(queue, reader)
        self._admitted: deque[_Admitted] = deque()  # appends that are not applied yet

    def sync_from_state(self, rules: QueueRules) -> bool:
        """Returns whether the other methods may be called."""
        return rules.length_bytes_max is None or self._bytes.sync_from_state()

    def evict(
        self, ready: ReadyRows, rules: QueueRules, leaving: Sequence[Eviction], records_max: int
    ) -> list[Eviction]:
        """Takes the excess from the head of `ready`. The turn already removes `leaving`."""
        records, size = self._excess(rules)
        for gone in leaving:
            records -= gone.bits.bit_count()
            if rules.length_bytes_max is not None:
                size -= sum(self._bytes.sizes(gone.source, gone.bits))
        evictions: list[Eviction] = []
        has_time = self._reader.budget.time_slice()
        while ready and (records > 0 or size > 0) and records_max > 0 and has_time():
            self._reader.budget.spend(ROW_US)
            row_id, bits, _ = ready.next()
            count = min(records, bits.bit_count())
            if size > 0:
                for count, body_bytes in enumerate(self._bytes.sizes(row_id, bits), start=1):
                    size -= body_bytes
                    if size <= 0 and count >= records:
                        break
            bits = lowest(bits, count)
            ready.take(row_id, bits)
            evictions.append(Eviction(row_id, bits))
            records, records_max = records - count, records_max - count
        return evictions

    def admit(
        self, append: Append, rules: QueueRules, consumers: ConsumerSelector, *, index: int
    ) -> Overflow | None:
        """Returns None if all records of an Append, to be proposed at `index`, fit."""
        admitted, store = self._admitted, self._reader.store
        while admitted and admitted[0].entry <= store.machine.applied_index:
            admitted.popleft()
        while admitted and admitted[-1].entry >= index:
            admitted.pop()
        identity = append.dedup_id or append.producer
        if identity and (
            _is_stored(store, append) or any(identity == a.identity for a in admitted)
        ):
            return None
        sizes = [0] * append.record_count
        if rules.length_bytes_max is not None:
            sizes = [len(record.value) for record in records_in(append)]
        overflow = self._overflow(sizes, rules, consumers)
        if overflow is None:
            admitted.append(_Admitted(index, identity, len(sizes), sum(sizes)))
        return overflow

    def _overflow(
        self, sizes: Sequence[int], rules: QueueRules, consumers: ConsumerSelector
    ) -> Overflow | None:
        waiting = self._queue.backlog_records(self._reader.store.machine.next_offset)
        waiting += sum(one.records for one in self._admitted) - consumers.proposed_records
        # Records for which a consumer has credit never become ready.
        waiting -= consumers.credit
        room = sys.maxsize if rules.length_max is None else rules.length_max - waiting
        fitting, refused = max(0, min(room, len(sizes))), len(sizes)
        if rules.length_bytes_max is not None and fitting:
            room_bytes = rules.length_bytes_max
            if waiting > 0:
                room_bytes -= self._bytes.total + sum(one.body_bytes for one in self._admitted)
            for place in range(max(0, -waiting), fitting):
                if sizes[place] > room_bytes:
                    fitting = place
                    break
                room_bytes -= sizes[place]
            if not fitting:  # A smaller record behind them may still fit.
                refused = next((n for n, size in enumerate(sizes) if size <= room_bytes), refused)
        if fitting == len(sizes):
            return None
        return Overflow(fitting, 0 if fitting else refused)

    def _excess(self, rules: QueueRules) -> tuple[int, int]:
        records = size = 0
        if rules.length_max is not None:
            backlog = self._queue.backlog_records(self._reader.store.machine.next_offset)
            records = backlog - rules.length_max
        if rules.length_bytes_max is not None:
            size = self._bytes.total - rules.length_bytes_max
        return records, size


def _is_stored(store: PartitionStore, append: Append) -> bool:
    """Returns whether the machine will answer the append as a repeat."""
    machine = store.machine
    if append.dedup_id and machine.dedup.find(
        append.dedup_id, machine.settings, machine.log_time_ms
    ):
        return True
    if append.producer is None:
        return False
    answer = machine.producers.check(append.producer, append.record_count)
    return isinstance(answer, Appended) or (answer is not None and answer.already_stored)

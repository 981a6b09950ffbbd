"""Keeps a queue within its maximum length, by evicting or by refusing records.

A queue that drops its head calls `evict` in each update. One that rejects overflow calls `admit`
before each Append is proposed. `can_classify` says whether later updates can still sort new records
into waiting rows, which shows whether they are ready (classification.py).
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple
from zlib import crc32

from node.base.filters.records import predicate_steps
from node.base.filters.subjects import matches_subject
from node.base.records.ingest import FEATURES
from node.base.work.steps import Steps
from node.delivery.queue.scheduling.backlog import BacklogIndex
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.ready_bytes import ReadyBytes, UnstableBytes
from node.log.produce.overflow import Overflow, records_in
from node.partition.commands import Append, Appended, SequenceRules
from node.partition.offset_bits import lowest
from node.partition.queues.queue import Queue
from node.partition.queues.update import Eviction
from node.store.metadata.topics.subscription_settings import QueueRules, QueueSettings
from node.store.replica.store import PartitionStore

_SEARCHES_MAX = 4  # Producers, transactions and dead letters offer their appends separately.
_REQUEUE_GRACE_MS = 1_000
_CONDITIONAL = FEATURES["delay"] | FEATURES["ttl"]  # Such records may not be ready when stored.


class _Admitted(NamedTuple):
    """Describes an admitted Append that is not applied yet. `entry` is its log index."""

    entry: int
    identity: object  # the same for a repeat of the append
    records: int
    body_bytes: int
    is_exact: bool  # all of these records will be ready
    dedup_ids: frozenset[bytes]  # of an append that has several


class _Search(NamedTuple):
    """Collects the records of a batch that will be ready."""

    settings: QueueSettings
    steps: Steps[None]
    indexes: list[int]


class RequeueGrace:
    """Postpones eviction until requeued records are leased again, for a limited time.

    A full quorum queue in RabbitMQ redelivers such a record instead of dropping it. Here the credit
    that a requeue frees reaches the leader only after the record is ready again.
    """

    def __init__(self) -> None:
        self.records = 0
        self.ends_at_ms = 0

    def add(self, records: int, now_ms: int) -> None:
        """Further requeues do not prolong the time, or a busy queue would never evict."""
        if not self.records:
            self.ends_at_ms = now_ms + _REQUEUE_GRACE_MS
        self.records += records

    def note_leased(self, records: int) -> None:
        self.records = max(0, self.records - records)

    def expire(self, now_ms: int) -> None:
        if not 0 < self.ends_at_ms - now_ms <= _REQUEUE_GRACE_MS:  # The clock can also step back.
            self.records = 0


class LengthLimit:
    """Counts the ready records: those that are due, and neither leased, settled nor expired.

    Whether a record is ready is certain only after its classification. No record is evicted or
    refused on account of unclassified ones, unless they are known to be plain or the queue has no
    rows left to classify them. Records that wait for a transaction count against an append, because
    a commit cannot be refused. So do at-least-once dead letters, which may wait indefinitely.
    Reads raise as BatchReader's.
    """

    def __init__(self, queue: Queue, reader: BatchReader, *, is_local: bool = False) -> None:
        self._queue = queue
        self._reader = reader
        self._bytes = ReadyBytes(queue, reader, is_local=is_local)
        self._unstable = UnstableBytes(reader)
        self._admitted: deque[_Admitted] = deque()  # appends that are not applied yet
        self._searches: dict[tuple[int, int], _Search] = {}  # by a batch's size and checksum

    def sync_from_state(self, backlog: BacklogIndex, rules: QueueRules) -> bool:
        """Returns whether `evict` and `admit` may be called."""
        if rules.length_bytes_max is None:
            return True
        return self._bytes.sync_from_state(backlog, with_letters=rules.is_at_least_once)

    def is_measuring(self, rules: QueueRules) -> bool:
        """Returns whether the bodies of a deep backlog are being measured in the background."""
        return rules.length_bytes_max is not None and self._bytes.is_behind

    def may_use_stored_size(self, rules: QueueRules) -> bool:
        """Returns whether the size of whole batches should stand in for that of the bodies."""
        return self.is_measuring(rules) and not self._bytes.has_seen_compression

    def fits_by_stored_size(self, append: Append, rules: QueueRules) -> bool:
        """Returns whether all unsettled batches and this one are within the limit in bytes."""
        store = self._reader.store
        unapplied = (one for one in self._admitted if one.entry > store.machine.applied_index)
        size = store.stored_bytes(self._queue.done_below) + len(append.batch)
        return size + sum(one.body_bytes for one in unapplied) <= (rules.length_bytes_max or 0)

    def ready_records(self, backlog: BacklogIndex) -> int:
        """Returns the queue's length, in which unclassified records count as ready."""
        unleased = self._queue.backlog_records(self._reader.store.machine.stable_offset)
        return unleased - self._queue.waiting_records + backlog.due_records

    def exceeds(self, backlog: BacklogIndex, rules: QueueRules, *, returning: int = 0) -> bool:
        """Returns whether the queue may be longer than its limit, with so many `returning` records
        of the average size added."""
        ready = self.ready_records(backlog)
        if rules.length_max is not None and ready + returning > rules.length_max:
            return True
        if rules.length_bytes_max is None:
            return False
        returning_bytes = returning * self._bytes.total // max(1, ready)
        return self._bytes.total + returning_bytes > rules.length_bytes_max

    def evict(
        self,
        backlog: BacklogIndex,
        rules: QueueRules,
        leaving: Sequence[Eviction],
        records_max: int,
        *,
        can_classify: bool,
    ) -> list[Eviction]:
        """Takes the excess from the head of the queue. The update already removes `leaving`."""
        excess_records = 0
        excess_bytes = 0
        waiting = self._queue.waiting
        leaving = [
            Eviction(gone.source, due)
            for gone in leaving
            if (due := gone.bits & backlog.due_bits(gone.source, waiting[gone.source]))
        ]
        if rules.length_max is not None:
            excess_records = backlog.due_records if can_classify else self.ready_records(backlog)
            excess_records -= rules.length_max + sum(gone.bits.bit_count() for gone in leaving)
        if rules.length_bytes_max is not None:
            excess_bytes = self._bytes.in_rows if can_classify else self._bytes.total
            excess_bytes -= rules.length_bytes_max
            excess_bytes -= sum(sum(self._bytes.sizes(gone.source, gone.bits)) for gone in leaving)
        if excess_records <= 0 and excess_bytes <= 0:
            return []
        evictions: list[Eviction] = []
        ready = backlog.evictable
        has_time = self._reader.budget.time_slice()
        assert ready is not None
        for gone in leaving:
            ready.withhold(gone.source, gone.bits)
        while ready and (excess_records > 0 or excess_bytes > 0) and records_max > 0 and has_time():
            row_id, bits, _ = ready.next()
            count = min(excess_records, bits.bit_count())
            if excess_bytes > 0:
                for count, body_bytes in enumerate(self._bytes.sizes(row_id, bits), start=1):
                    excess_bytes -= body_bytes
                    if excess_bytes <= 0 and count >= excess_records:
                        break
            bits = lowest(bits, count)
            ready.take(row_id, bits)
            backlog.withhold(row_id, bits)
            evictions.append(Eviction(row_id, bits))
            excess_records -= count
            records_max -= count
        return evictions

    def admit(
        self,
        append: Append,
        backlog: BacklogIndex,
        settings: QueueSettings,
        consumers: ConsumerSelector,
        *,
        index: int,
        can_classify: bool,
    ) -> Overflow | bool:
        """Decides on an Append to be proposed at `index`.

        Returns True to admit it, False if it must wait, or an Overflow if not all of it fits.
        """
        admitted = self._admitted
        store = self._reader.store
        rules = settings.rules
        assert rules is not None
        while admitted and admitted[0].entry <= store.machine.applied_index:
            admitted.popleft()
        while admitted and admitted[-1].entry >= index:
            admitted.pop()
        identity = append.dedup_id or append.producer
        if identity and self._is_repeat(append, identity):
            return True
        sizes = [0] * append.record_count
        if rules.length_bytes_max is not None:
            if not self._unstable.sync_from_state():
                return False
            sizes = [len(record.value) for record in records_in(append)]
        if append.dedup_ids:
            sizes = [sizes[n] for n in self._new_indexes(append)]
        waiting = self._records_before_append(backlog, rules, consumers)
        is_filtered = settings.subject_filter or settings.filter or settings.selector
        is_plain = not (append.features & _CONDITIONAL or is_filtered)
        if append.origin and settings.admits_excess_letters:
            rules = _with_room_for_one(rules, sizes[0])
        overflow = self._overflow(sizes, rules, waiting)
        if overflow is not None and append.dedup_ids:
            return Overflow(1, 0)  # Nothing is refused yet: the sender offers each part by itself.
        if overflow is not None and not is_plain:
            if (indexes := self._ready_indexes(append, settings)) is None:
                return False
            sizes = [sizes[n] for n in indexes]
            overflow = _among(self._overflow(sizes, rules, waiting), indexes)
        if overflow is not None:
            is_exact = self._confirm_exact(
                backlog, append.stamp.wall_time_ms, can_classify=can_classify
            )
            return overflow if is_exact else False
        is_exact = is_plain and rules.message_ttl_ms is None
        ids = frozenset(filter(None, append.dedup_ids))
        admitted.append(_Admitted(index, identity, len(sizes), sum(sizes), is_exact, ids))
        return True

    def _is_repeat(self, append: Append, identity: object) -> bool:
        """Returns whether the append is stored or admitted already, and so takes no room."""
        return _is_stored(self._reader.store, append) or any(
            identity == other.identity or append.dedup_id in other.dedup_ids
            for other in self._admitted
        )

    def _records_before_append(
        self, backlog: BacklogIndex, rules: QueueRules, consumers: ConsumerSelector
    ) -> int:
        """Returns the length that the next Append meets. Spare credit can make it negative."""
        waiting = self.ready_records(backlog) + sum(other.records for other in self._admitted)
        machine = self._reader.store.machine
        if machine.stable_offset < machine.next_offset:
            waiting += machine.count_records(machine.stable_offset, machine.next_offset)
        # Records for which a consumer has credit never become ready.
        waiting -= consumers.proposed_records + consumers.credit
        if self._queue.dead_letters and rules.is_at_least_once:
            waiting = max(0, waiting) + self._queue.dead_letters.records
        return waiting

    def _new_indexes(self, append: Append) -> Iterator[int]:
        """Yields the records of an append with `dedup_ids` that are not repeats."""
        machine = self._reader.store.machine
        seen = {dedup_id for one in self._admitted for dedup_id in one.dedup_ids}
        for index, dedup_id in enumerate(append.dedup_ids):
            if not dedup_id:
                yield index
            elif dedup_id not in seen:
                seen.add(dedup_id)
                if not machine.dedup.find(dedup_id, machine.settings, machine.log_time_ms):
                    yield index

    def _confirm_exact(self, backlog: BacklogIndex, now_ms: int, *, can_classify: bool) -> bool:
        """Returns whether all counted records are ready. If not, the next updates find out."""
        if can_classify and not backlog.lookahead.scan_and_confirm_ready():
            backlog.lookahead.require(self._reader.store.machine.stable_offset)
            return False
        return backlog.is_current(now_ms) and all(one.is_exact for one in self._admitted)

    def _ready_indexes(self, append: Append, settings: QueueSettings) -> list[int] | None:
        """Returns the indexes of the records that will be ready when they are stored, or None if
        the time slice has ended first. The next call for the same batch continues."""
        key = (len(append.batch), crc32(append.batch))
        search = self._searches.pop(key, None)
        if search is None or search.settings != settings:
            indexes = list[int]()
            search = _Search(settings, _find_ready(append, settings, indexes), indexes)
        if len(self._searches) >= _SEARCHES_MAX:
            del self._searches[next(iter(self._searches))]
        self._searches[key] = search
        has_time = self._reader.budget.time_slice()
        for _ in search.steps:
            if not has_time():
                return None
        del self._searches[key]
        return search.indexes

    def _overflow(self, sizes: Sequence[int], rules: QueueRules, waiting: int) -> Overflow | None:
        """Returns None if records of these sizes fit behind the `waiting` ones. That count is
        negative if consumers have credit to spare."""
        room = sys.maxsize if rules.length_max is None else rules.length_max - waiting
        fitting = max(0, min(room, len(sizes)))
        refused = len(sizes)
        if rules.length_bytes_max is not None and fitting:
            room_bytes = rules.length_bytes_max
            if waiting > 0:
                room_bytes -= self._bytes.total + sum(one.body_bytes for one in self._admitted)
                room_bytes -= self._unstable.total
            for index in range(max(0, -waiting), fitting):
                if sizes[index] > room_bytes:
                    fitting = index
                    break
                room_bytes -= sizes[index]
            if not fitting:  # A smaller record behind them may still fit.
                refused = next((n for n, size in enumerate(sizes) if size <= room_bytes), refused)
        if fitting == len(sizes):
            return None
        return Overflow(fitting, 0 if fitting else refused)


def _with_room_for_one(rules: QueueRules, body_bytes: int) -> QueueRules:
    """As in RabbitMQ, a quorum queue refuses dead letters only when it exceeds its limit. In a
    retry loop, a dead letter would otherwise wait for the room that it takes itself."""
    if rules.length_max is not None:
        rules = replace(rules, length_max=rules.length_max + 1)
    if rules.length_bytes_max is not None:
        rules = replace(rules, length_bytes_max=rules.length_bytes_max + body_bytes)
    return rules


def _find_ready(append: Append, settings: QueueSettings, indexes: list[int]) -> Steps[None]:
    """Adds to `indexes` the records that are due, unexpired and pass the queue's filters."""
    now_ms = append.stamp.wall_time_ms
    pattern = settings.subject_filter
    for index, record in enumerate(records_in(append)):
        is_due = (record.deliver_at_ms or now_ms + record.delay_ms) <= now_ms
        is_expired = 0 < record.expires_at_ms <= now_ms
        if (
            is_due
            and not is_expired
            and (not pattern or matches_subject(pattern, record.subject))
            and (yield from predicate_steps(settings.filter, settings.selector, record))
        ):
            indexes.append(index)
        yield


def _among(overflow: Overflow | None, indexes: Sequence[int]) -> Overflow | None:
    """Applies the overflow of the records at these indexes to their batch, whose others all fit."""
    if overflow is None:
        return None
    if fitting := indexes[overflow.fitting]:
        return Overflow(fitting, 0)
    # Only the unbroken sequence of ready records at the start of the batch is refused.
    refused = sum(index == n for n, index in enumerate(indexes[: overflow.refused]))
    return Overflow(0, refused)


def _is_stored(store: PartitionStore, append: Append) -> bool:
    """Returns whether the machine will answer the append as a repeat."""
    machine = store.machine
    dedup_id = append.dedup_id
    if dedup_id and machine.dedup.find(dedup_id, machine.settings, machine.log_time_ms):
        return True
    if append.producer is None:
        return False
    if (ref := append.transaction) is not None:
        if machine.transactions.check(ref) is not None:
            return True  # It is late, and takes no room either.
        if append.producer.rules is SequenceRules.BATCH_NUMBERS:
            return bool(machine.transactions.repeated_batch(ref, append.producer.base_sequence))
    answer = machine.producers.check(append.producer, append.record_count)
    return isinstance(answer, Appended) or (answer is not None and answer.already_stored)

"""Groups records that cannot simply be leased in offset order into waiting rows.

A waiting row holds records that share their priority, due time and tenant. Bit n of its `bits`
stands for the offset `base_offset + n`.

`scan_ahead` searches the batches after the queue's cursor for those that need rows. `classify` then
applies the queue's filters at the cursor, and returns Sorting commands, from which the state
machine creates the rows. Records that are not due share a *deferred* row, until `promote`
classifies them (delay.py).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from node.base.filters.cel import record_filter
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import Selector, compile_selector
from node.base.records.ingest import FEATURES, SCHEDULED
from node.base.work.steps import Steps
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.delay import wall_times_ms
from node.delivery.queue.scheduling.expiry import OWN_TIMES, expiries_ms
from node.delivery.queue.scheduling.open_rows import ROW_OFFSETS_MAX, OpenRows
from node.delivery.queue.scheduling.ready_rows import tenants_of
from node.delivery.queue.scheduling.terms import priorities_of, priority_max, priority_range
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.log.redis_streams.index import row_ids
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import bits_at, offsets_of, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.partition.queues.update import RecordGroup, Sorting
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.fetching import remote_blocks, until_miss
from node.store.replica.rows import row_columns, row_features
from node.store.storage.record_index import RecordRow

_SORTINGS_MAX = 16  # in one update
KEYED_RECORDS_MAX = 4_000  # in one update, since the key index checks its limit only between two
_HANDOVER_MS = 500  # for a record to reach the consumer that was ready for it
_ATTRIBUTES = FEATURES["priority"] | FEATURES["ttl"]
_ANY_EXPIRY = -1  # in the key of records that expire at different times


class SchedulingKey(NamedTuple):
    """Holds the attributes that the records of a waiting row share."""

    priority: int = 0
    due_at_ms: int = 0
    expires_at_ms: int = 0
    tenant: int = 0


_PLAIN = SchedulingKey()
_DEFERRED = SchedulingKey(due_at_ms=-1)


@dataclass(slots=True)
class Classification:
    """Collects records by scheduling key. Bit 0 stands for the offset `first`."""

    first: int
    count: int = 0
    groups: dict[SchedulingKey, int] = field(default_factory=dict)
    earliest_expiries_ms: dict[SchedulingKey, int] = field(default_factory=dict)
    unwanted_bits: int = 0
    deferred_until_ms: int = 0

    def add(self, key: SchedulingKey, bits: int, expires_at_ms: int = 0) -> None:
        self.groups[key] = self.groups.get(key, 0) | bits
        if expires_at_ms:
            earliest_ms = self.earliest_expiries_ms.get(key, expires_at_ms)
            self.earliest_expiries_ms[key] = min(earliest_ms, expires_at_ms)


def needs_classification(batch_features: int, settings: QueueSettings) -> bool:
    """Returns whether a batch with these features may have to pass through waiting rows."""
    return bool(
        batch_features & (SCHEDULED | ADDRESSED)
        or examines_records(settings)
        or settings.tenant_header
        or (settings.rules is not None and settings.rules.needs_rows)
    )


def examines_records(settings: QueueSettings) -> bool:
    """Returns whether the content of each record decides whether it may be leased."""
    return bool(
        settings.subject_filter or settings.filter or settings.selector or settings.ordered_by_key
    )


class Classifier:
    """Builds the Sorting commands of one queue. Its reads raise CorruptRow or CorruptEntry.

    The last batches of the backlog stay unclassified if their records differ in nothing. They are
    *plain*, and have the priority `plain_priority`.
    """

    def __init__(
        self, queue: Queue, reader: BatchReader, settings: QueueSettings, groups: GroupKeys
    ) -> None:
        self.plain_priority = 0
        self._groups = groups
        self._queue = queue
        self._reader = reader
        self._settings = settings
        self._handover_ends_ms = 0  # the latest expiry that was postponed for a consumer
        self._selector: Selector | None = None
        self._scanned_to = 0
        # A filter evaluation that a time slice has interrupted: ((offset, filter), its steps).
        self._deciding: tuple[tuple[int, str], Steps[bool]] | None = None
        self._promised = 0  # see `classify`
        self._scheduled_end = 0  # Even plain records below this offset are classified.
        self._prioritized_end = 0  # the end of the last batch seen with priorities
        self._addressed_end = 0  # the end of the last redriven batch seen
        self._open_rows = OpenRows(queue.waiting)
        if settings.subject_filter:
            reader.subjects.add(settings.subject_filter)

    def configure(self, settings: QueueSettings) -> None:
        if settings.subject_filter != self._settings.subject_filter:
            self.close()
            if settings.subject_filter:
                self._reader.subjects.add(settings.subject_filter)
        if settings.rules is not self._settings.rules and settings.rules != self._settings.rules:
            self._scanned_to = 0
        self._settings = settings

    def close(self) -> None:
        if self._settings.subject_filter:
            self._reader.subjects.remove(self._settings.subject_filter)

    def track(self, row_id: int, row: Waiting, now_ms: int) -> None:
        """Notes a new row, which later records may join."""
        history = row.history
        if history.delivery_count:
            return
        due_at_ms = _DEFERRED.due_at_ms if row.due_at_ms else 0
        (expiry,) = self._expiry_keys([history.expires_at_ms], now_ms)
        key = SchedulingKey(history.priority, due_at_ms, expiry, history.tenant)
        self._open_rows.add(key, row_id, row)

    def requeue_behind(self, row: Waiting) -> int:
        """Returns the offset below which records go before a new row, or 0 if it keeps its place.

        Without a retry delay, a record whose lease always expires would starve all newer ones.
        """
        settings = self._settings
        is_immediate = settings.count_every_delivery and not settings.retry_delay_ms
        if not (is_immediate and row.history.has_just_expired):
            return 0
        if settings.message_groups or self._groups.are_seen:
            return 0  # Later records of its group would overtake it.
        end = self._reader.store.machine.stable_offset
        self.require(end)  # As plain records, the newer ones would be leased after all rows.
        return end

    def scan_ahead(self) -> bool:
        """Searches the backlog for batches that need rows. Returns whether it reached the end."""
        if self._is_always_needed:
            return True
        has_time = self._reader.budget.time_slice()
        if not self._skip_plain_blocks(has_time):
            return False
        store = self._reader.store
        start = max(self._scanned_to, self._queue.cursor)
        # With consumers, reading even plain rows is useful, because it caches them for the leases.
        if start in store.plain_offsets and not (self.plain_priority or self._queue.sessions):
            self._scanned_to = min(store.plain_offsets.stop, store.machine.stable_offset)
            start = max(start, self._scanned_to)
        for stored in self._reader.scan(start):
            self._scanned_to = stored.next_offset
            if (priority := self._shared_priority(stored)) is None:
                self.require(stored.next_offset)
            elif priority != self.plain_priority:
                self.require(stored.base_offset)
                self.plain_priority = priority
            if row_features(stored) & ADDRESSED:
                self._addressed_end = stored.next_offset
                if not self._is_addressee(stored):  # It counts as backlog until it is classified.
                    self.require(stored.next_offset)
            if not has_time():
                return False
        return True

    def _skip_plain_blocks(self, has_time: Callable[[], bool]) -> bool:
        """Scans offloaded batches by their summaries. Returns False if the time has run out."""
        offset = max(self._scanned_to, self._queue.cursor)
        store = self._reader.store
        if offset >= store.machine.local_offset:
            return True
        for block in remote_blocks(store, offset):
            if block.features & (SCHEDULED | ADDRESSED):
                break
            if self.plain_priority:
                self.require(max(offset, block.base_offset))
                self.plain_priority = 0
            self._scanned_to = block.next_offset
            if not has_time():
                return False
        return True

    def _shared_priority(self, stored: RecordRow) -> int | None:
        """Returns the priority of all records of the batch, or None if the batch needs rows."""
        batch_features = row_features(stored)
        if not batch_features & SCHEDULED:
            return 0
        if batch_features & OWN_TIMES:
            return None
        lowest, highest = priority_range(batch_features, row_columns(stored), self._settings)
        self._prioritized_end = max(self._prioritized_end, stored.next_offset)
        return highest if lowest == highest else None

    def require_all_but_plain(self) -> None:
        """Schedules the classification of all scanned batches that `needs_classification`."""
        is_any = needs_classification(0, self._settings)
        self.require(self._reader.store.machine.stable_offset if is_any else self._prioritized_end)

    def require(self, end: int) -> None:
        """Schedules the classification of all records below `end`, even plain ones."""
        self._scheduled_end = max(self._scheduled_end, end)

    def confirm_plain_ahead(self) -> bool:
        """Scans ahead. Returns True if every offset from the cursor on holds a ready record."""
        queue = self._queue
        end = self._reader.store.machine.stable_offset
        if queue.backlog_records(end) - queue.waiting_records < end - queue.cursor:
            return False  # Some were cancelled or compacted.
        if queue.cursor == end:
            return True
        is_scanned = self.scan_ahead()
        return is_scanned and not (
            self.is_needed_at(queue.cursor) or queue.cursor < self._addressed_end
        )

    @property
    def has_priorities_ahead(self) -> bool:
        """Whether scanned batches with priorities are yet to be classified."""
        return self._queue.cursor < min(self._scheduled_end, self._prioritized_end)

    def is_needed_at(self, offset: int) -> bool:
        """Returns whether even a plain batch is classified there, to reach a scheduled one."""
        return offset < self._scheduled_end or self._is_always_needed

    @property
    def _is_always_needed(self) -> bool:
        """Whether every record needs a row, because the queue examines it or gives it a tenant
        or a TTL. Only a row can expire."""
        return examines_records(self._settings) or self._has_own_attributes

    def detect_need_for(self, stored: RecordRow) -> bool:
        """Returns whether the batch must be classified. If it has message groups, the rest of
        the backlog is marked for classification too."""
        if row_features(stored) & ADDRESSED or self.is_needed_at(stored.base_offset):
            return True
        if self._shared_priority(stored) != self.plain_priority:
            return True
        is_grouped = self._groups.detect_in(stored)
        if is_grouped:
            # Batches with and without keys may alternate, and each change would end an update.
            self.require(self._reader.store.machine.stable_offset)
        return is_grouped

    def classify(self, now_ms: int, promised: int = 0) -> list[Sorting]:
        """Classifies the records at the queue's cursor for one time slice.

        Consumers were ready for the first `promised` records, so those do not expire on the way.
        """
        self._promised = promised
        position = self._queue.cursor
        has_time = self._reader.budget.time_slice()
        keyed_end = position + KEYED_RECORDS_MAX if self._settings.ordered_by_key else inf
        spans = [Classification(position)]
        machine = self._reader.store.machine
        for stored in until_miss(self._needed_from(position)):
            position = max(position, stored.base_offset)  # the cursor skips holes too
            while (position := machine.compacted.skip(position)) < stored.next_offset:
                last = spans[-1]
                count = min(stored.next_offset - position, ROW_OFFSETS_MAX)
                gap = position - last.first - last.count
                is_hole = gap and not machine.compacted
                if is_hole or last.count + gap + count > ROW_OFFSETS_MAX:
                    last = Classification(position)
                    spans.append(last)
                else:  # one command may span the gaps of compaction, which can be very many
                    last.unwanted_bits |= range_bits(last.count, gap)
                    last.count += gap
                wanted, count = self._filter(stored, position - stored.base_offset, count)
                wanted &= ~machine.compacted.bits(position, count)
                last.unwanted_bits |= (range_bits(0, count) ^ wanted) << last.count
                if wanted:
                    self._group(last, stored, wanted << last.count, now_ms)
                last.count += count
                position += count
                is_full = len(spans) >= _SORTINGS_MAX or position >= keyed_end
                if is_full or not has_time():
                    return [self._sorting(span, now_ms) for span in spans if span.count]
        return [self._sorting(span, now_ms) for span in spans if span.count]

    def classify_unread(self, now_ms: int) -> list[Sorting]:
        """Classifies the offloaded block at the cursor, if its summary shows that it is plain."""
        queue = self._queue
        store = self._reader.store
        first = queue.cursor
        machine = store.machine
        block = next(remote_blocks(store, first), None)
        differing = (SCHEDULED if priority_max(self._settings) else OWN_TIMES) | ADDRESSED
        if block is None or block.base_offset > first or block.features & differing:
            return []
        if self._is_always_needed or (queue.group is not None and queue.group.last_id):
            return []
        end = min(block.next_offset, first + ROW_OFFSETS_MAX, machine.stable_offset)
        end = min([end, *(hole.first_offset for hole in machine.holes.within(first, end))])
        if end <= first:
            return []
        span = Classification(first, end - first)
        span.unwanted_bits = machine.compacted.bits(first, span.count)
        if wanted := range_bits(0, span.count) ^ span.unwanted_bits:
            self._add_plain(span, wanted)
        return [self._sorting(span, now_ms)]

    def _needed_from(self, offset: int) -> Iterator[RecordRow]:
        """Yields the next batches to classify. An offloaded one is loaded if its records are
        needed."""
        settings = self._settings
        is_filtered = settings.subject_filter or settings.filter or settings.selector
        for stored in self._reader.scan(offset):
            if not self.detect_need_for(stored):
                return
            if is_filtered or settings.tenant_header:
                self._reader.load(stored)
            yield stored

    def _shares(self, row: Waiting, bits: int) -> Iterator[tuple[RecordRow, int]]:
        """Yields each batch that holds some of these records, with their bits."""
        for stored, share in self._reader.split(row.base_offset, bits):
            if self._settings.tenant_header:
                self._reader.load(stored)
            yield stored, share

    def promote(
        self, row_id: int, bits: int, rest_due_ms: int, now_ms: int, leased_rows: Container[int]
    ) -> Sorting:
        """Classifies due records of a deferred row for one time slice.

        They join none of `leased_rows`, since a range leased in this update could include them.
        """
        row = self._queue.waiting[row_id]
        has_time = self._reader.budget.time_slice()
        span = Classification(row.base_offset, bits.bit_length())
        for stored, share in until_miss(self._shares(row, bits)):
            if row_features(stored) & _ATTRIBUTES or self._has_own_attributes:
                self._group(span, stored, share, now_ms)
            else:
                self._add_plain(span, share)
            bits ^= share
            if not has_time():
                break
        sorting = self._sorting(span, now_ms, leased_rows)
        sorting.source = row_id
        sorting.source_due_at_ms = row.due_at_ms if bits else rest_due_ms
        return sorting

    def _filter(self, stored: RecordRow, first: int, count: int) -> tuple[int, int]:
        """Returns the wanted bits from offset delta `first` on, and how many records were
        examined."""
        reader = self._reader
        settings = self._settings
        wanted = range_bits(0, count)
        if row_features(stored) & ADDRESSED:  # a redriven batch bypasses its subscription's filters
            return wanted if self._is_addressee(stored) else 0, count
        if skipped := self._skipped_by_group(stored, first):
            return 0, min(count, skipped)
        if settings.subject_filter:
            matches, end = reader.match(stored, settings.subject_filter, first, first + count)
            count = end - first
            wanted = matches >> first & range_bits(0, count)
        if wanted and settings.filter:
            wanted, count = self._apply_filter(stored, first, wanted, count)
        if wanted and settings.selector:
            wanted, count = self._apply_selector(stored, first, wanted, count)
        return wanted, count

    def _is_addressee(self, stored: RecordRow) -> bool:
        """Returns whether a redriven batch is meant for this queue."""
        named = self._reader.columns(stored).subscription_id
        return self._reader.store.machine.mirror.addressee(named) == self._queue.subscription_id

    def _apply_selector(
        self, stored: RecordRow, first: int, wanted: int, count: int
    ) -> tuple[int, int]:
        """Narrows the result of `_filter` by the JMS selector, for one time slice."""
        text = self._settings.selector
        records = self._reader.records(stored)
        has_time = self._reader.budget.time_slice()
        if self._selector is None or self._selector.text != text:
            self._selector = compile_selector(text)
        for delta in offsets_of(0, wanted):
            values = selector_lookup(records[first + delta])
            if not self._selector.selects(values):
                wanted ^= 1 << delta
            if not has_time():
                return wanted & range_bits(0, delta + 1), delta + 1
        return wanted, count

    def _skipped_by_group(self, stored: RecordRow, first: int) -> int:
        """Returns how many records from offset delta `first` on a Redis group does not want,
        because it was set to an id that the stream had not reached."""
        group = self._queue.group
        if group is None or not group.last_id:
            return 0
        return max(0, bisect_right(row_ids(self._reader.store, stored), group.last_id) - first)

    def _apply_filter(
        self, stored: RecordRow, first: int, wanted: int, count: int
    ) -> tuple[int, int]:
        """Narrows the result of `_filter`. A costly record may need several time slices."""
        text = self._settings.filter
        records = self._reader.records(stored)
        passes = record_filter(text)
        has_time = self._reader.budget.time_slice()
        for delta in offsets_of(0, wanted):
            key = stored.base_offset + first + delta, text
            if self._deciding is None or self._deciding[0] != key:
                self._deciding = key, passes.steps(records[first + delta])
            _, steps = self._deciding
            try:
                while True:
                    next(steps)
                    if not has_time():
                        return wanted & range_bits(0, delta), delta
            except StopIteration as verdict:
                if not verdict.value:
                    wanted ^= 1 << delta
            self._deciding = None
            if not has_time():
                return wanted & range_bits(0, delta + 1), delta + 1
        return wanted, count

    @property
    def _has_own_attributes(self) -> bool:
        """Whether the subscription gives attributes to records that have none."""
        rules = self._settings.rules
        return bool(self._settings.tenant_header or (rules and rules.message_ttl_ms is not None))

    def _add_plain(self, span: Classification, bits: int) -> None:
        span.add(_PLAIN, bits)

    def _group(self, span: Classification, stored: RecordRow, bits: int, now_ms: int) -> None:
        """Adds records of one batch under their scheduling keys."""
        if not row_features(stored) & SCHEDULED and not self._has_own_attributes:
            self._promised -= bits.bit_count()
            self._add_plain(span, bits)
            return
        shift = span.first - stored.base_offset
        deltas = offsets_of(shift, bits)
        columns = self._reader.columns(stored)
        appended_ms, times = self._reader.times(stored)
        due = wall_times_ms(appended_ms, times.deliver_at_ms, times.delay_ms, deltas)
        future = [due_ms for due_ms in due if due_ms > now_ms]
        if future:
            span.deferred_until_ms = min(span.deferred_until_ms or future[0], *future)
            deltas = [delta for delta, due_ms in zip(deltas, due, strict=True) if due_ms <= now_ms]
            span.add(_DEFERRED, bits ^ bits_at([n - shift for n in deltas], bits.bit_length()))
        times_ms = self._expiries_ms(stored, deltas, now_ms)
        keys = zip(
            priorities_of(columns, deltas, self._settings),
            self._expiry_keys(times_ms, now_ms),
            self._tenants(stored, deltas),
            strict=True,
        )
        groups: dict[tuple[int, int, int], int] = {}
        earliest_ms: dict[tuple[int, int, int], int] = {}
        for delta, key, at_ms in zip(deltas, keys, times_ms, strict=True):
            if at_ms and (key not in earliest_ms or at_ms < earliest_ms[key]):
                earliest_ms[key] = at_ms
            groups[key] = groups.get(key, 0) | (1 << (delta - shift))
        for key, group_bits in groups.items():
            priority, expiry, tenant = key
            due_now = SchedulingKey(priority, 0, expiry, tenant)
            span.add(due_now, group_bits, earliest_ms.get(key, 0))

    def _expiries_ms(self, stored: RecordRow, deltas: Sequence[int], now_ms: int) -> list[int]:
        times = expiries_ms(self._reader, stored, deltas, self._settings.rules)
        if self._settings.rules is None:
            return times
        for n in range(min(self._promised, len(times))):
            if 0 < times[n] <= now_ms + _HANDOVER_MS:
                times[n] = self._handover_ends_ms = now_ms + _HANDOVER_MS
        self._promised -= len(times)
        return times

    def _expiry_keys(self, times_ms: list[int], now_ms: int) -> list[int]:
        """Returns what stands for each expiry in a key. Only its row remembers that an expiry was
        postponed, so no record that expires earlier may join that row."""
        ends_ms = self._handover_ends_ms
        return [ms if not ms or now_ms < ms <= ends_ms else _ANY_EXPIRY for ms in times_ms]

    def _tenants(self, stored: RecordRow, deltas: Sequence[int]) -> Sequence[int]:
        if not deltas or not self._settings.tenant_header:
            return bytes(len(deltas))
        return tenants_of(self._reader.records_at(stored, deltas), self._settings.tenant_header)

    def _sorting(self, span: Classification, now_ms: int, closed: Container[int] = ()) -> Sorting:
        """Builds the command. Records join an existing row where they can, unless it is
        `closed`."""
        groups = [RecordGroup(span.unwanted_bits, is_unwanted=True)] if span.unwanted_bits else []
        for key, bits in span.groups.items():
            expires_at_ms = span.earliest_expiries_ms.get(key, 0)
            group = RecordGroup(bits, key.priority, key.due_at_ms, expires_at_ms)
            group.tenant = key.tenant
            if key == _DEFERRED:
                group.due_at_ms = span.deferred_until_ms
                group.is_deferred = True
            # A row with a shared due time may have a timetable by now, which is not read again.
            if not 0 < key.due_at_ms <= now_ms:
                row_id = self._open_rows.find(key, span.first, span.count)
                group.joins = 0 if row_id in closed else row_id
            groups.append(group)
        return Sorting(span.first, span.count, tuple(groups))

"""Groups records that cannot simply be leased in offset order into waiting rows.

A row for each record would make a deep backlog too large to replicate. A waiting row therefore
holds all nearby records that share their priority and tenant. Bit n of its `bits` stands for the
offset `base_offset + n`. For example, a batch at the cursor is classified like this:

    offset   record                       result
    100      plain                        row A
    101      rejected by the filter       settled, in no row
    102      priority 5                   row B
    103      priority 5, due in 1 min     row C, which is *deferred*
    104      plain, due in 2 min          row C
    105      plain                        row A

Records that are not due share a deferred row, whatever their attributes. After a minute, `promote`
moves offset 103 to a row like B (delay.py). Lookahead decides which batches are classified at all.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from math import inf

from node.base.records.ingest import FEATURES, SCHEDULED
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.delay import wall_times_ms
from node.delivery.queue.scheduling.expiry import OWN_TIMES, expiries_ms
from node.delivery.queue.scheduling.lookahead import Lookahead, adds_attributes
from node.delivery.queue.scheduling.open_rows import ROW_OFFSETS_MAX, OpenRows
from node.delivery.queue.scheduling.promised import Handover
from node.delivery.queue.scheduling.ready_rows import tenants_of
from node.delivery.queue.scheduling.record_filters import RecordFilters
from node.delivery.queue.scheduling.sorting_builder import PLAIN, RowKey, SortingBuilder
from node.delivery.queue.scheduling.terms import priorities_of, priority_max
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import bits_at, offsets_of, range_bits
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.partition.queues.update import Sorting
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.fetching import remote_blocks, until_miss
from node.store.replica.rows import row_features
from node.store.storage.record_index import RecordRow
from node.v1.command_pb2 import Columns

_SORTINGS_MAX = 16  # in one update
KEYED_RECORDS_MAX = 4_000  # in one update, since the key index checks its limit only between two
_ATTRIBUTES = FEATURES["priority"] | FEATURES["ttl"]


class Classifier:
    """Builds the Sorting commands of one queue. Its reads raise as BatchReader's."""

    def __init__(
        self, queue: Queue, reader: BatchReader, settings: QueueSettings, lookahead: Lookahead
    ) -> None:
        self._queue = queue
        self._reader = reader
        self._settings = settings
        self._lookahead = lookahead
        self._filters = RecordFilters(queue, reader, settings)
        self._handover = Handover()
        self._open_rows = OpenRows(queue.waiting)

    def configure(self, settings: QueueSettings) -> None:
        if settings is not self._settings:
            self._settings = settings
            self._filters.configure(settings)
            self._lookahead.configure(settings)

    def close(self) -> None:
        self._filters.close()

    def track(self, row_id: int, row: Waiting, now_ms: int) -> None:
        """Notes a new row, which later records may join."""
        history = row.history
        if history.delivery_count:
            return
        (expiry,) = self._handover.expiry_keys([history.expires_at_ms], now_ms)
        key = RowKey(history.priority, expiry, history.tenant, is_deferred=bool(row.due_at_ms))
        self._open_rows.add(key, row_id, row)

    def classify(self, now_ms: int, promised: int = 0) -> list[Sorting]:
        """Classifies the records at the queue's cursor for one time slice.

        Consumers were ready for the first `promised` records, so those do not expire on the way.
        """
        self._handover.begin(promised)
        position = self._queue.cursor
        has_time = self._reader.budget.time_slice()
        keyed_end = position + KEYED_RECORDS_MAX if self._settings.ordered_by_key else inf
        builders = [SortingBuilder(position)]
        compacted = self._reader.store.machine.compacted
        for stored in until_miss(self._batches_from(position)):
            position = max(position, stored.base_offset)  # the cursor skips holes too
            while (position := compacted.skip(position)) < stored.next_offset:
                count = min(stored.next_offset - position, ROW_OFFSETS_MAX)
                builder = self._builder_at(builders, position, count)
                wanted, count = self._filters.select(stored, position - stored.base_offset, count)
                wanted &= ~compacted.bits(position, count)
                if bits := builder.extend(count, wanted):
                    self._add(builder, stored, bits, now_ms)
                position += count
                is_full = len(builders) >= _SORTINGS_MAX or position >= keyed_end
                if is_full or not has_time():
                    return self._build(builders)
        return self._build(builders)

    def _batches_from(self, offset: int) -> Iterator[RecordRow]:
        """Yields the next batches to classify. An offloaded one is loaded if its records are
        needed."""
        settings = self._settings
        is_filtered = settings.subject_filter or settings.filter or settings.selector
        for stored in self._reader.scan(offset):
            if not self._lookahead.examine(stored):
                return
            if is_filtered or settings.tenant_header:
                self._reader.load(stored)
            yield stored

    def _builder_at(
        self, builders: list[SortingBuilder], position: int, count: int
    ) -> SortingBuilder:
        """Returns a builder that ends at `position` and has room for `count` more offsets. That is
        the last one if possible, and otherwise a new one, which is added to the list."""
        last = builders[-1]
        gap = position - last.first - last.count
        # One command may span the gaps of compaction, which can be very many, but not a hole.
        is_hole = gap and not self._reader.store.machine.compacted
        if is_hole or last.count + gap + count > ROW_OFFSETS_MAX:
            builders.append(SortingBuilder(position))
        elif gap:
            last.extend(gap, wanted=0)
        return builders[-1]

    def _build(self, builders: list[SortingBuilder]) -> list[Sorting]:
        return [builder.build(self._open_rows) for builder in builders if builder.count]

    def classify_unread(self) -> list[Sorting]:
        """Classifies the offloaded block at the cursor, if its summary shows that it is plain."""
        queue = self._queue
        store = self._reader.store
        first = queue.cursor
        machine = store.machine
        block = next(remote_blocks(store, first), None)
        differing = (SCHEDULED if priority_max(self._settings) else OWN_TIMES) | ADDRESSED
        if block is None or block.base_offset > first or block.features & differing:
            return []
        skips_to_id = queue.group is not None and queue.group.last_id  # See RecordFilters.
        if self._lookahead.requires_every_record or skips_to_id:
            return []
        end = min(block.next_offset, first + ROW_OFFSETS_MAX, machine.stable_offset)
        end = min([end, *(hole.first_offset for hole in machine.holes.within(first, end))])
        if end <= first:
            return []
        count = end - first
        builder = SortingBuilder(first)
        wanted = range_bits(0, count) ^ machine.compacted.bits(first, count)
        if bits := builder.extend(count, wanted):
            builder.add(PLAIN, bits)
        return [builder.build(self._open_rows)]

    def promote(
        self, row_id: int, bits: int, rest_due_ms: int, now_ms: int, leased_rows: Container[int]
    ) -> Sorting:
        """Classifies due records of a deferred row for one time slice.

        They join none of `leased_rows`, since a range leased in this update could include them.
        """
        row = self._queue.waiting[row_id]
        has_time = self._reader.budget.time_slice()
        builder = SortingBuilder(row.base_offset, bits.bit_length())
        for stored, share in until_miss(self._batches_of(row, bits)):
            if row_features(stored) & _ATTRIBUTES or adds_attributes(self._settings):
                self._add(builder, stored, share, now_ms)
            else:
                builder.add(PLAIN, share)
            bits ^= share
            if not has_time():
                break
        sorting = builder.build(self._open_rows, closed=leased_rows)
        sorting.source = row_id
        sorting.source_due_at_ms = row.due_at_ms if bits else rest_due_ms
        return sorting

    def _batches_of(self, row: Waiting, bits: int) -> Iterator[tuple[RecordRow, int]]:
        """Yields each batch that holds some of these records, with their bits."""
        for stored, share in self._reader.split(row.base_offset, bits):
            if self._settings.tenant_header:
                self._reader.load(stored)
            yield stored, share

    def _add(self, builder: SortingBuilder, stored: RecordRow, bits: int, now_ms: int) -> None:
        """Adds records of one batch, given as bits of the builder, under the keys of their rows."""
        if not (row_features(stored) & SCHEDULED or adds_attributes(self._settings)):
            self._handover.pass_over(bits.bit_count())
            builder.add(PLAIN, bits)
            return
        # The batch's columns are indexed by offset delta, which is a bit's number plus `shift`.
        shift = builder.first - stored.base_offset
        deltas = offsets_of(shift, bits)
        columns = self._reader.columns(stored)
        appended_ms, times = self._reader.times(stored)
        due = wall_times_ms(appended_ms, times.deliver_at_ms, times.delay_ms, deltas)
        if future := [due_ms for due_ms in due if due_ms > now_ms]:
            deltas = [delta for delta, due_ms in zip(deltas, due, strict=True) if due_ms <= now_ms]
            due_bits = bits_at([delta - shift for delta in deltas], bits.bit_length())
            builder.defer(bits ^ due_bits, min(future))
        self._add_due(builder, stored, columns, deltas, now_ms)

    def _add_due(
        self,
        builder: SortingBuilder,
        stored: RecordRow,
        columns: Columns,
        deltas: Sequence[int],
        now_ms: int,
    ) -> None:
        rules = self._settings.rules
        times_ms = expiries_ms(self._reader, stored, deltas, rules)
        if rules is not None:
            self._handover.postpone(times_ms, now_ms)
        keys = zip(
            priorities_of(columns, deltas, self._settings),
            self._handover.expiry_keys(times_ms, now_ms),
            self._tenants(stored, deltas),
            strict=True,
        )
        # Plain tuples are collected first, because a RowKey and a call for each record cost more.
        shift = builder.first - stored.base_offset
        groups: dict[tuple[int, int | None, int], int] = {}
        earliest_ms: dict[tuple[int, int | None, int], int] = {}
        for delta, key, at_ms in zip(deltas, keys, times_ms, strict=True):
            if at_ms and (key not in earliest_ms or at_ms < earliest_ms[key]):
                earliest_ms[key] = at_ms
            groups[key] = groups.get(key, 0) | (1 << (delta - shift))
        for key, group_bits in groups.items():
            builder.add(RowKey(*key), group_bits, earliest_ms.get(key, 0))

    def _tenants(self, stored: RecordRow, deltas: Sequence[int]) -> Sequence[int]:
        if not deltas or not self._settings.tenant_header:
            return bytes(len(deltas))
        return tenants_of(self._reader.records_at(stored, deltas), self._settings.tenant_header)

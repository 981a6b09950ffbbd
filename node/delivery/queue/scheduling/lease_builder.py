"""Sizes the leases of one Raft entry and charges them to consumers.

Records come from one of three places:

- the queue's *cursor*, the first offset that it has neither leased nor set aside;
- a *waiting row*, which holds records below the cursor, such as delayed or returned ones;
- an Append that is not applied yet, which saves their consumers a Raft round.

A lease is usually five numbers in `granted`: the session, the duration, the waiting row or 0, the
first offset and the count. Scattered records of a row need a Selection instead.

`bits` and `offered` are sets of records, in which bit 0 is the row's base offset or the first
offset given. `stored` is the index row of their batch. A *reserve* holds leases that are made
before their consumer has credit (reserve.py).
"""

from __future__ import annotations

import sys
from collections import deque
from dataclasses import dataclass

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_sizes import READ_BYTES_MAX, BatchSizes, fits_whole
from node.delivery.queue.scheduling.consumers import ConsumerSelector
from node.delivery.queue.scheduling.lease_ahead import AHEAD_RECORDS_MAX
from node.delivery.queue.scheduling.reserve import Reserve
from node.delivery.queue.scheduling.terms import NO_TERMS, LeaseTerms
from node.partition.offset_bits import first_bit, inclusive_ranges, lowest, range_bits
from node.partition.queues.rows import Waiting, within
from node.partition.queues.update import Eviction, GrantsAhead, Selection
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.storage.record_index import RecordRow

LEASES_MAX = 256  # for one queue in one entry
_CURSOR = 0  # stands in `granted` in place of a waiting row


@dataclass(eq=False)
class LeaseBuilder:
    """Collects the `granted` and `selected` columns of a QueueUpdate for the entry at `index`.

    A lease goes to the selector's current consumer and lies within one stored batch. It has at most
    that consumer's share, by weight, of the `available` records, unless the consumer takes whole
    batches. `capacity` is how many more the queue may lease.
    """

    consumers: ConsumerSelector
    sizes: BatchSizes
    settings: QueueSettings
    index: int
    capacity: int
    available: int

    def __post_init__(self) -> None:
        self.count = 0  # leases and failed attempts, up to LEASES_MAX
        self.withheld = 0  # the capacity that `restrict` has taken away
        self._is_restricted = False  # Then not even a whole batch may exceed the capacity.
        self.granted: list[int] = []
        # First offset, priority and expiry of leases at the cursor.
        self.grant_terms: list[int] = []
        self.selected: list[Selection] = []
        self.priority_min = sys.maxsize  # of the leased records
        self.taken: list[Eviction] = []  # all that was leased from waiting rows
        self.leased_rows: dict[int, None] = {}  # the ids of those rows, and of reserved ones
        # The available records per unit of weight, rounded up.
        self._share = 1
        if self.available > 1:
            self._share = -(-self.available // max(1, self.consumers.weight))
        self._given: dict[AttachedConsumer, int] = {}  # records, since `_share` was computed

    @property
    def is_full(self) -> bool:
        """Whether further leases have to wait for the next entry."""
        return self.count >= LEASES_MAX or self.sizes.read_bytes > READ_BYTES_MAX

    @property
    def is_open(self) -> bool:
        return self.capacity > 0 and bool(self.consumers) and not self.is_full

    def restrict(self, allowance: int) -> None:
        """Lowers the capacity to what a pause or a rate limit allows."""
        self.withheld = max(0, self.capacity - allowance)
        self.capacity -= self.withheld
        self._is_restricted = True

    def add_available(self, records: int) -> None:
        """Counts further records toward the consumers' shares, before the first lease."""
        self.available += records
        self._share = -(-self.available // max(1, self.consumers.weight))  # rounded up

    def records_max(self, consumer: AttachedConsumer, batch_bytes: int, batch_records: int) -> int:
        """Returns how many records of such a batch the consumer may receive."""
        by_bytes = max(1, consumer.bytes_left * batch_records // max(1, batch_bytes))
        rotation = consumer.rotation
        used = max(self._share * rotation.turn_shares, self._given.get(consumer, 0))
        rest_of_share = self._share * rotation.weight - used
        due = rest_of_share if rest_of_share > 0 else self._share
        records = min(consumer.records_left, self.capacity, due)
        if records > 0 and batch_records <= consumer.batch_records_max:
            records = min(batch_records, self.capacity) if self._is_restricted else batch_records
        return min(records, by_bytes)

    def lease_range(
        self, consumer: AttachedConsumer, first: int, count: int, size_bytes: int, terms: LeaseTerms
    ) -> None:
        """Leases records at the cursor that are known to fit."""
        self._add_terms(first, terms)
        session, lease_ms = self._charge(consumer, count, size_bytes)
        self.granted += (session, lease_ms, _CURSOR, first, count)

    def lease_new(self, stored: RecordRow, first: int, removed: int, terms: LeaseTerms) -> int:
        """Leases records at the cursor, around the `removed` ones. Returns how many offsets that
        covers, or 0 if no record is left in the batch or the first is too large."""
        offered = range_bits(0, stored.next_offset - first) ^ removed
        if not offered:
            return 0
        bits, size_bytes = self._fit(self.consumers.current, stored, first, offered)
        if bits:
            session, lease_ms = self._charge(self.consumers.current, bits.bit_count(), size_bytes)
            self.granted += (session, lease_ms, _CURSOR, first, bits.bit_length())
            self._add_terms(first, terms)
        return bits.bit_length()

    def lease_waiting(self, stored: RecordRow, row_id: int, row: Waiting, offered: int) -> int:
        """Leases the lowest offered bits of a row to the next consumer that can receive them.

        Returns the leased bits, or 0 if the first record is too large for all consumers.
        """
        for _ in range(len(self.consumers)):
            if bits := self.lease_to(self.consumers.current, stored, row_id, row, offered):
                return bits
            self.consumers.current.skip(row.base_offset + first_bit(offered))
            self.consumers.skip()
        self.count += 1  # A failed attempt counts too, which bounds the work for one entry.
        return 0

    def lease_to(
        self, consumer: AttachedConsumer, stored: RecordRow, row_id: int, row: Waiting, offered: int
    ) -> int:
        """Leases as many of the lowest offered bits as the consumer can take, and returns them."""
        first = row.base_offset + first_bit(offered)
        offered &= range_bits(0, stored.next_offset - row.base_offset)
        bits, size_bytes = self._fit(consumer, stored, row.base_offset, offered)
        if not bits:
            return 0
        session, lease_ms = self._charge(consumer, bits.bit_count(), size_bytes)
        self.leased_rows[row_id] = None
        self.taken.append(Eviction(row_id, bits))
        self.priority_min = min(self.priority_min, row.history.priority)
        count = row.base_offset + bits.bit_length() - first
        # Ranges are cheaper, but are applied before selections and must not overtake them.
        if not self.selected and within(row, first, count) == bits:
            self.granted += (session, lease_ms, row_id, first, count)
        else:
            self.selected.append(Selection(session, lease_ms, row_id, bits))
        return bits

    def lease_requeued(self, stored: RecordRow, row_id: int, row: Waiting) -> int:
        """Leases from a row that this entry creates (requeues.py), and returns the bits left."""
        rest = row.bits
        while rest and self.is_open:
            consumer = self.consumers.current
            bits, size_bytes = self._fit(consumer, stored, row.base_offset, rest)
            if not bits:
                break
            session, lease_ms = self._charge(consumer, bits.bit_count(), size_bytes)
            first = row.base_offset + first_bit(bits)
            self.granted += (session, lease_ms, row_id, first, bits.bit_count())
            self.priority_min = min(self.priority_min, row.history.priority)
            rest ^= bits
        return rest

    def lease_reserves(
        self,
        reserves: deque[tuple[Reserve, AttachedConsumer]],
        stored: RecordRow,
        source: int,
        base_offset: int,
        offered: int,
        priority: int,
    ) -> int:
        """Leases the lowest offered bits to the reserves in turn, one record each, and returns
        them. `source` is their waiting row, or 0. Reserves that can take no more are removed."""
        record_bytes: dict[Reserve, int] = {}
        rest = offered
        # The last of the queue's capacity is left to consumers that have credit.
        while rest and reserves and self.capacity > AHEAD_RECORDS_MAX and self.count < LEASES_MAX:
            reserve, consumer = reserves[0]
            if reserve not in record_bytes:
                self.sizes.load(stored)
                batch_bytes = self.sizes.whole(stored, consumer.limits)
                if not fits_whole(batch_bytes, stored.record_count, consumer.limits):
                    reserves.popleft()
                    continue
                record_bytes[reserve] = batch_bytes // stored.record_count
            offset = base_offset + first_bit(rest)
            rest &= rest - 1  # clears the lowest bit
            reserve.proposed[offset] = record_bytes[reserve]
            self.granted += (reserve.session, 0, source, offset, 1)
            self.priority_min = min(self.priority_min, priority)
            if source:
                self.leased_rows[source] = None
            elif priority:
                self._add_terms(offset, LeaseTerms(priority))
            self.capacity -= 1
            self.count += 1
            if reserve.missing > 0:
                reserves.rotate(-1)
            else:
                reserves.popleft()
        return offered ^ rest

    def _add_terms(self, first: int, terms: LeaseTerms) -> None:
        self.priority_min = min(self.priority_min, terms.priority)
        if terms != NO_TERMS:
            self.grant_terms += (first, *terms)

    def _fit(
        self, consumer: AttachedConsumer, stored: RecordRow, base_offset: int, bits: int
    ) -> tuple[int, int]:
        """Returns the lowest bits that the consumer can receive, and their size."""
        limits = consumer.limits
        self.sizes.load(stored)
        batch_bytes = self.sizes.whole(stored, limits)
        count = self.records_max(consumer, batch_bytes, stored.record_count)
        if fits_whole(batch_bytes, stored.record_count, limits):
            bits = lowest(bits, count)
        else:
            first, last = next(inclusive_ranges(base_offset, bits))
            count = self.sizes.fitting(stored, first, min(count, last - first + 1), limits)
            bits = range_bits(first - base_offset, count)
        return bits, bits.bit_count() * batch_bytes // stored.record_count

    def _charge(self, consumer: AttachedConsumer, records: int, size_bytes: int) -> tuple[int, int]:
        """Spends the consumer's credit. Returns its session number and the lease's duration."""
        shares = -(-records // self._share)  # rounded up
        self.consumers.charge(consumer, self.index, records, size_bytes, shares)
        if self._share > 1:
            self._given[consumer] = self._given.get(consumer, 0) + records
            self.available -= records
            self._pass_over_served()
        self.capacity -= records
        self.count += 1
        session = consumer.session
        lease_ms = session.lease_ms if session.HasField("lease_ms") else self.settings.lease_ms
        # The node of a pushed consumer applies the timeout, because it must tell the client.
        timeout_ms = self.settings.ack_timeout_ms
        if timeout_ms and not consumer.is_shared:
            lease_ms = min(lease_ms or timeout_ms, timeout_ms)
        return consumer.number, lease_ms

    def _pass_over_served(self) -> None:
        """Moves on to a consumer that lacks part of its share, as batches differ in size. If there
        is none, it divides the records for which others had no credit."""
        if self.available <= 0 or not self.consumers:
            return
        if not self.consumers.rotate_to(self._lacks_share):
            self._share = -(-self.available // self.consumers.weight)  # rounded up
            self._given.clear()

    def _lacks_share(self, consumer: AttachedConsumer) -> bool:
        return self._given.get(consumer, 0) < self._share * consumer.rotation.weight


@dataclass(slots=True)
class ProposedAppend:
    """Describes the Append in the entry at `index`."""

    index: int
    record_count: int
    size_bytes: int
    terms: LeaseTerms | None  # None if it needs classification, or is in a transaction
    decompressed_bytes: int | None  # None if no consumer needed to know
    granted_records: int = 0  # leased by the Append itself
    granted_leases: int = 0

    def lease(self, leases: LeaseBuilder, base_offset: int, position: int) -> int:
        """Leases records from `position` on, and returns the position after them."""
        end = base_offset + self.record_count
        while self.terms is not None and position < end and leases.is_open:
            consumer = leases.consumers.current
            limits = consumer.limits
            size = self.size_bytes if limits.accepts_zstd else self.decompressed_bytes
            if size is None or not fits_whole(size, self.record_count, limits):
                break
            count = min(end - position, leases.records_max(consumer, size, self.record_count))
            size_bytes = count * size // self.record_count
            leases.lease_range(consumer, position, count, size_bytes, self.terms)
            position += count
        return position


class PendingAppends:
    """Tracks the proposed appends of a partition for one queue.

    `is_caught_up` means that proposed entries lease every record before the next Append.
    """

    def __init__(self) -> None:
        self.is_caught_up = False
        self._appends: deque[ProposedAppend] = deque()

    @property
    def records(self) -> int:
        return sum(append.record_count for append in self._appends)

    @property
    def leases(self) -> int:
        return sum(append.granted_leases for append in self._appends)

    def add(self, append: ProposedAppend) -> None:
        self._appends.append(append)
        self.is_caught_up = append.granted_records == append.record_count

    def prune(self, applied_index: int, next_index: int) -> None:
        """Forgets applied appends, and a rejected one whose index the next entry reuses."""
        appends = self._appends
        while appends and appends[0].index <= applied_index:
            appends.popleft()
        while appends and appends[-1].index >= next_index:
            appends.pop()

    def lease_ahead(self, leases: LeaseBuilder, cursor: int, end: int) -> GrantsAhead | None:
        """Leases records that will follow the partition's `end` when this update is applied.

        Otherwise a loaded queue would always have a backlog, and no Append could carry leases.
        """
        before = len(leases.granted)
        base_offset = end  # where the next pending Append will begin
        position = end  # the first offset that is not leased
        are_grants_valid = cursor == end  # an Append's own leases must begin at the cursor
        for append in self._appends:
            if are_grants_valid:
                position += append.granted_records
            if position < base_offset + append.record_count:
                are_grants_valid = False
                position = append.lease(leases, base_offset, position)
            base_offset += append.record_count
            if position < base_offset:
                break  # Part of this Append stays unleased, and later ones must not overtake it.
        else:
            self.is_caught_up = True
        # The new leases move from the builder's column to the result.
        granted = tuple(leases.granted[before:])
        del leases.granted[before:]
        return GrantsAhead(end + self.records, granted) if granted else None

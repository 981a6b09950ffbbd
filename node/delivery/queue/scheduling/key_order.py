"""Lets the records of a key be leased one at a time and in offset order.

A key is blocked while one of its records is leased or waits for a retry. A record whose
acknowledgement is prepared in a transaction counts as leased. A record that was produced with a
delay takes its place by offset when it is due, and blocks nothing before. A pull may ask for
several consecutive records of a key. If one of them returns, it is delivered again once no earlier
one is left, even while later ones are leased. All others wait until none is leased.

The index has one entry for each group: the records of one key in one waiting row, as bits. A
million consecutive records of one key are thus a few hundred entries.

The *head* of a key is its next record, and only heads and records without a key are eligible. The
index is built in time slices. It is complete below an offset, the *horizon*, and no record beyond
that becomes a head.

In an SQS FIFO queue, a delayed record blocks its key too. That matters only after the queue's delay
was lowered, so the horizon stops at such records, and they are indexed only if a head waits for it.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush, heapreplace

from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.ready_rows import EligibilityPolicy, Invalidate
from node.partition.offset_bits import first_bit, offsets_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting, within

# Classification pauses at this many groups, or at a fifth of it while records are ready.
KEY_GROUPS_MAX = 100_000
_KEYS_PER_STEP = 500

_Group = tuple[int, int, int]  # first offset, row, bits from that offset on


@dataclass(slots=True)
class _IndexedRow:
    """Describes a waiting row. A head is the next record of a key, if it may be leased."""

    base_offset: int
    includes_delayed: bool = False
    group_count: int = 0
    indexed_bits: int = 0
    keyless_bits: int = 0
    head_bits: int = 0
    head_keys: dict[int, int] = field(default_factory=dict)  # by offset


@dataclass(slots=True)
class _IndexedLease:
    """Describes a lease. `bits` are the records that still block their keys."""

    base_offset: int
    bits: int
    keys: dict[int, int | None]  # by offset

    def keyed(self, bits: int) -> list[tuple[int, int]]:
        """Returns the offset and key of each of these records that has a key."""
        offsets = offsets_of(self.base_offset, bits)
        keys = self.keys
        return [(offset, key) for offset in offsets if (key := keys.get(offset)) is not None]


class KeyOrderPolicy:
    """Tracks the next record of each key. See EligibilityPolicy.

    A key is represented by its crc32. Two keys that collide take turns, which keeps both in order.
    """

    def __init__(
        self, queue: Queue, reader: BatchReader, delay: EligibilityPolicy, invalidate: Invalidate
    ) -> None:
        self.group_count = 0  # of the rows that still exist
        self._stale_groups = 0  # of rows that are gone, for example expired behind a blocked key
        self._unswept_keys: list[int] = []
        self._queue = queue
        self._reader = reader
        self._delay = delay
        self._invalidate = invalidate
        # A heap for each key. Records that have left their row stay until they reach the top.
        self._groups: dict[int, list[_Group]] = {}
        self._rows: dict[int, _IndexedRow] = {}
        self._leases: dict[int, _IndexedLease] = {}
        # By key: the leased offsets, each with its lease id. No inner dict is empty.
        self._held: dict[int, dict[int, int]] = {}
        self._horizon = 0  # the index is complete below this offset
        self.new_leases = deque((*queue.leases, *queue.prepared))  # The owner adds later ones.
        self._new_rows: list[tuple[int, int]] = []  # heap of first unindexed offset and row
        self._former_heads: dict[int, int] = {}  # keys by offset, which save new leases a read
        self._changed_keys: deque[int] = deque()  # these may have a new head
        self._postponed: list[tuple[int, int]] = []  # heap of offset and key beyond the horizon
        self._is_fifo = False
        self._delayed_rows: dict[int, int] = {}  # by row: its first unindexed delayed record
        self._delayed_from = sys.maxsize  # in a FIFO queue, the lowest of those offsets

    def configure(self, *, is_fifo: bool) -> None:
        self._is_fifo = is_fifo

    @property
    def has_work(self) -> bool:
        has_postponed = self._postponed and not self._waits_for_delayed
        return bool(self.new_leases or self._new_rows or self._changed_keys or has_postponed)

    @property
    def _waits_for_delayed(self) -> bool:
        return bool(self._postponed) and self._postponed[0][0] >= self._delayed_from

    @property
    def is_indexing(self) -> bool:
        return bool(self._new_rows)

    def can_promote(self, *, is_starved: bool) -> bool:
        """Returns whether the index takes records that have become due. In a FIFO queue, all
        others may be waiting for them."""
        return self.group_count < KEY_GROUPS_MAX or (self._is_fifo and is_starved)

    def has_capacity(self, *, is_starved: bool) -> bool:
        """Returns whether more records should be classified."""
        groups_max = KEY_GROUPS_MAX if is_starved else KEY_GROUPS_MAX // 5
        return not self.is_indexing and self.group_count < groups_max

    def track(self, row_id: int, row: Waiting | None) -> None:
        indexed = self._rows.get(row_id)
        if indexed is not None:
            remaining = row.bits if row else 0
            if gone := indexed.head_bits & ~remaining:
                indexed.head_bits ^= gone
                offsets = offsets_of(indexed.base_offset, gone)
                keys = map(indexed.head_keys.pop, offsets)
                self._former_heads.update(zip(offsets, keys, strict=True))
        self._delayed_rows.pop(row_id, None)
        if row is None:
            if indexed is not None:
                del self._rows[row_id]
                self.group_count -= indexed.group_count
                self._stale_groups += indexed.group_count
            return
        if bits := self._unindexed(row_id, row):
            heappush(self._new_rows, (row.base_offset + first_bit(bits), row_id))
        if row.due_at_ms and (delayed := row.bits ^ self._indexable(row_id, row)):
            self._delayed_rows[row_id] = row.base_offset + first_bit(delayed)

    def eligible(self, row_id: int, _row: Waiting, /) -> int:
        indexed = self._rows.get(row_id)
        return 0 if indexed is None else indexed.head_bits | indexed.keyless_bits

    def blocker(self, key: int, offset: int) -> int | None:
        """Returns the indexed record that `offset` waits for: the leased one, or else the first."""
        for held, lease_id in self._held.get(key, {}).items():
            lease = self._queue.held_row(lease_id)
            if lease is not None and held != offset and within(lease, held, 1):
                return held
        first = offset
        for start, row_id, bits in self._groups.get(key, ()):
            if (row := self._queue.waiting.get(row_id)) is None:
                continue
            if live := bits & (row.bits >> (start - row.base_offset)):
                first = min(first, start + first_bit(live))
        return first if first < offset else None

    def holders(self, key: int) -> set[int] | None:
        """Returns the leases that hold records of the key, or None if some are not indexed."""
        if self.new_leases:
            return None
        return {
            lease_id
            for lease_id in self._held.get(key, {}).values()
            if self._queue.held_row(lease_id)
        }

    def followers(self, head_row_id: int, head: int) -> Iterator[tuple[int, int]]:
        """Yields the row and offset of the records that may join the head of a key, in order."""
        key = self._rows[head_row_id].head_keys.get(head)
        if key is None:
            return
        heap = self._groups[key]
        held_from = min(self._held.get(key, ()), default=None)
        # The key's heap is traversed in order without changing it. Each entry of the frontier is a
        # group and the position of its first child in that heap, or 0 once they have been added.
        frontier = [(*heap[0], 1)]
        while frontier and frontier[0][0] < self._horizon:
            offset, row_id, bits, child = heappop(frontier)
            if child:
                for at in range(child, min(child + 2, len(heap))):
                    heappush(frontier, (*heap[at], 2 * at + 1))
            if (row := self._queue.waiting.get(row_id)) is None:
                continue
            bits &= row.bits >> (offset - row.base_offset)
            if bits & 1 and offset > head:
                if held_from is not None and not _may_return(row, offset, held_from):
                    return
                yield row_id, offset
            if rest := bits & ~1:
                gap = first_bit(rest)
                heappush(frontier, (offset + gap, row_id, rest >> gap, 0))

    def advance(self, settled: Sequence[int], overdue_from: int | None) -> None:
        """Indexes new leases and rows, and finds new heads.

        `settled` is the column of acknowledgements that precede this update's leases in its
        command. From the offset `overdue_from` on, due records may be missing from the index.
        """
        budget = self._reader.budget
        self._horizon = 0
        self._sync_leases()
        has_time = budget.time_slice()
        while self.new_leases:
            if not has_time():
                return  # any key may still turn out to be leased
            self._index_lease(self.new_leases[0])
            self.new_leases.popleft()
        held = self._held
        former = self._former_heads.items()
        self._changed_keys += [key for offset, key in former if offset not in held.get(key, ())]
        self._former_heads.clear()
        self._release_settled(settled)
        has_time = budget.time_slice()
        while self._new_rows and has_time():
            self._index_next_row(has_time)
        horizon = sys.maxsize if overdue_from is None else overdue_from
        if self._new_rows:
            first_unindexed, _ = self._new_rows[0]
            horizon = min(horizon, first_unindexed)
        delayed_offsets = self._delayed_rows.values() if self._is_fifo else ()
        self._delayed_from = min(delayed_offsets, default=sys.maxsize)
        self._horizon = min(horizon, self._delayed_from)
        self._update_heads(self._horizon)
        if self._waits_for_delayed and self.group_count < KEY_GROUPS_MAX // 2:
            self._include_first_delayed_row()
        if self._unswept_keys or self._stale_groups > KEY_GROUPS_MAX // 5:
            self._sweep()

    def _update_heads(self, horizon: int) -> None:
        """Finds the heads of changed keys, and of those that the horizon has passed, for one time
        slice."""
        changed = self._changed_keys
        has_time = self._reader.budget.time_slice()
        while self._postponed and self._postponed[0][0] < horizon:
            _, key = heappop(self._postponed)
            changed.append(key)
        while changed and has_time():
            count = min(len(changed), _KEYS_PER_STEP)
            self._find_heads([changed.popleft() for _ in range(count)], horizon)

    def _include_first_delayed_row(self) -> None:
        """Schedules the indexing of delayed records, which then block only their own keys."""
        row_id = min(self._delayed_rows, key=self._delayed_rows.__getitem__)
        row = self._queue.waiting[row_id]
        self._rows.setdefault(row_id, _IndexedRow(row.base_offset)).includes_delayed = True
        self.track(row_id, row)

    def _sweep(self) -> None:
        """Frees stale groups for one time slice. Those of a blocked key never reach the top."""
        rows = self._rows
        self._unswept_keys = self._unswept_keys or list(self._groups)
        has_time = self._reader.budget.time_slice()
        while self._unswept_keys and has_time():
            key = self._unswept_keys.pop()
            heap = self._groups.pop(key, [])
            if kept := [group for group in heap if group[1] in rows]:
                heapify(kept)
                self._groups[key] = kept
            self._stale_groups -= len(heap) - len(kept)

    def _sync_leases(self) -> None:
        """Unblocks the keys of records that have left their leases."""
        leases = self._queue.leases
        prepared = self._queue.prepared
        for lease_id, indexed in list(self._leases.items()):
            lease = leases.get(lease_id) or prepared.get(lease_id)
            if lease is None:
                self._release(self._leases.pop(lease_id), indexed.bits)
            elif lease.bits != indexed.bits:
                self._release(indexed, indexed.bits & ~lease.bits)
                # These were released for an acknowledgement whose command was then rejected.
                for offset, key in indexed.keyed(lease.bits & ~indexed.bits):
                    self._held.setdefault(key, {})[offset] = lease_id
                    self._revoke_head(key)
                    self._changed_keys.append(key)
                indexed.bits = lease.bits

    def _release_settled(self, settled: Sequence[int]) -> None:
        """Releases the keys of acknowledgements that the state machine is certain to accept."""
        numbers = iter(settled)
        for lease_id, first, count in zip(numbers, numbers, numbers, strict=True):
            indexed = self._leases.get(lease_id)
            lease = self._queue.leases.get(lease_id)
            if indexed is not None and lease is not None:
                bits = within(lease, first, count) if count else lease.bits
                if bits.bit_count() >= count:
                    self._release(indexed, bits & indexed.bits)

    def _release(self, lease: _IndexedLease, bits: int) -> None:
        held = self._held
        keyed = lease.keyed(bits)
        lease.bits ^= bits
        for offset, key in keyed:
            del held[key][offset]
            if not held[key]:
                del held[key]
        self._changed_keys += {key: None for _, key in keyed}

    def _index_lease(self, lease_id: int) -> None:
        """Blocks the keys of a new lease."""
        queue = self._queue
        lease = queue.leases.get(lease_id) or queue.prepared.get(lease_id)
        if lease is None:
            return
        offsets = offsets_of(lease.base_offset, lease.bits)
        keys: Sequence[int | None] = list(map(self._former_heads.get, offsets))
        if None in keys:
            stored = self._reader.find(offsets[0])
            keys = self._reader.keys(stored, [offset - stored.base_offset for offset in offsets])
            if len(offsets) == 1 and keys[0] is not None:
                self._revoke_head(keys[0])  # The record may have been reclaimed behind the head.
                self._changed_keys.append(keys[0])
        by_offset = dict(zip(offsets, keys, strict=True))
        self._leases[lease_id] = _IndexedLease(lease.base_offset, lease.bits, by_offset)
        for offset, key in by_offset.items():
            if key is not None:
                self._held.setdefault(key, {})[offset] = lease_id

    def _unindexed(self, row_id: int, row: Waiting) -> int:
        """Returns the row's records that belong in the index and are not there yet."""
        bits = self._indexable(row_id, row)
        indexed = self._rows.get(row_id)
        return bits if indexed is None else bits & ~indexed.indexed_bits

    def _indexable(self, row_id: int, row: Waiting) -> int:
        """Returns the row's records that block their keys. A retry does so before it is due."""
        indexed = self._rows.get(row_id)
        if row.history.delivery_count or (indexed is not None and indexed.includes_delayed):
            return row.bits
        return row.bits & self._delay.eligible(row_id, row)

    def _index_next_row(self, has_time: Callable[[], bool]) -> None:
        _, row_id = self._new_rows[0]
        if (row := self._queue.waiting.get(row_id)) is not None:
            indexed = self._rows.setdefault(row_id, _IndexedRow(row.base_offset))
            self._invalidate(row_id)
            for stored, bits in self._reader.split(row.base_offset, self._unindexed(row_id, row)):
                deltas = offsets_of(row.base_offset - stored.base_offset, bits)
                keys = self._reader.keys(stored, deltas)
                self._index(row_id, zip(offsets_of(row.base_offset, bits), keys, strict=True))
                indexed.indexed_bits |= bits
                if not has_time() and (rest := self._unindexed(row_id, row)):
                    heapreplace(self._new_rows, (row.base_offset + first_bit(rest), row_id))
                    return
        heappop(self._new_rows)

    def _index(self, row_id: int, records: Iterable[tuple[int, int | None]]) -> None:
        """Adds records of a row, each an offset and a key, to the groups of their keys."""
        indexed = self._rows[row_id]
        groups = self._groups
        for offset, key in records:
            if key is None:
                indexed.keyless_bits |= 1 << (offset - indexed.base_offset)
                continue
            if (heap := groups.get(key)) is None:
                groups[key] = [(offset, row_id, 1)]
                self._changed_keys.append(key)
            else:
                first, last_row_id, bits = heap[-1]
                if last_row_id == row_id and first < offset:
                    heap[-1] = first, row_id, bits | (1 << (offset - first))
                    continue
                if offset <= heap[0][0]:
                    self._revoke_head(key)
                    self._changed_keys.append(key)
                heappush(heap, (offset, row_id, 1))
            self.group_count += 1
            indexed.group_count += 1

    def _revoke_head(self, key: int) -> None:
        """Makes the key's head ineligible, because another record must come first."""
        if heap := self._groups.get(key):
            offset, row_id, _ = heap[0]
            indexed = self._rows.get(row_id)
            if indexed is not None and indexed.head_keys.pop(offset, None) is not None:
                indexed.head_bits ^= 1 << (offset - indexed.base_offset)
                self._invalidate(row_id)

    def _find_heads(self, keys: Iterable[int], horizon: int) -> None:
        """Makes the first record of each key its head, if the index is complete up to there."""
        waiting = self._queue.waiting
        groups = self._groups
        held = self._held
        changed_rows: dict[int, None] = {}
        for key in keys:
            if (heap := groups.get(key)) is None:
                continue
            while heap:
                offset, row_id, bits = heap[0]
                row = waiting.get(row_id)
                if row is not None:
                    bits &= row.bits >> (offset - row.base_offset)
                if row is None or not bits:  # All records of the group have left.
                    heappop(heap)
                    if row_id in self._rows:
                        self._rows[row_id].group_count -= 1
                        self.group_count -= 1
                    else:
                        self._stale_groups -= 1
                elif not bits & 1:  # Its first record has left.
                    gap = first_bit(bits)
                    heapreplace(heap, (offset + gap, row_id, bits >> gap))
                elif key in held and not _may_return(row, offset, min(held[key])):
                    break
                elif offset >= horizon:
                    heappush(self._postponed, (offset, key))
                    break
                else:
                    indexed = self._rows[row_id]
                    indexed.head_bits |= 1 << (offset - row.base_offset)
                    indexed.head_keys[offset] = key
                    changed_rows[row_id] = None
                    break
            else:
                del groups[key]
        for row_id in changed_rows:
            self._invalidate(row_id)


def _may_return(row: Waiting, offset: int, held_from: int) -> bool:
    """Returns whether a record may be leased while those of its key from `held_from` on are."""
    return offset < held_from and row.history.delivery_count > 0

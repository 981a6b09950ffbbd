"""Which records of a queue are next if those with the same key go one at a time and in order.

A key is held while one of its records is leased or waits for a retry. A record that was produced
with a delay takes its place by offset when it is due, and holds up nothing before. Priorities have
no effect. The leader knows the keys of a bounded number of waiting records: a key with that many
holds up the others behind them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush

from node.consume.queue.scheduling.consumers import ConsumerSelector, Supply
from node.consume.queue.scheduling.granting import Granting
from node.metadata.subscription_settings import QueueSettings
from node.partition.offset_bits import runs
from node.partition.queue import Queue
from node.partition.queue_rows import Lease, Waiting
from node.partition.queue_turn import Selection
from node.records.batches import key_hashes_of
from node.records.ingest import BYTES_LIMIT
from node.replica.store import PartitionStore
from node.storage.record_index import RecordRow

# Without those whose delay goes on.
WAITING_RECORDS_MAX = 20_000
_BATCHES_READ_MAX = 64  # in one turn: a new leader reads them all, and the loop has other work
_LEASES_MAX = 256  # in one turn


class KeyOrderedGranting(Granting):
    """A key is the crc32 of its bytes: two with the same one take turns, which does no harm. A
    record without key has one of its own, below 0."""

    def __init__(self, queue: Queue, store: PartitionStore) -> None:
        super().__init__(queue, store)
        self._new: deque[int] = deque()  # ids of rows whose keys are to be found
        self._is_reading = False  # and goes on with them in the next turn
        # By key: a heap of offset and waiting row. Records that left their row stay until they come
        # first.
        self._waiting: dict[int, list[tuple[int, int]]] = {}
        # By waiting row that is not due: bits as last seen, keys.
        self._retries: dict[int, tuple[int, tuple[int, ...]]] = {}
        self._withdrawals = 0  # as many were looked at
        self._leases: dict[int, tuple[int, dict[int, int]]] = {}  # bits as last seen, keys
        self._held: set[int] = set()
        self._changed: dict[int, None] = {}  # keys whose next record may be another one
        self._next: list[tuple[int, int]] = []  # heap: offset, key
        self._chosen: list[int] = []  # keys in the turn under way
        self._refused: dict[int, int] = {}  # by key: its next record, which no consumer here took
        # Keys of records that change rows, and of whole batches, as long as rows are new.
        self._known: dict[int, int] = {}
        self._hashes: dict[int, Sequence[int | None]] = {}

    def add(self, row_id: int) -> None:
        """The queue has a new row."""
        row = self._queue.waiting.get(row_id)
        if row is not None and row.due_at_ms and not row.history.delivery_count:
            self._may_be_joined(row_id, row)
            self._due.add(row_id, row.due_at_ms)
        else:
            self._new.append(row_id)

    @property
    def next_due_at_ms(self) -> int | None:
        """The wall time at which a row is due."""
        return 1 if self._is_reading else super().next_due_at_ms

    @property
    def has_records(self) -> bool:
        """Some that may be leased now; others may be waiting for them."""
        machine = self._store.machine
        return (
            bool(self._new or self._changed or self._next or self._refused)
            or (self._queue.cursor < machine.next_offset and self._room_ahead > 0)
            or (self.next_due_at_ms or machine.wall_time_ms + 1) <= machine.wall_time_ms
        )

    def look_again(self) -> None:
        """There may be a consumer now for what was too large for the others."""
        self._changed.update(dict.fromkeys(self._refused))
        self._refused.clear()
        self._set_aside.clear()

    def decide(
        self,
        consumers: ConsumerSelector,
        wall_time_ms: int,
        settings: QueueSettings,
        *,
        index: int,
    ) -> tuple[int, ...]:
        """Nothing for the column `granted` of a QueueTurn: the leases are in `selected`."""
        self.dropped, self.sorted, self.selected = [], [], []
        self._follow_leases()
        if self._withdrawals != self._queue.withdrawals:
            self._withdrawals = self._queue.withdrawals
            self._free_keys_of(list(self._retries))
        self._read_rows(wall_time_ms)
        if self._new:
            self.supply = Supply(is_partial=True)
            return ()  # whether a key is held is not known yet
        self._sort_next(settings, wall_time_ms, records_max=self._room_ahead)
        changed, self._changed = self._changed, {}
        for key in changed:
            self._offer(key, wall_time_ms)
        self._begin(consumers, settings, waiting=len(self._next), index=index)
        self._offer_refused(wall_time_ms)
        while self._goes_on():
            if found := self._peek(wall_time_ms):
                offset, row_id = found
                self._grant_from(row_id, offset, wall_time_ms)
            elif not self._offer_refused(wall_time_ms):
                break
        records = len(self._next) if self._peek(wall_time_ms) else 0
        self.supply = Supply(max(0, min(records, self._room)), 0, bool(self.sorted))
        return ()

    def turn_ended(self) -> None:
        """It was applied, or came to nothing: new leases hold their keys again."""
        self._held.difference_update(self._chosen)
        self._changed.update(dict.fromkeys(self._chosen))
        self._chosen.clear()
        if self.expiring:
            self._free_keys_of(self.expiring)

    @property
    def _room_ahead(self) -> int:
        queue = self._queue
        return WAITING_RECORDS_MAX - (queue.waiting_records - queue.delayed_records)

    # --- keys ------------------------------------------------------------------------------------

    def _follow_leases(self) -> None:
        """Free the keys of records that are leased no more, whatever became of them."""
        for lease_id, (bits, keys) in list(self._leases.items()):
            lease = self._queue.leases.get(lease_id)
            left = 0 if lease is None else lease.bits
            if left == bits:
                continue
            gone = keys if lease is None else {n: keys[n] for n in _offsets(lease, bits ^ left)}
            self._known.update(gone)
            self._held.difference_update(gone.values())
            self._changed.update(dict.fromkeys(gone.values()))
            if lease is None:
                del self._leases[lease_id]
            else:
                self._leases[lease_id] = left, {n: keys[n] for n in _offsets(lease, left)}

    def _free_keys_of(self, row_ids: Sequence[int]) -> None:
        """Records of these rows may be gone without having been leased: cancelled, trimmed or
        expired. What they kept from being next may be so now."""
        for row_id in row_ids:
            if (retry := self._retries.get(row_id)) is None:
                continue
            (bits, keys), row = retry, self._queue.waiting.get(row_id)
            if row is None:
                del self._retries[row_id]
            elif row.bits != bits:
                self._retries[row_id] = row.bits, keys
            else:
                continue
            self._changed.update(dict.fromkeys(keys))
        for key, offset in list(self._refused.items()):
            first = self._first(key)
            if first is None or first[0] != offset:
                del self._refused[key]
                self._changed[key] = None

    def _read_rows(self, wall_time_ms: int) -> None:
        """Find the keys of new rows, and of those that are due."""
        self._is_reading = False
        for row_id in self._due.take(wall_time_ms):
            if row_id in self._retries:
                self._changed.update(dict.fromkeys(self._retries.pop(row_id)[1]))
            else:
                self._new.append(row_id)
        hashes_max = len(self._hashes) + _BATCHES_READ_MAX
        while self._new and len(self._hashes) < hashes_max:
            row_id = self._new[0]
            if (lease := self._queue.leases.get(row_id)) is not None:
                keys = self._keys(lease, lease.bits)
                self._leases[row_id] = lease.bits, keys
                self._held.update(keys.values())
            elif (row := self._queue.waiting.get(row_id)) is not None:
                self._add_waiting(row_id, row, wall_time_ms)
            self._new.popleft()
        self._is_reading = bool(self._new)
        if not self._new:
            self._known.clear()
            self._hashes.clear()

    def _add_waiting(self, row_id: int, row: Waiting, wall_time_ms: int) -> None:
        """Its records hold their keys, unless they were produced with a delay that goes on."""
        keys = self._keys(row, row.bits & ~self._due.not_due(row_id))
        for offset, key in keys.items():
            heappush(self._waiting.setdefault(key, []), (offset, row_id))
        if row.due_at_ms > wall_time_ms:
            self._retries[row_id] = row.bits, tuple(keys.values())
            self._due.add(row_id, row.due_at_ms)
        else:
            self._changed.update(dict.fromkeys(keys.values()))

    def _keys(self, row: Lease | Waiting, bits: int) -> dict[int, int]:
        """Of these records of the row, by offset."""
        keys: dict[int, int] = {}
        base_offset = 0
        hashes: Sequence[int | None] = ()
        for offset in _offsets(row, bits):
            if offset in self._known:
                keys[offset] = self._known[offset]
                continue
            if offset - base_offset >= len(hashes):
                base_offset = self._stored(offset).base_offset
                hashes = self._hashes_of(base_offset)
            key = hashes[offset - base_offset]
            keys[offset] = ~offset if key is None else key
        return keys

    def _hashes_of(self, base_offset: int) -> Sequence[int | None]:
        """Of all records of the stored batch that begins there."""
        hashes = self._hashes.get(base_offset)
        if hashes is None:
            (stored,) = self._store.read(base_offset, bytes_max=0)
            hashes = key_hashes_of(stored.batch, uncompressed_bytes_max=BYTES_LIMIT)
            self._hashes[base_offset] = hashes
        return hashes

    # --- what is next ----------------------------------------------------------------------------

    def _offer(self, key: int, wall_time_ms: int) -> None:
        """Its first record may be next, unless it has to wait or another one is leased."""
        if key not in self._held and (first := self._first(key)):
            offset, row_id = first
            is_due = self._queue.waiting[row_id].due_at_ms <= wall_time_ms
            if is_due and offset != self._refused.get(key):
                heappush(self._next, (offset, key))

    def _offer_refused(self, wall_time_ms: int) -> bool:
        """Keys whose next record was too large for others. Whether there were any."""
        keys = self._set_aside.take_for(self._takers, self._refused)
        for key in keys:
            self._refused.pop(key, None)
            self._offer(key, wall_time_ms)
        return bool(keys)

    def _first(self, key: int) -> tuple[int, int] | None:
        """The key's first record that waits, and its row."""
        records = self._waiting.get(key, [])
        while records:
            offset, row_id = records[0]
            row = self._queue.waiting.get(row_id)
            if row is not None and row.bits >> (offset - row.base_offset) & 1:
                return records[0]
            heappop(records)
        self._waiting.pop(key, None)
        return None

    def _peek(self, wall_time_ms: int) -> tuple[int, int] | None:
        """The record that is next, and its row: the first one of the heap, which may have changed
        since it was offered."""
        while self._next:
            offset, key = self._next[0]
            first = None if key in self._held else self._first(key)
            if first is not None and first[0] == offset:
                return first
            heappop(self._next)
            if first is not None:
                self._offer(key, wall_time_ms)
        return None

    def _take(self) -> None:
        """What is next is in this turn: its key counts as held."""
        offset, key = heappop(self._next)
        self._held.add(key)
        self._chosen.append(key)
        self._known[offset] = key

    def _grant_from(self, row_id: int, offset: int, wall_time_ms: int) -> None:
        """The next record, and those after it that are of the same row, as many as one consumer
        takes."""
        row = self._queue.waiting[row_id]
        if 0 < row.history.expires_at_ms <= wall_time_ms:
            self._take()
            if self.dropped[-1:] != [row_id]:
                self.dropped.append(row_id)
            return
        stored = self._stored(offset)
        if not self._finds_taker(stored, offset):
            _, key = heappop(self._next)
            self._refused[key] = offset
            self._set_aside.add(key, self._takers, offset=offset)
            return
        size = self._size(stored)
        is_part = self.sizes.fits_whole(stored, self._takers.current.taken)
        count_max = self._count_at_most(*size) if is_part else 1
        bits, found = 0, self._peek(wall_time_ms)
        while found and found[1] == row_id and bits.bit_count() < count_max:
            if found[0] >= stored.next_offset:
                break  # what is leased together lies in one stored batch
            self._take()
            bits |= 1 << (found[0] - row.base_offset)
            found = self._peek(wall_time_ms)
        self._give(row_id, row.base_offset, bits, *size)

    def _finds_taker(self, stored: RecordRow, offset: int) -> bool:
        """Whether a consumer takes a record of this size: then it is that one's turn."""
        for _ in range(len(self._takers)):
            taken = self._takers.current.taken
            if self.sizes.fits_whole(stored, taken):
                return True
            if self.sizes.fitting(stored, offset, 1, taken):
                return True
            self._takers.current.skip(offset)
            self._takers.skip()
        return False

    def _goes_on(self) -> bool:
        return len(self.selected) < _LEASES_MAX and self._has_room_and_time()

    def _note(self, session: int, lease_ms: int, source: int, first: int, bits: int) -> None:
        self.selected.append(Selection(session, lease_ms, source, bits))


def _offsets(row: Lease | Waiting, bits: int) -> Iterator[int]:
    """Of the row's records with these bits."""
    for first, last in runs(row.base_offset, bits):
        yield from range(first, last + 1)

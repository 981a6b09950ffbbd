"""Who gets the records of a queue.

What waits in rows goes before what never was leased; ready_rows.py says which row is next.
Consumers take turns, a stored batch each as long as there are plenty; what is scarce is shared out
evenly. Those of a higher priority come before the others as long as they have room.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import islice

from node.consume.queue.scheduling.batch_sizes import (
    LOOKED_BYTES_MAX,
    BatchSizes,
    decompressed_bytes,
)
from node.consume.queue.scheduling.consumers import ConsumerSelector, Supply
from node.consume.queue.scheduling.deadlines import OVER_AT_ONCE
from node.consume.queue.scheduling.due_rows import SHARED_RECORDS_MAX, DueRows
from node.consume.queue.scheduling.messages import fits_whole
from node.consume.queue.scheduling.ready_rows import TENANT_RECORDS, ReadyRows
from node.consume.queue.scheduling.set_aside import SetAside
from node.consume.queue.scheduling.sorting import must_be_sorted, sorted_batch, together
from node.metadata.subscription_settings import QueueSettings
from node.partition.commands import QUEUE_ROWS_MAX, Append
from node.partition.offset_bits import lowest, run_bits, runs
from node.partition.queue import Queue
from node.partition.queue_rows import Waiting
from node.partition.queue_turn import GrantsAhead, RecordGroup, Selection, Sorting
from node.read.request import Taken
from node.records.compression import COMPRESSED
from node.records.ingest import FEATURES
from node.replica.store import PartitionStore, row_features
from node.storage.record_index import RecordRow

# Numbers in the column of one turn, five for a lease: what one command holds.
_COLUMN_MAX = 5 * 256
_SORTED_AT_ONCE, _SORTED_RECORDS_AT_ONCE = 64, 10_000  # batches, and their records but for the last
_PARSED_RECORDS_AT_ONCE = 2_000  # where bodies are looked at: some ms
_SORTED_ROWS_MAX = QUEUE_ROWS_MAX // 2
_ROW_OFFSETS_MAX = 4_096  # from the first to the last record of a row that others join
_PRIORITY = FEATURES["priority"]
_LOOKED_AT_ONCE = 1_000  # batches, for priorities
_STALE_MAX = 1_000  # entries whose rows are gone

Fate = tuple[int, int, int, int]  # priority, due time, expiry, tenant


@dataclass(slots=True)
class ProposedAppend:
    """Proposed as the entry at `index`, and not applied yet. `granted_records`: how many of its
    records have leases that ride on it. `is_plain`: they may be leased in order.
    `decompressed_size`: for consumers that take no zstd; None = nobody asked."""

    index: int
    record_count: int
    size: int
    is_plain: bool
    decompressed_size: int | None
    granted_records: int = 0


class Granting:
    """Of one queue, for its leader. `decide` raises CorruptRow, CorruptEntry."""

    def __init__(self, queue: Queue, store: PartitionStore) -> None:
        self._queue = queue
        self._store = store
        self._ready = ReadyRows(queue)
        # Offset: whether there are priorities is known of all between the queue's cursor and it.
        self._looked_to = 0
        self._seeks = queue.seeks
        self._priorities_end = 0  # and the last batch with some ends here
        self._due = DueRows(queue, store)
        self._too_large: dict[int, int] = {}  # by waiting row: bits that no consumer here took
        self._set_aside = SetAside()  # these rows
        self._newest: dict[Fate, int] = {}  # the row that records with this fate may join
        self._appends: deque[ProposedAppend] = deque()
        # All records before the next Append are leased, or will be by what is proposed.
        self._is_caught_up = False
        # Of the turn under way:
        self._granted: list[int] = []
        self.ahead: GrantsAhead | None = None
        self._granted_from: dict[int, int] = {}  # by waiting row: bits left when a turn was over
        self.dropped: list[int] = []  # and those whose records have expired
        self.expiring: tuple[int, ...] = ()  # the same, and those that others found
        self.sorted: list[Sorting] = []
        self.selected: list[Selection] = []
        self._index = 0
        self._takers = ConsumerSelector()
        self.supply = Supply()
        self._room = self._share = self._lease_ms = 0
        self.sizes = BatchSizes(store)

    def add(self, row_id: int) -> None:
        """The queue has a new row. If it waits, it is to be leased again."""
        row = self._queue.waiting.get(row_id)
        if row is None:
            return
        self._may_be_joined(row_id, row)
        if row.due_at_ms:
            self._due.add(row_id, row.due_at_ms)
        else:
            self._ready.add([row_id])

    @property
    def next_due_at_ms(self) -> int | None:
        """The wall time at which a row is due."""
        return self._due.next_at_ms

    @property
    def is_caught_up(self) -> bool:
        """All records are leased, or will be by what is proposed."""
        is_there = self._queue.cursor == self._store.machine.next_offset
        return self._is_caught_up and is_there and not self._ready

    @property
    def has_records(self) -> bool:
        """Some that may be leased now; others may be waiting for them, or be too small for them."""
        machine, waiting = self._store.machine, self._queue.waiting
        return (
            self._queue.cursor < machine.next_offset
            or any(row_id in waiting for row_id in self._too_large)
            or self._ready.has_any
            or (self.next_due_at_ms or machine.wall_time_ms + 1) <= machine.wall_time_ms
        )

    def look_again(self) -> None:
        """There may be a consumer now for what was too large for the others."""
        rows, self._too_large = self._too_large, {}
        self._set_aside.clear()
        self._ready.add(rows)

    def decide(
        self,
        consumers: ConsumerSelector,
        wall_time_ms: int,
        settings: QueueSettings,
        *,
        index: int,
    ) -> tuple[int, ...]:
        """The column `granted` of a QueueTurn, proposed as the entry at `index`. What is in it
        counts as gone until `turn_ended`. `consumers` have sessions."""
        queue, next_offset = self._queue, self._store.machine.next_offset
        self._ready.add(self._due.take(wall_time_ms))
        self._forget_appends(index)
        self._look_for_priorities(next_offset)
        waiting = queue.waiting_records + next_offset - queue.cursor
        waiting += sum(append.record_count for append in self._appends)
        self._begin(consumers, settings, waiting=waiting, index=index)
        self.dropped, self.sorted, self.selected = [], [], []
        position = self._sort_next(settings, wall_time_ms)
        self._offer_again()
        while self._goes_on() and (row_id := self._next_row()):
            room = self._room
            self._grant_again(row_id, wall_time_ms)
            self._ready.gave(room - self._room)
        has_room = queue.row_count < QUEUE_ROWS_MAX  # else the machine leases nothing new
        if has_room and position < next_offset and self._goes_on():
            position = self._grant_new(position, next_offset, settings)
        self.supply = self._supply(position, next_offset if has_room else position, settings)
        granted = tuple(self._granted)
        self._is_caught_up, self.ahead = False, None
        if has_room and position == next_offset:
            self._grant_ahead(next_offset)
        return granted

    def _supply(self, position: int, end: int, settings: QueueSettings) -> Supply:
        priority, records = self._ready.top(self._left)
        if position < end and not priority:
            is_blocked = self._queue.row_count > _SORTED_ROWS_MAX and self._must_be_sorted(
                next(iter(self._store.index.rows(position))), settings
            )
            if not (is_blocked or self.sorted):
                records += end - position
        return Supply(max(0, min(records, self._room)), priority, bool(self.sorted))

    def has_oversized_for(self, taken: Taken) -> bool:
        """Returns whether a record that was too large for others may fit these limits."""
        return self._room > 0 and self._set_aside.has_any_for(taken)

    def grant_appended(
        self,
        consumers: ConsumerSelector,
        append: Append,
        settings: QueueSettings,
        *,
        index: int,
    ) -> list[int]:
        """Grants of an Append that is about to be proposed, for consumers that wait: so its records
        are delivered without another round. None while older records wait, nor where the batch may
        not fit into one message."""
        self._forget_appends(index)
        size: int | None = len(append.batch)
        if append.features & COMPRESSED:
            is_asked = not consumers.all_accept_zstd
            size = decompressed_bytes(append.batch) if is_asked else None
        is_plain = not must_be_sorted(append.features, settings)
        proposed = ProposedAppend(index, append.record_count, len(append.batch), is_plain, size)
        self._appends.append(proposed)
        if not is_plain or self._ready or not self._is_caught_up:
            self._is_caught_up = False
            return []
        self._begin(consumers, settings, waiting=append.record_count, index=index)
        proposed.granted_records = self._grant_next(proposed, 0, 0)
        self._is_caught_up = proposed.granted_records == append.record_count
        numbers, grants = iter(self._granted), list[int]()
        for session, lease_ms, _, first, count in zip(*[numbers] * 5, strict=True):
            grants += (self._queue.number, session, lease_ms, first, count)
        return grants

    def _forget_appends(self, next_index: int) -> None:
        """Those that are applied, and one that was refused: the next entry has its index."""
        appends, applied_index = self._appends, self._store.machine.applied_index
        while appends and appends[0].index <= applied_index:
            appends.popleft()
        while appends and appends[-1].index >= next_index:
            appends.pop()

    def _grant_next(self, append: ProposedAppend, base_offset: int, position: int) -> int:
        """Records of an Append from `position` on, the first being at `base_offset`. Returns where
        the next one is."""
        end = base_offset + append.record_count
        while position < end and self._goes_on():
            taken = self._takers.current.taken
            size = append.size if taken.accepts_zstd else append.decompressed_size
            if size is None or not fits_whole(size, append.record_count, taken):
                break
            count = min(end - position, self._count_at_most(size, append.record_count))
            self._give(0, position, run_bits(0, count), size, append.record_count)
            position += count
        return position

    def _grant_ahead(self, next_offset: int) -> None:
        """Records that will be there when this turn is applied, since they are proposed before it.
        Else there would always be some that wait for the next turn, and leases could not ride on
        an Append again until the load ends."""
        self._granted = []
        base_offset = position = next_offset
        rides = self._queue.cursor == next_offset  # else what rides on them comes too early
        for append in self._appends:
            if rides:
                position += append.granted_records
            end = base_offset + append.record_count
            if position < end:
                rides = False
                if not append.is_plain:
                    break
                position = self._grant_next(append, base_offset, position)
                if position < end:
                    break
            base_offset = end
        else:
            self._is_caught_up = True
        if self._granted:
            expected = next_offset + sum(append.record_count for append in self._appends)
            self.ahead = GrantsAhead(expected, tuple(self._granted))

    def _begin(
        self,
        consumers: ConsumerSelector,
        settings: QueueSettings,
        *,
        waiting: int,
        index: int,
    ) -> None:
        """`waiting`: how many records there are to be shared out."""
        self._takers = consumers
        self._share = -(-waiting // max(1, len(consumers)))
        self._index = index
        self._granted = []
        self.sizes.looked_bytes = 0
        self._lease_ms = settings.lease_ms
        proposed = consumers.proposed_records
        self._room = settings.leased_records_max - self._queue.leased_records - proposed

    def turn_ended(self) -> None:
        """It was applied, or came to nothing: what is left of its rows is ready again."""
        rows, self._granted_from = self._granted_from, {}
        self._ready.add(row_id for row_id in rows if self._left(row_id))

    def _goes_on(self) -> bool:
        leases = len(self._granted) + 5 * len(self.selected)
        return leases < _COLUMN_MAX and self._has_room_and_time()

    def _has_room_and_time(self) -> bool:
        if len(self.dropped) >= OVER_AT_ONCE:
            return False
        return bool(self._takers) and self._room > 0 and not self.has_looked_enough

    @property
    def has_looked_enough(self) -> bool:
        """The next turn has to come at once, also if this one decided nothing."""
        return self.sizes.looked_bytes > LOOKED_BYTES_MAX

    def _next_row(self) -> int:
        """The waiting row that is next; 0 = none."""
        while not (row_id := self._ready.next(self._left)) and self._offer_again():
            pass
        return row_id

    def _offer_again(self) -> bool:
        """What was too large for others, to those that had no room then. Whether there was any."""
        rows = self._set_aside.take_for(self._takers, self._queue.waiting)
        for row_id in rows:
            self._too_large.pop(row_id, None)
        self._ready.add(rows)
        return bool(rows)

    def _left(self, row_id: int) -> int:
        """Its records that may be given in this turn."""
        if row_id in self._granted_from:
            return self._granted_from[row_id]
        row = self._queue.waiting.get(row_id)
        if row is None:
            return 0
        return row.bits & ~self._too_large.get(row_id, 0) & ~self._due.not_due(row_id)

    def _look_for_priorities(self, next_offset: int) -> None:
        """Some batches in each turn: a new leader has all that is stored before it."""
        if self._seeks != self._queue.seeks:  # it may be where nobody has looked yet
            self._seeks, self._looked_to = self._queue.seeks, 0
        start = max(self._looked_to, self._queue.cursor)
        if start >= next_offset:
            return
        for stored in islice(self._store.index.rows(start), _LOOKED_AT_ONCE):
            if stored.base_offset >= next_offset:
                break
            self._looked_to = stored.next_offset
            if row_features(stored) & _PRIORITY:
                self._priorities_end = stored.next_offset
            if self._looked_to >= next_offset:
                break

    def _sort_next(
        self,
        settings: QueueSettings,
        wall_time_ms: int,
        records_max: int = _SORTED_RECORDS_AT_ONCE,
    ) -> int:
        """Batches that may not just be leased in order, as far as they come next: also all before
        one with priorities, which has to overtake them. Returns where the next is."""
        queue, next_offset = self._queue, self._store.machine.next_offset
        if settings.filter or settings.tenant_header:
            records_max = min(records_max, _PARSED_RECORDS_AT_ONCE)
        position = queue.cursor
        if queue.row_count > _SORTED_ROWS_MAX or position == next_offset:
            return position
        found: list[Sorting] = []
        for stored in self._store.index.rows(position):
            if not self._must_be_sorted(stored, settings):
                break
            if position - queue.cursor >= records_max or len(found) == _SORTED_AT_ONCE:
                break
            if stored.base_offset >= next_offset:
                break
            position = max(position, stored.base_offset)  # the queue's cursor skips holes, too
            sorting = sorted_batch(
                stored,
                position,
                self._store,
                settings,
                subscription_id=queue.subscription_id,
                now_ms=wall_time_ms,
            )
            found.append(sorting)
            position = stored.next_offset
        self.sorted += together(found, records_max=_ROW_OFFSETS_MAX)
        self._join_rows(wall_time_ms)
        return position

    def _must_be_sorted(self, stored: RecordRow, settings: QueueSettings) -> bool:
        is_overtaken = stored.base_offset < self._priorities_end
        return is_overtaken or must_be_sorted(row_features(stored), settings)

    def _may_be_joined(self, row_id: int, row: Waiting) -> None:
        history = row.history
        if not history.delivery_count:
            fate = history.priority, row.due_at_ms, history.expires_at_ms, history.tenant
            self._newest[fate] = row_id

    def _join_rows(self, wall_time_ms: int) -> None:
        """A row for each turn would be too many. One that is due has been looked at."""
        if len(self._newest) > _STALE_MAX + len(self._queue.waiting):
            waiting = self._queue.waiting
            self._newest = {fate: row for fate, row in self._newest.items() if row in waiting}
        for sorting, group in ((one, group) for one in self.sorted for group in one.groups):
            fate = group.priority, group.due_at_ms, group.expires_at_ms, group.tenant
            row_id = self._newest.get(fate, 0)
            row = self._queue.waiting.get(row_id)
            if row is None or row_id in self._too_large or 0 < row.due_at_ms <= wall_time_ms:
                continue
            offsets = sorting.first + sorting.count - row.base_offset
            has_room = not row.due_at_ms or row.bits.bit_count() < SHARED_RECORDS_MAX
            if offsets <= _ROW_OFFSETS_MAX and has_room:
                group.joins = row_id

    def _grant_again(self, row_id: int, wall_time_ms: int) -> None:
        """Records of a waiting row, until it is used up or another tenant has its turn."""
        row, bits = self._queue.waiting[row_id], self._left(row_id)
        self._granted_from[row_id] = 0  # at once: also what can not be read now comes again
        if 0 < row.history.expires_at_ms <= wall_time_ms:
            self.dropped.append(row_id)
            return
        stored, refusals = None, 0
        while bits and self._goes_on():
            first = row.base_offset + (bits & -bits).bit_length() - 1
            if stored is None or first >= stored.next_offset:
                stored = self._stored(first)
            together = bits & run_bits(0, stored.next_offset - row.base_offset)
            taken = self._taken(stored, row.base_offset, together)
            if taken:
                self._give(row_id, row.base_offset, taken, *self._size(stored))
                bits ^= taken
                refusals = 0
                if bits and self._ready.has_others:
                    self._granted_from[row_id] = bits
                    self._ready.add([row_id])
                    return
                continue
            self._takers.current.skip(first)
            self._takers.skip()
            refusals += 1
            if refusals >= len(self._takers):
                too_large = 1 << (first - row.base_offset)
                self._too_large[row_id] = self._too_large.get(row_id, 0) | too_large
                self._set_aside.add(row_id, self._takers, offset=first)
                bits ^= too_large
                refusals = 0
        if bits:
            self._granted_from[row_id] = bits
            self._ready.add([row_id])

    def _grant_new(self, position: int, next_offset: int, settings: QueueSettings) -> int:
        """Records that were never leased. Returns where the next one is."""
        start = position
        for stored in self._store.index.rows(position):
            end = min(stored.next_offset, next_offset)
            position = max(position, stored.base_offset)
            if self._must_be_sorted(stored, settings):
                break
            while position < end and self._goes_on():
                taken = self._taken(stored, position, run_bits(0, end - position))
                if taken:
                    self._give(0, position, taken, *self._size(stored))
                    position += taken.bit_length()
                    continue
                if position == start:
                    # Too large for this consumer: set aside, so that others can follow.
                    self.sorted.append(Sorting(position, 1, (RecordGroup(1),)))
                return position
            if position >= next_offset or not self._goes_on():
                break
        return position

    def _stored(self, offset: int) -> RecordRow:
        stored = self._store.find(offset)
        assert stored is not None, f"record {offset} waits and is not there"
        return stored

    def _taken(self, stored: RecordRow, base_offset: int, bits: int) -> int:
        """What the next consumer gets of these records, which lie in one stored batch: the lowest
        ones, as many as fit. 0: not even one does."""
        count = self._count_at_most(*self._size(stored))
        taken = self._takers.current.taken
        if self.sizes.fits_whole(stored, taken):
            return lowest(bits, count)
        first, last = next(runs(base_offset, bits))
        count = self.sizes.fitting(stored, first, min(count, last - first + 1), taken)
        return run_bits(first - base_offset, count)

    def _size(self, stored: RecordRow) -> tuple[int, int]:
        """Bytes of the batch as the next consumer takes it, and how many records that are."""
        return self.sizes.whole(stored, self._takers.current.taken), stored.record_count

    def _count_at_most(self, size: int, record_count: int) -> int:
        """How many records the next consumer may get of a batch of `size` bytes."""
        consumer = self._takers.current
        by_bytes = max(1, consumer.bytes_left * record_count // max(1, size))
        share = min(self._share, TENANT_RECORDS) if self._ready.has_others else self._share
        return min(consumer.records_left, self._room, max(1, share), by_bytes)

    def _give(self, source: int, first: int, bits: int, size: int, record_count: int) -> None:
        """To the next consumer, of a batch of `size` bytes and `record_count` records."""
        consumer, count = self._takers.current, bits.bit_count()
        session = consumer.session
        lease_ms = session.lease_ms if session.HasField("lease_ms") else self._lease_ms
        self._note(consumer.number, lease_ms, source, first, bits)
        self._room -= count
        self._takers.charge(self._index, count, count * size // record_count)

    def _note(self, session: int, lease_ms: int, source: int, first: int, bits: int) -> None:
        if source in self._too_large or self._due.not_due(source):  # a run would have these too
            self.selected.append(Selection(session, lease_ms, source, bits))
        else:
            # From its own first record on: those before it are here still if their consumer left.
            skipped = (bits & -bits).bit_length() - 1
            count = bits.bit_length() - skipped
            self._granted += (session, lease_ms, source, first + skipped, count)

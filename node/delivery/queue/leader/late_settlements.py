"""Applies settlements whose lease has ended to the rows that hold their records now.

A settlement, such as an acknowledgement, is *late* if its records have returned to a waiting row or
gone to another lease. Both are *rows*, and share one sequence of ids. The leader replaces the ended
lease by the current row before it proposes a QueueUpdate. The state machine therefore
needs no index by offset, and followers do no extra work.

A caller may also *reclaim* a record whose lease has expired, if nobody else holds it yet. The
record gets a new lease, in a session that is named after the expired one. Any leader can therefore
apply settlements with the old receipt to the new lease.

A batch has *columns*, flat lists of integers in which each entry takes several values:

    settled          lease id, first offset, count
    returned         lease id, first offset, count, and two more values
    extended         lease id, duration
    extended_ranges  entry of `extended`, first offset, count

`within(row, first, count)` returns one bit for each record of that range that the row holds.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from contextlib import suppress

from cluster.interfaces import CorruptEntry, CorruptRow
from node.delivery.queue.leader.settle_calls import Reclaim, SettlementBatch
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.key_order import KeyOrderPolicy
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DeadLetters, Lease, Waiting, within
from node.partition.queues.update import (
    EXPIRE_NOW,
    LEASE_EXPIRED,
    RECLAIM_PREFIX,
    reclaim_session_id,
)

_BLOCK_OFFSETS = 64  # The index divides the offsets into blocks of this size.
_STALE_MAX = 1_000  # indexed rows that no longer exist

_DEAD_ROWS_KEPT = 1_024


class LateSettlements:
    """Indexes by offset the rows whose records had an earlier lease.

    Only these rows can be reached, so a made-up receipt cannot settle a record that was never
    delivered. The index is built on first use and then follows the row ids.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._blocks: dict[int, dict[int, None]] = {}  # row ids by block; some rows are gone
        self._indexed_below = 0  # a row id
        self._indexed_rows = 0

    def reset(self) -> None:
        """Discards the index, because records may be about to join existing rows."""
        self._blocks = {}
        self._indexed_below = 0
        self._indexed_rows = 0

    def redirect(self, batch: SettlementBatch) -> dict[int, int]:
        """Rewrites late acknowledgements and extensions. Returns the acknowledged bits by waiting
        row."""
        queue = self._queue
        settled = batch.settled
        acknowledged = dict[int, int]()
        for at in range(0, len(settled), 3):
            lease_id, first, count = settled[at : at + 3]
            row_id = self.current_row(lease_id, first, count)
            settled[at] = row_id
            if (row := queue.waiting.get(row_id)) is not None:
                acknowledged[row_id] = acknowledged.get(row_id, 0) | within(row, first, count)
        range_counts = Counter(batch.extended_ranges[::3])
        ranges = iter(batch.extended_ranges)
        for entry, first, count in zip(ranges, ranges, ranges, strict=True):
            lease_id, lease_ms = batch.extended[2 * entry : 2 * entry + 2]
            # A former holder may ask for more time, but must not end another consumer's lease.
            if range_counts[entry] == 1 and lease_ms != EXPIRE_NOW:
                row_id = self.current_row(lease_id, first, count)
                batch.extended[2 * entry] = row_id if row_id in queue.leases else lease_id
        return acknowledged

    def current_row(self, lease_id: int, first: int, count: int) -> int:
        """Returns the newer row that holds the whole range, or else `lease_id`."""
        lease = self._queue.leases.get(lease_id)
        if not lease_id or not count:
            return lease_id
        if lease is not None and within(lease, first, count):
            return lease_id
        self._update_index()
        candidates = self._blocks.get(first // _BLOCK_OFFSETS, {})
        for row_id in list(candidates):
            row = self._row(row_id)
            if row is None:
                del candidates[row_id]
            elif row_id > lease_id and within(row, first, count).bit_count() == count:
                return row_id
        return lease_id

    def _row(self, row_id: int) -> Lease | Waiting | None:
        return self._queue.leases.get(row_id) or self._queue.waiting.get(row_id)

    def _update_index(self) -> None:
        """Indexes the new rows, or all of them if most of the index is stale."""
        queue = self._queue
        row_ids: Iterable[int] = range(self._indexed_below, queue.next_id)
        unseen = queue.next_id - self._indexed_below
        if self._indexed_rows + unseen > 2 * queue.row_count + _STALE_MAX:
            self.reset()
            row_ids = (*queue.leases, *queue.waiting)
        self._indexed_below = queue.next_id
        for row_id in row_ids:
            row = self._row(row_id)
            # A lease counts its own delivery, so any further one was by an earlier lease.
            own_deliveries = 1 if isinstance(row, Lease) else 0
            if row is not None and row.history.delivery_count > own_deliveries:
                self._indexed_rows += 1
                last = row.base_offset + row.bits.bit_length() - 1
                for block in range(row.base_offset // _BLOCK_OFFSETS, last // _BLOCK_OFFSETS + 1):
                    self._blocks.setdefault(block, {})[row_id] = None


class LeaseReclaims:
    """Finds the extensions that reclaim a record, and redirects the settlements that follow."""

    def __init__(self, queue: Queue, reader: BatchReader, late: LateSettlements) -> None:
        self._queue = queue
        self._reader = reader
        self._late = late
        # Sessions that may hold reclaimed records. While there are none, an update costs nothing
        # here.
        self._sessions = {
            session_id
            for session_id in queue.session_numbers
            if session_id.startswith(RECLAIM_PREFIX)
        }
        self._expired_letters: deque[DeadLetters] = deque(maxlen=_DEAD_ROWS_KEPT)

    def note_dead_letters(self, row: DeadLetters) -> None:
        """Remembers expired records, which will soon look as if they had been acknowledged."""
        if row.reason == LEASE_EXPIRED:
            self._expired_letters.append(row)

    def redirect(self, batch: SettlementBatch) -> None:
        """Replaces expired leases by those that hold their reclaimed records."""
        if not self._sessions:
            return
        self._sessions = {
            session_id for session_id in self._sessions if session_id in self._queue.session_numbers
        }
        for column, width in ((batch.settled, 3), (batch.returned, 5)):
            for at in range(0, len(column), width):
                lease_id, first, count = column[at : at + 3]
                column[at] = self._reclaiming_lease(lease_id, first, count)
        for give_up in batch.given_up:
            give_up.lease_id = self._reclaiming_lease(
                give_up.lease_id, give_up.first, give_up.count
            )
        for entry, offset in _single_offsets(batch).items():
            batch.extended[2 * entry] = self._reclaiming_lease(batch.extended[2 * entry], offset, 1)

    def find(self, batch: SettlementBatch) -> list[Reclaim]:
        """Returns the extensions that ask to reclaim a record that now waits or is a dead
        letter."""
        reclaims = []
        offsets = _single_offsets(batch)
        for entry in batch.reclaims:
            lease_id, lease_ms = batch.extended[2 * entry : 2 * entry + 2]
            if (offset := offsets.get(entry)) is None:
                continue
            lease = self._queue.leases.get(lease_id)
            if lease is not None and within(lease, offset, 1):
                continue  # The lease has not expired.
            row_id = self._late.current_row(lease_id, offset, 1)
            row = self._queue.waiting.get(row_id)
            if row is not None and within(row, offset, 1) and lease_ms != EXPIRE_NOW:
                reclaims.append(Reclaim(entry, lease_id, offset, row_id))
            elif any(within(dead, offset, 1) for dead in self._expired_letters):
                reclaims.append(Reclaim(entry, lease_id, offset, row_id=0))  # a dead letter
        return reclaims

    def column(
        self, reclaims: Sequence[Reclaim], key_order: KeyOrderPolicy | None
    ) -> tuple[int, ...]:
        """Returns the update's `reclaimed` column: pairs of an entry of `extended` and a row id.
        Reclaims that would break a key's order are left out."""
        column: list[int] = []
        for reclaim in reclaims:
            if key_order is None or not reclaim.row_id or self._keeps_order(reclaim, key_order):
                column += (reclaim.entry, reclaim.row_id)
                self._sessions.add(reclaim_session_id(reclaim.lease_id))
        return tuple(column)

    def _keeps_order(self, reclaim: Reclaim, key_order: KeyOrderPolicy) -> bool:
        """Returns whether no record of the key has been delivered since this one expired."""
        with suppress(CorruptRow, CorruptEntry):  # The next delivery has it repaired.
            stored = self._reader.find(reclaim.offset)
            (key,) = self._reader.keys(stored, [reclaim.offset - stored.base_offset])
            holders = () if key is None else key_order.holders(key)
            if holders is None:
                return False  # Not all leases are indexed by key yet.
            # The expiry created the waiting row, so a lease with a lower id is older than that.
            return all(
                lease_id < reclaim.row_id or self._is_reclaimed(lease_id) for lease_id in holders
            )
        return False

    def _is_reclaimed(self, lease_id: int) -> bool:
        if (lease := self._queue.leases.get(lease_id)) is None:
            return False  # The row belongs to an open transaction.
        return self._queue.sessions[lease.session].session_id in self._sessions

    def _reclaiming_lease(self, lease_id: int, first: int, count: int) -> int:
        """Returns the lease that has reclaimed this record, or else `lease_id`."""
        queue = self._queue
        if count != 1:  # Records are reclaimed one at a time.
            return lease_id
        session = queue.session_numbers.get(reclaim_session_id(lease_id), 0)
        for new_lease_id in queue.leases_of.get(session, ()):
            if queue.leases[new_lease_id].base_offset == first:
                return new_lease_id
        return lease_id


def _single_offsets(batch: SettlementBatch) -> dict[int, int]:
    """Returns the offset of each entry of `extended` that names exactly one record."""
    range_counts = Counter(batch.extended_ranges[::3])
    numbers = iter(batch.extended_ranges)
    ranges = zip(numbers, numbers, numbers, strict=True)
    return {entry: first for entry, first, count in ranges if count == range_counts[entry] == 1}

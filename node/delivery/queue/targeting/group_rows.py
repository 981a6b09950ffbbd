"""Derives the holds and blocks of message groups from the rows of a queue.

The state machine knows nothing of groups. The leader therefore reads the records of each new row,
and remembers which groups they belong to, for as long as they stay in that row:

    row                                       effect on the groups of its records
    a lease                                   holds them for its session
    a lease with another session's group      blocks them, since a record was reclaimed
    acknowledgements that are prepared        blocks them, since the transaction may abort
    a retry that is not due                   blocks them, or later records would overtake it

For example, a lease has records of the groups A and B. When those of A are acknowledged, the hold
on A is released. When those of B are retried with a delay, its hold gives way to a block.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.group_table import Group, GroupTable
from node.delivery.selectors import closes_group
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row, Waiting
from node.partition.queues.update import RECLAIM_PREFIX


@dataclass(slots=True)
class _Claim:
    """Lists the groups that one row holds or blocks."""

    bits: int  # the row's records when it was last seen
    is_blocking: bool
    groups: dict[Group, int]  # each with the bits of its records


class GroupRows:
    """Follows the rows of one queue, and keeps their holds and blocks in the GroupTable.

    MessageGroups explains `is_owner`.
    """

    def __init__(
        self,
        queue: Queue,
        reader: BatchReader,
        keys: GroupKeys,
        table: GroupTable,
        is_owner: Callable[[int], bool],
    ) -> None:
        self._queue = queue
        self._reader = reader
        self._keys = keys
        self._table = table
        self._is_owner = is_owner
        self._held: dict[int, _Claim] = {}  # by lease or prepared row
        self._retries: dict[int, _Claim] = {}  # by waiting row that is not due
        self._new_rows = deque(sorted((*queue.leases, *queue.prepared)))  # yet to be read
        self._inherited_below = queue.next_id  # Rows with lower ids are older than this index.

    @property
    def has_new_rows(self) -> bool:
        return bool(self._new_rows)

    @property
    def has_held_rows(self) -> bool:
        return bool(self._held)

    def groups_of(self, lease_id: int) -> Iterable[Group]:
        claim = self._held.get(lease_id)
        return () if claim is None else claim.groups

    def track_held(self, row_id: int) -> None:
        """Notes a new row that does not wait. A lease has groups only if the leader planned so."""
        queue = self._queue
        if (lease := queue.leases.get(row_id)) is None:
            is_relevant = row_id in queue.prepared
        else:
            session_id = queue.sessions[lease.session].session_id
            is_relevant = self._table.has_planned_holds or session_id.startswith(RECLAIM_PREFIX)
        if is_relevant:
            self._new_rows.append(row_id)

    def track_waiting(self, row_id: int, row: Waiting | None, now_ms: int) -> None:
        """Notes a waiting row that is new, has changed or is gone."""
        is_retry = row is not None and row.history.delivery_count and row.due_at_ms > now_ms
        if (claim := self._retries.get(row_id)) is not None:
            self._reduce(self._retries, row_id, claim, row.bits if row and is_retry else 0)
        elif is_retry:
            self._new_rows.append(row_id)

    def read_new_rows(self, now_ms: int, has_time: Callable[[], bool]) -> bool:
        """Adds the holds and blocks of new rows. Returns False if the time has run out."""
        while self._new_rows:
            if not has_time():
                return False
            self._read(self._new_rows[0], now_ms)  # If this raises, the row is read again.
            self._new_rows.popleft()
        return True

    def release_settled(self) -> None:
        """Ends the holds and blocks of records that have left their lease or prepared row."""
        for row_id, claim in list(self._held.items()):
            row = self._queue.held_row(row_id)
            if row is None or row.bits != claim.bits:
                self._reduce(self._held, row_id, claim, row.bits if row else 0)

    def is_sticky(self, session: int, offset: int) -> bool:
        """Returns whether the session keeps the group whose latest leased record this is."""
        if not self._is_owner(session):
            return False
        stored = self._reader.find(offset)
        return not closes_group(self._reader.records(stored)[offset - stored.base_offset])

    def _read(self, row_id: int, now_ms: int) -> None:
        queue = self._queue
        row = queue.held_row(row_id) or queue.waiting.get(row_id)
        if isinstance(row, Waiting) and (row.due_at_ms <= now_ms or row_id in self._retries):
            return
        if row is None:
            return
        by_key = self._keys_of(row)
        if not by_key:
            return
        groups = {self._table.use(key): bits for key, bits in by_key.items()}
        session = queue.leases[row_id].session if row_id in queue.leases else 0
        is_blocking = not session or any(one.session not in (0, session) for one in groups)
        for group, bits in groups.items():
            if is_blocking:
                self._table.block(group)
                continue
            self._table.hold(group, session)
            if (
                row_id < self._inherited_below
            ):  # For a later lease, this was set when it was planned.
                last_offset = row.base_offset + bits.bit_length() - 1
                self._table.set_sticky(group, self.is_sticky(session, last_offset))
        claims = self._retries if isinstance(row, Waiting) else self._held
        claims[row_id] = _Claim(row.bits, is_blocking, groups)

    def _keys_of(self, row: Row) -> dict[int, int]:
        """Returns the bits of the row's records by the key of their group."""
        by_key: dict[int, int] = {}
        for stored, bits in self._reader.split(row.base_offset, row.bits):
            if self._keys.detect_in(stored):
                for key, share in self._keys.bits_by_key(stored, row.base_offset, bits).items():
                    by_key[key] = by_key.get(key, 0) | share
        return by_key

    def _reduce(self, claims: dict[int, _Claim], row_id: int, claim: _Claim, bits: int) -> None:
        """Shrinks a claim to `bits`, and releases the groups that have no record left in it."""
        claim.bits = bits
        for group in [one for one, own in claim.groups.items() if not own & bits]:
            del claim.groups[group]
            if claim.is_blocking:
                self._table.unblock(group)
            else:
                self._table.release(group)
        if not claim.groups:
            del claims[row_id]

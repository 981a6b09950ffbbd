"""Keeps the records of a message group with one session.

Reading the group of every waiting record in advance would cost as much as the backlog is deep.
Instead, a consumer *examines* the records that are next in its lane (available.py), and *diverts*
those whose group it may not take (diverted.py). Suppose that Ann owns A, and it is Bob's turn:

    offset   group   result
    1        A       diverted to Ann's lane
    2        B       leased to Bob, who now owns B
    3        none    leased to Bob
    4        C       left for the next turn, since Bob begins one new group at a time

Groups are identified by the CRC-32 of their key. Keys with the same checksum share a consumer.
`bits` always selects records of one row, where bit 0 is the row's `base_offset`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from node.delivery.queue.scheduling.attached import AttachedConsumer
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.ready_rows import Invalidate
from node.delivery.queue.targeting.available import AvailableRows
from node.delivery.queue.targeting.diverted import DivertedRecords
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.queue.targeting.group_rows import GroupRows
from node.delivery.queue.targeting.group_table import BlockReason, Group, GroupTable
from node.partition.offset_bits import lowest, offsets_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Waiting
from node.store.storage.record_index import RecordRow

# Records beyond a consumer's credit are examined in steps that grow while it may take none.
_AHEAD_MIN = 32
_AHEAD_MAX = 1_024
# A lease begins one new group, and another for every so many that its session has already.
_GROUPS_PER_NEW_ONE = 8


class Verdict(NamedTuple):
    """Says what becomes of the records that a consumer has examined."""

    allowed: int  # the bits that it may be leased
    diverted: int = 0  # the bits that are no longer ready
    other_owner: AttachedConsumer | None = (
        None  # It should begin the group at which this one stopped.
    )


class MessageGroups:
    """Decides which records a consumer may take. It is an EligibilityPolicy.

    In each update, the BacklogIndex first reports the changed rows to `track` and `track_held`, and
    then calls `advance`. Only if that returns True does the update lease, which calls `examine`,
    and then `leased` or `hold_up`.

    `is_owner` says whether a session stands for a consumer, which can keep a group while it holds
    none of its records. `selected` returns the mask of a session's selector for a row. The rows do
    not show who keeps such a group, so those are `carried` over from the previous index.
    """

    def __init__(
        self,
        queue: Queue,
        reader: BatchReader,
        keys: GroupKeys,
        available: AvailableRows,
        invalidate: Invalidate,
        *,
        is_owner: Callable[[int], bool],
        selected: Callable[[int, int], int],
        carried: list[Group],
    ) -> None:
        self.now_ms = 0  # The BacklogIndex keeps it current.
        self.diverted = DivertedRecords(available, selected)
        self._reader = reader
        self._keys = keys
        self._available = available
        self._is_owner = is_owner
        self._carried = carried
        self._table = GroupTable(self.diverted, invalidate)
        self._rows = GroupRows(queue, reader, keys, self._table, is_owner)
        self._ahead = _AHEAD_MIN

    @property
    def has_work(self) -> bool:
        return bool(self._carried or self._rows.has_new_rows or self._table.has_changes)

    @property
    def is_unused(self) -> bool:
        """Whether no record of a group is leased."""
        rows = self._rows
        return not (rows.has_held_rows or rows.has_new_rows or self._table.has_planned_holds)

    @property
    def is_full(self) -> bool:
        """Whether a consumer may come upon a record that it can neither take nor divert."""
        return self._table.room <= 0 or self.diverted.is_full

    def known_groups(self) -> list[Group]:
        return [*self._carried, *self._table]

    def find(self, key: int) -> Group | None:
        return self._table.find(key)

    def count(self, session: int) -> int:
        return self._table.count(session)

    # --- following the rows ----------------------------------------------------------------------

    def track_held(self, row_id: int) -> None:
        """Notes a new row that does not wait."""
        self._rows.track_held(row_id)

    def track(self, row_id: int, row: Waiting | None) -> None:
        if row is None:
            self._table.remove_row(row_id)
        self._rows.track_waiting(row_id, row, self.now_ms)

    def eligible(self, row_id: int, _row: Waiting, /) -> int:
        return ~self.diverted.bits.get(row_id, 0)

    def reoffer_oversized(self) -> None:
        self._table.unblock_all(BlockReason.OVERSIZED)

    def advance(self, returning: Iterable[int]) -> bool:
        """Catches up for one time slice, and returns whether records may be leased.

        The `returning` leases may give records back in this update, which later ones must not pass.
        """
        table = self._table
        has_time = self._reader.budget.time_slice()
        while self._carried:
            if not has_time():
                return False
            if (old := self._carried.pop()).is_sticky:
                table.restore_sticky(old.key, old.session)
        if not self._rows.read_new_rows(self.now_ms, has_time):
            return False
        self._rows.release_settled()
        # The leases of the previous update have their own holds by now, unless it was rejected.
        table.release_planned()
        table.unblock_all(BlockReason.RETURNING)
        if not self._keys.are_held:
            table.unblock_all(BlockReason.EARLY)
        for lease_id in returning:
            for group in self._rows.groups_of(lease_id):
                table.block_for(group, BlockReason.RETURNING)
        table.unstick_from_former_owners(self._is_owner)
        return table.apply_changes(self._reader.budget.time_slice())

    # --- leasing ---------------------------------------------------------------------------------

    def examine(
        self,
        consumer: AttachedConsumer,
        stored: RecordRow,
        row_id: int,
        offered: int,
        *,
        has_rivals: bool,
        choose_owner: Callable[[], AttachedConsumer | None],
    ) -> Verdict:
        """Finds the first offered records that the consumer may take, and diverts those between.

        `choose_owner` is called at the first new group. It returns who may begin that, if anyone.
        """
        if not self._keys.detect_in(stored):
            return Verdict(offered)
        table = self._table
        credit = consumer.records_left
        shift = self._available.rows[row_id].base_offset - stored.base_offset
        deltas = offsets_of(shift, lowest(offered, credit + self._ahead))
        # With rivals it begins few groups at a time, or the first large window would get them all.
        new_max = 1 + table.count(consumer.number) // _GROUPS_PER_NEW_ONE if has_rivals else credit
        new_max = min(new_max, table.room)
        can_divert = not self.diverted.is_full
        allowed = 0
        other_owner = None
        new_keys: set[int] = set()  # of the groups that it would begin
        refused: dict[Group, int] = {}
        for delta, key in zip(deltas, self._keys.at(stored, deltas), strict=True):
            group = None if key is None else table.find(key)
            if group is None and key is not None and self._keys.are_held:
                if self.is_full:
                    break
                group = table.use(key)
                table.block_for(group, BlockReason.EARLY)
            if group is not None and (group.blocks or group.session != consumer.number):
                if not can_divert:
                    break
                table.keep(group)  # A later key of this loop must not evict it.
                refused[group] = refused.get(group, 0) | (1 << (delta - shift))
                continue
            if group is None and key is not None and key not in new_keys:
                if len(new_keys) >= new_max:
                    break
                if not new_keys and (owner := choose_owner()) is not consumer:
                    other_owner = owner
                    break
                new_keys.add(key)
            allowed |= 1 << (delta - shift)
            credit -= 1
            if not credit:
                break
        for group, bits in refused.items():
            table.divert(group, row_id, bits)
        self._ahead = _AHEAD_MIN if allowed else min(2 * self._ahead, _AHEAD_MAX)
        return Verdict(allowed, sum(refused.values()), other_owner)

    def leased(self, session: int, stored: RecordRow, row_id: int, row: Waiting, bits: int) -> None:
        """Gives the session the groups of a lease that is being planned."""
        if not self._keys.detect_in(stored):
            return
        table = self._table
        for key, group_bits in self._keys.bits_by_key(stored, row.base_offset, bits).items():
            group = table.use(key)
            table.hold_planned(group, session)
            table.remove_diverted(group, row_id, group_bits)
            last_offset = row.base_offset + group_bits.bit_length() - 1
            table.set_sticky(group, self._rows.is_sticky(session, last_offset))

    def hold_up(self, stored: RecordRow, offset: int) -> bool:
        """Blocks the group of a record that is too large for its consumer, if it has a group."""
        (key,) = self._keys.at(stored, [offset - stored.base_offset])
        if key is None:
            return False
        self._table.block_for(self._table.use(key), BlockReason.OVERSIZED)
        return True

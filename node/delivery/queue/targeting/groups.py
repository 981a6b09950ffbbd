"""Keeps the records of a message group with one session.

Waiting records are not indexed in advance. A consumer examines those that are next in its lane
(available.py), and *diverts* the ones whose group it may not take. They then leave the ready
records and appear in the lane of the group's session, or in none while the group is blocked. When a
group is freed, its diverted records become ready again.

Groups are identified by the CRC-32 of their key. Keys with the same checksum share a consumer.
`bits` always selects records of one row, where bit 0 is the row's `base_offset`.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.ready_rows import Invalidate
from node.delivery.queue.targeting.available import AvailableRows, Lane
from node.delivery.queue.targeting.group_keys import GroupKeys
from node.delivery.selectors import closes_group
from node.partition.offset_bits import lowest, offsets_of
from node.partition.queues.queue import Queue
from node.partition.queues.rows import Row, Waiting
from node.partition.queues.update import RECLAIM_PREFIX
from node.store.storage.record_index import RecordRow

GROUPS_MAX = 100_000
DIVERTED_BYTES_MAX = 32 << 20
_ENTRY_BYTES = 200  # for one group's records in one row, besides their bits
# Records beyond a consumer's credit are examined in steps that grow while it may take none.
_AHEAD_MIN = 32
_AHEAD_MAX = 1_024
# A lease begins one new group, and another for every so many that its session has already.
_GROUPS_PER_NEW_ONE = 8


@dataclass(slots=True, eq=False)
class Group:
    """Describes a group that has a session, diverted records, or a reason to wait.

    `holds` counts the session's leases with records of the group, including planned ones. Without
    any, the session keeps the group only if it `is_sticky`. Nobody receives further records while
    it has `blocks`.
    """

    key: int
    session: int = 0
    is_sticky: bool = False
    holds: int = 0
    blocks: int = 0
    diverted: dict[int, int] = field(default_factory=dict)  # bits by row
    shown_to: int = 0  # the session whose lane has the diverted records


@dataclass(slots=True)
class _Claim:
    """Holds the groups that the records of one row hold or block, each with its bits."""

    bits: int
    is_blocking: bool
    groups: dict[Group, int]


class _BlockedGroups(NamedTuple):
    """Lists groups by the reason for one of their `blocks`. Other blocks belong to a `_Claim`."""

    returning: list[Group]  # The latest update may return records of the group.
    oversized: list[Group]  # Its next record is too large, until another consumer comes.
    early: list[Group]  # It must wait until the topic's older partitions are finished.


@dataclass(eq=False)
class DivertedRecords:
    """Holds the diverted records of a queue, and shows them in the lanes of their sessions.

    A group whose last diverted record leaves a row is added to `changed`.
    """

    available: AvailableRows
    selected: Callable[[int, int], int]
    changed: dict[Group, None]

    def __post_init__(self) -> None:
        self.lanes: dict[int, Lane] = {}  # by session
        self.bits: dict[int, int] = {}  # by row
        self.groups_in: dict[int, dict[Group, None]] = {}  # by row
        self.size_bytes = 0  # the estimated memory of this index
        self.additions = 0  # the calls of `add`

    def row_changed(self, row_id: int, gained: int) -> None:
        """Shows diverted records again that a rejected update was to remove."""
        if gained & self.bits.get(row_id, 0):
            for group in self.groups_in[row_id]:
                if group.shown_to:
                    self._lane(group.shown_to).add(row_id, group.diverted[row_id])

    def show(self, group: Group, session: int) -> None:
        """Moves the group's diverted records to a session's lane, or hides them if it is 0."""
        if group.shown_to == session:
            return
        for row_id, bits in group.diverted.items():
            if group.shown_to:
                self._lane(group.shown_to).discard(row_id, bits)
            if session:
                self._lane(session).add(row_id, bits)
        group.shown_to = session

    def _lane(self, session: int) -> Lane:
        if (lane := self.lanes.get(session)) is None:
            lane = self.lanes[session] = Lane(self.available, partial(self.selected, session))
        return lane

    def add(self, group: Group, row_id: int, bits: int) -> None:
        self.show(group, 0 if group.blocks else group.session)
        before = group.diverted.get(row_id, 0)
        group.diverted[row_id] = before | bits
        self.size_bytes += _entry_bytes(before | bits) - _entry_bytes(before)
        self.groups_in.setdefault(row_id, {})[group] = None
        self.bits[row_id] = self.bits.get(row_id, 0) | bits
        self.additions += 1
        if group.shown_to:
            self._lane(group.shown_to).add(row_id, bits)

    def remove(self, group: Group, row_id: int, bits: int) -> None:
        before = group.diverted.get(row_id, 0)
        bits &= before
        if not bits:
            return
        self.size_bytes += _entry_bytes(before ^ bits) - _entry_bytes(before)
        if group.shown_to:
            self._lane(group.shown_to).discard(row_id, bits)
        self.bits[row_id] ^= bits
        if before != bits:
            group.diverted[row_id] = before ^ bits
            return
        del group.diverted[row_id], self.groups_in[row_id][group]
        self.changed[group] = None
        if not self.groups_in[row_id]:
            del self.groups_in[row_id], self.bits[row_id]


@dataclass(eq=False)
class MessageGroups:
    """Derives the groups of a queue from its rows. See EligibilityPolicy.

    `is_owner` says whether a session stands for a consumer, which can keep a group while it holds
    none of its records. `selected` returns the mask of a session's selector for a row. The rows do
    not show who keeps such a group, so those are `carried` over from the previous index.
    """

    queue: Queue
    reader: BatchReader
    keys: GroupKeys
    available: AvailableRows
    invalidate: Invalidate
    is_owner: Callable[[int], bool]
    selected: Callable[[int, int], int]
    carried: list[Group]

    def __post_init__(self) -> None:
        self._changed: dict[Group, None] = {}  # These await `_apply_change`.
        self.diverted = DivertedRecords(self.available, self.selected, self._changed)
        self._groups: dict[int, Group] = {}
        self._of_session: dict[int, dict[Group, None]] = {}  # never empty
        self._idle: OrderedDict[Group, None] = OrderedDict()  # only sticky, least recent first
        self._held: dict[int, _Claim] = {}  # by lease or prepared row
        self._retries: dict[int, _Claim] = {}  # by waiting row that is not due
        self._new_rows = deque(sorted((*self.queue.leases, *self.queue.prepared)))
        self._inherited_below = self.queue.next_id  # Rows with lower ids are older than this index.
        self._planned: list[Group] = []  # each with a hold for the latest update
        self._blocked = _BlockedGroups([], [], [])
        self.now_ms = 0
        self._ahead = _AHEAD_MIN

    @property
    def has_work(self) -> bool:
        return bool(self.carried or self._new_rows or self._changed)

    @property
    def is_unused(self) -> bool:
        """Whether no record of a group is leased."""
        return not (self._held or self._new_rows or self._planned)

    @property
    def is_full(self) -> bool:
        """Whether a consumer may come upon a record that it can neither take nor divert."""
        is_crowded = len(self._groups) - len(self._idle) >= GROUPS_MAX
        return is_crowded or self.diverted.size_bytes >= DIVERTED_BYTES_MAX

    def known_groups(self) -> list[Group]:
        return [*self.carried, *self._groups.values()]

    def find(self, key: int) -> Group | None:
        return self._groups.get(key)

    def count(self, session: int) -> int:
        return len(self._of_session.get(session, ()))

    # --- following the rows ----------------------------------------------------------------------

    def track_held(self, row_id: int) -> None:
        """Notes a new row that does not wait. A lease has groups only if the leader planned so."""
        queue = self.queue
        if (lease := queue.leases.get(row_id)) is None:
            is_relevant = row_id in queue.prepared
        else:
            session_id = queue.sessions[lease.session].session_id
            is_relevant = bool(self._planned) or session_id.startswith(RECLAIM_PREFIX)
        if is_relevant:
            self._new_rows.append(row_id)

    def track(self, row_id: int, row: Waiting | None) -> None:
        if row is None:
            for group in list(self.diverted.groups_in.get(row_id, ())):
                self.diverted.remove(group, row_id, group.diverted[row_id])
        is_retry = row is not None and row.history.delivery_count and row.due_at_ms > self.now_ms
        if (claim := self._retries.get(row_id)) is not None:
            self._reduce(self._retries, row_id, claim, row.bits if row and is_retry else 0)
        elif is_retry:
            self._new_rows.append(row_id)

    def eligible(self, row_id: int, _row: Waiting, /) -> int:
        return ~self.diverted.bits.get(row_id, 0)

    def reoffer_oversized(self) -> None:
        self._unblock(self._blocked.oversized)

    def advance(self, returning: Iterable[int]) -> bool:
        """Catches up for one time slice, and returns whether records may be leased.

        The `returning` leases may give records back in this update, which later ones must not pass.
        """
        queue = self.queue
        budget = self.reader.budget
        has_time = budget.time_slice()
        while self.carried:
            if not has_time():
                return False
            self._carry_over(self.carried.pop())
        while self._new_rows:
            if not has_time():
                return False
            self._index(self._new_rows[0])
            self._new_rows.popleft()
        for row_id, claim in list(self._held.items()):
            row = queue.held_row(row_id)
            if row is None or row.bits != claim.bits:
                self._reduce(self._held, row_id, claim, row.bits if row else 0)
        for group in self._planned:
            group.holds -= 1
            self._changed[group] = None
        self._planned.clear()
        self._unblock(self._blocked.returning)
        if not self.keys.are_held:
            self._unblock(self._blocked.early)
        for lease_id in returning:
            if lease_id in self._held:
                for group in self._held[lease_id].groups:
                    self._block(group, self._blocked.returning)
        self._unstick_from_former_owners()
        has_time = budget.time_slice()
        while self._changed and has_time():
            group, _ = self._changed.popitem()
            self._apply_change(group)
        return not self._changed

    def _unstick_from_former_owners(self) -> None:
        for session, groups in self._of_session.items():
            if not self.is_owner(session):
                for group in groups:
                    if group.is_sticky:
                        group.is_sticky = False
                        self._changed[group] = None

    def _carry_over(self, old: Group) -> None:
        """Keeps the owner that a group had in the previous index."""
        if old.is_sticky:
            group = self._group(old.key)
            self._assign(group, old.session)
            group.is_sticky = True
            self._changed[group] = None

    def _index(self, row_id: int) -> None:
        """Records which groups a new lease holds, or a prepared row or a delayed retry blocks."""
        queue = self.queue
        row = queue.held_row(row_id) or queue.waiting.get(row_id)
        if isinstance(row, Waiting) and (row.due_at_ms <= self.now_ms or row_id in self._retries):
            return
        if row is None:
            return
        by_key = self._keys_of(row)
        if not by_key:
            return
        groups = {self._group(key): bits for key, bits in by_key.items()}
        # A transaction may abort, and a reclaimed record may belong to another session's group.
        session = queue.leases[row_id].session if row_id in queue.leases else 0
        is_blocking = not session or any(one.session not in (0, session) for one in groups)
        for group, bits in groups.items():
            if is_blocking:
                group.blocks += 1
            else:
                group.holds += 1
                self._assign(group, session)
                if row_id < self._inherited_below:
                    group.is_sticky = self._stays(session, row.base_offset + bits.bit_length() - 1)
            self._changed[group] = None
        claims = self._retries if isinstance(row, Waiting) else self._held
        claims[row_id] = _Claim(row.bits, is_blocking, groups)

    def _keys_of(self, row: Row) -> dict[int, int]:
        """Returns the bits of the row's records by the key of their group."""
        by_key: dict[int, int] = {}
        for stored, bits in self.reader.split(row.base_offset, row.bits):
            if self.keys.detect_in(stored):
                for key, share in self._by_key(stored, row.base_offset, bits).items():
                    by_key[key] = by_key.get(key, 0) | share
        return by_key

    def _by_key(self, stored: RecordRow, base_offset: int, bits: int) -> dict[int, int]:
        shift = base_offset - stored.base_offset
        deltas = offsets_of(shift, bits)
        by_key = dict[int, int]()
        for delta, key in zip(deltas, self.keys.at(stored, deltas), strict=True):
            if key is not None:
                by_key[key] = by_key.get(key, 0) | (1 << (delta - shift))
        return by_key

    def _reduce(self, claims: dict[int, _Claim], row_id: int, claim: _Claim, bits: int) -> None:
        """Shrinks a claim to `bits`, and releases the groups that have no record left in it."""
        claim.bits = bits
        for group in [one for one, own in claim.groups.items() if not own & bits]:
            del claim.groups[group]
            if claim.is_blocking:
                group.blocks -= 1
            else:
                group.holds -= 1
            self._changed[group] = None
        if not claim.groups:
            del claims[row_id]

    def _block(self, group: Group, reason: list[Group]) -> None:
        group.blocks += 1
        reason.append(group)
        self._changed[group] = None

    def _unblock(self, reason: list[Group]) -> None:
        for group in reason:
            group.blocks -= 1
            self._changed[group] = None
        reason.clear()

    # --- groups and their lanes ------------------------------------------------------------------

    def _group(self, key: int) -> Group:
        """Finds or creates a group. At GROUPS_MAX, the least recently used idle one is
        forgotten."""
        if (group := self._groups.get(key)) is not None:
            self._idle.pop(group, None)
            return group
        if len(self._groups) >= GROUPS_MAX and self._idle:
            oldest, _ = self._idle.popitem(last=False)
            self._changed.pop(oldest, None)
            self._assign(oldest, 0)
            del self._groups[oldest.key]
        group = self._groups[key] = Group(key)
        return group

    def _assign(self, group: Group, session: int) -> None:
        """Gives the group to a session, or to none if it is 0."""
        if group.session == session:
            return
        if group.session:
            self.diverted.show(group, 0)
            del self._of_session[group.session][group]
            if not self._of_session[group.session]:
                del self._of_session[group.session]
                self.diverted.lanes.pop(group.session, None)
        group.session = session
        if session:
            self._of_session.setdefault(session, {})[group] = None

    def _stays(self, session: int, offset: int) -> bool:
        """Returns whether the session keeps the group whose latest leased record this is."""
        if not self.is_owner(session):
            return False
        stored = self.reader.find(offset)
        return not closes_group(self.reader.records(stored)[offset - stored.base_offset])

    def _apply_change(self, group: Group) -> None:
        """Frees the group if nothing keeps it, and moves its diverted records where they belong."""
        if not (group.holds or group.is_sticky):
            self._assign(group, 0)
        self.diverted.show(group, 0 if group.blocks else group.session)
        if not (group.session or group.blocks):
            for row_id, bits in list(group.diverted.items()):
                self.diverted.remove(group, row_id, bits)
                self.invalidate(row_id)
            self._changed.pop(group, None)
            self._idle.pop(group, None)
            del self._groups[group.key]
        elif not (group.holds or group.blocks or group.diverted):
            self._idle[group] = None

    # --- leasing ---------------------------------------------------------------------------------

    def examine(
        self,
        session: int,
        stored: RecordRow,
        row_id: int,
        offered: int,
        records_max: int,
        *,
        has_rivals: bool,
        may_begin: Callable[[], bool],
    ) -> tuple[int, int]:
        """Returns the first records that the session may take, and those that were diverted.

        With rivals it takes few new groups at a time, or the first large window would get them all.
        `may_begin` is called before the first new group.
        """
        if not self.keys.detect_in(stored):
            return offered, 0
        shift = self.available.rows[row_id].base_offset - stored.base_offset
        deltas = offsets_of(shift, lowest(offered, records_max + self._ahead))
        new_max = 1 + self.count(session) // _GROUPS_PER_NEW_ONE if has_rivals else records_max
        new_max = min(new_max, GROUPS_MAX - len(self._groups) + len(self._idle))
        can_divert = self.diverted.size_bytes < DIVERTED_BYTES_MAX
        taken = 0
        new: set[int] = set()  # the keys of the groups that the session would begin
        refused: dict[Group, int] = {}
        for delta, key in zip(deltas, self.keys.at(stored, deltas), strict=True):
            group = None if key is None else self._groups.get(key)
            if group is None and key is not None and self.keys.are_held:
                if self.is_full:
                    break
                group = self._group(key)
                self._block(group, self._blocked.early)
            if group is not None and (group.blocks or group.session != session):
                if not can_divert:
                    break
                self._idle.pop(group, None)  # A later key of this loop must not evict it.
                refused[group] = refused.get(group, 0) | (1 << (delta - shift))
                continue
            if group is None and key is not None and key not in new:
                if len(new) >= new_max or not (new or may_begin()):
                    break
                new.add(key)
            taken |= 1 << (delta - shift)
            records_max -= 1
            if not records_max:
                break
        for group, bits in refused.items():
            self.diverted.add(group, row_id, bits)
        self._ahead = _AHEAD_MIN if taken else min(2 * self._ahead, _AHEAD_MAX)
        return taken, sum(refused.values())

    def leased(self, session: int, stored: RecordRow, row_id: int, row: Waiting, bits: int) -> None:
        """Gives the session the groups of a lease that is being planned."""
        if not self.keys.detect_in(stored):
            return
        by_key = self._by_key(stored, row.base_offset, bits)
        for key, group_bits in by_key.items():
            group = self._group(key)
            self._assign(group, session)
            self.diverted.remove(group, row_id, group_bits)
            group.holds += 1
            self._planned.append(group)
            group.is_sticky = self._stays(session, row.base_offset + group_bits.bit_length() - 1)

    def hold_up(self, stored: RecordRow, offset: int) -> bool:
        """Blocks the group of a record that is too large for its consumer, if it has a group."""
        (key,) = self.keys.at(stored, [offset - stored.base_offset])
        if key is None:
            return False
        group = self._group(key)
        self._block(group, self._blocked.oversized)
        self.diverted.show(group, 0)
        return True


def _entry_bytes(bits: int) -> int:
    return _ENTRY_BYTES + bits.bit_length() // 7 if bits else 0

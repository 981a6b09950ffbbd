"""Records which session owns each message group, and why a group may have to wait.

A *hold* is a lease with records of the group, which keeps the group with that lease's session. A
*block* is a reason for which nobody may receive its further records. A group is in one of four
states, which `_apply_change` derives from these:

    state     condition                      its diverted records
    blocked   It has a block.                are hidden
    owned     It has a hold, or is sticky.   are in its session's lane
    idle      It is only sticky.             It has none, and may be forgotten to make room.
    free      Nothing of the above.          become ready again, and the group is deleted

For example, a lease to session 7 creates a group with one hold. Its acknowledgement releases the
hold. If the session is a consumer's, the group is sticky and becomes idle. A pull's becomes free.

A change takes effect only in `apply_changes`. A record that moves from a lease to a delayed retry
thus exchanges a hold for a block, and its group is not freed in between.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from node.delivery.queue.scheduling.ready_rows import Invalidate
from node.delivery.queue.targeting.diverted import DivertedRecords

GROUPS_MAX = 100_000
_ALL_BITS = -1


@dataclass(slots=True, eq=False)
class Group:
    """Describes a group that is not free. Only the GroupTable changes it."""

    key: int
    session: int = 0  # its owner, or 0
    is_sticky: bool = False  # The session keeps it even without a hold.
    holds: int = 0
    blocks: int = 0


class BlockReason(Enum):
    """Names the blocks that end for all groups at once. Other blocks belong to a row."""

    RETURNING = auto()  # The latest update may return records of the group.
    OVERSIZED = auto()  # Its next record is too large, until another consumer comes.
    EARLY = auto()  # It must wait until the topic's older partitions are finished.


class GroupTable:
    """Owns the groups of one queue. `invalidate` is told of each row whose diverted records become
    ready again."""

    def __init__(self, diverted: DivertedRecords, invalidate: Invalidate) -> None:
        self._diverted = diverted
        self._invalidate = invalidate
        self._groups: dict[int, Group] = {}  # by key
        self._of_session: dict[int, dict[Group, None]] = {}  # never empty
        self._idle: OrderedDict[Group, None] = OrderedDict()  # least recently used first
        self._changed: dict[Group, None] = {}  # These await `apply_changes`.
        self._planned: list[Group] = []  # once for each hold of a lease that is only planned
        self._blocked: dict[BlockReason, list[Group]] = {}  # once for each block

    def __iter__(self) -> Iterator[Group]:
        return iter(self._groups.values())

    @property
    def has_changes(self) -> bool:
        return bool(self._changed)

    @property
    def has_planned_holds(self) -> bool:
        return bool(self._planned)

    @property
    def room(self) -> int:
        """How many more groups fit, if the idle ones are forgotten."""
        return GROUPS_MAX - len(self._groups) + len(self._idle)

    def find(self, key: int) -> Group | None:
        return self._groups.get(key)

    def count(self, session: int) -> int:
        return len(self._of_session.get(session, ()))

    def use(self, key: int) -> Group:
        """Finds or creates a group that is about to get a hold or a block, and so is not idle. At
        GROUPS_MAX, the least recently used idle one is forgotten."""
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

    # --- holds -----------------------------------------------------------------------------------

    def hold(self, group: Group, session: int) -> None:
        """Adds the hold of an applied lease."""
        group.holds += 1
        self._assign(group, session)
        self._changed[group] = None

    def release(self, group: Group) -> None:
        group.holds -= 1
        self._changed[group] = None

    def hold_planned(self, group: Group, session: int) -> None:
        """Adds the hold of a lease that the current update plans, until `release_planned`."""
        group.holds += 1
        self._assign(group, session)
        self._planned.append(group)

    def release_planned(self) -> None:
        for group in self._planned:
            self.release(group)
        self._planned.clear()

    def set_sticky(self, group: Group, is_sticky: bool) -> None:
        """Sets whether the session of a group that has a hold keeps it afterwards."""
        group.is_sticky = is_sticky

    def restore_sticky(self, key: int, session: int) -> None:
        """Gives a session a group of which it may hold no record."""
        group = self.use(key)
        self._assign(group, session)
        group.is_sticky = True
        self._changed[group] = None

    def unstick_from_former_owners(self, is_owner: Callable[[int], bool]) -> None:
        for session, groups in self._of_session.items():
            if not is_owner(session):
                for group in groups:
                    if group.is_sticky:
                        group.is_sticky = False
                        self._changed[group] = None

    # --- blocks ----------------------------------------------------------------------------------

    def block(self, group: Group) -> None:
        """Adds a block, until `unblock`."""
        group.blocks += 1
        self._changed[group] = None

    def unblock(self, group: Group) -> None:
        group.blocks -= 1
        self._changed[group] = None

    def block_for(self, group: Group, reason: BlockReason) -> None:
        """Adds a block, until `unblock_all` is called with this reason."""
        self.block(group)
        self._blocked.setdefault(reason, []).append(group)
        if reason is BlockReason.OVERSIZED:
            self._diverted.show(group.key, 0)  # The current update must not try the record again.

    def unblock_all(self, reason: BlockReason) -> None:
        for group in self._blocked.pop(reason, ()):
            self.unblock(group)

    # --- diverted records ------------------------------------------------------------------------

    def keep(self, group: Group) -> None:
        """Ends the idleness of a group, before `divert` is called for it."""
        self._idle.pop(group, None)

    def divert(self, group: Group, row_id: int, bits: int) -> None:
        self._diverted.add(group.key, row_id, bits, 0 if group.blocks else group.session)

    def remove_diverted(self, group: Group, row_id: int, bits: int) -> None:
        if self._diverted.remove(group.key, row_id, bits):
            self._changed[group] = None  # It may be idle now.

    def remove_row(self, row_id: int) -> None:
        """Forgets the diverted records of a waiting row that is gone."""
        for key in self._diverted.keys_in(row_id):
            self.remove_diverted(self._groups[key], row_id, _ALL_BITS)

    # --- states ----------------------------------------------------------------------------------

    def apply_changes(self, has_time: Callable[[], bool]) -> bool:
        """Brings changed groups into their new state. Returns False if the time has run out."""
        while self._changed and has_time():
            group, _ = self._changed.popitem()
            self._apply_change(group)
        return not self._changed

    def _apply_change(self, group: Group) -> None:
        if not (group.holds or group.is_sticky):
            self._assign(group, 0)
        self._diverted.show(group.key, 0 if group.blocks else group.session)
        if not (group.session or group.blocks):
            self._free(group)
        elif not (group.holds or group.blocks or self._diverted.has_any_of(group.key)):
            self._idle[group] = None

    def _free(self, group: Group) -> None:
        for row_id in self._diverted.rows_of(group.key):
            self._diverted.remove(group.key, row_id, _ALL_BITS)
            self._invalidate(row_id)
        self._idle.pop(group, None)
        del self._groups[group.key]

    def _assign(self, group: Group, session: int) -> None:
        """Gives the group to a session, or to none if it is 0."""
        if group.session == session:
            return
        if group.session:
            self._diverted.show(group.key, 0)
            del self._of_session[group.session][group]
            if not self._of_session[group.session]:
                del self._of_session[group.session]
                self._diverted.drop_lane(group.session)
        group.session = session
        if session:
            self._of_session.setdefault(session, {})[group] = None

"""Indexes the waiting records that only the session of their message group may take.

Suppose that the offsets 1, 2 and 3 are ready, and 1 and 2 belong to a group that session 7 owns.
They would keep every other consumer from reaching offset 3. The first that meets them therefore
*diverts* them: they leave the ready records, and appear in a lane of session 7 (available.py).
While their group is blocked, they appear in no lane.

`bits` always selects records of one row, where bit 0 is the row's `base_offset`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from node.delivery.queue.targeting.available import AvailableRows, Lane

DIVERTED_BYTES_MAX = 32 << 20
_ENTRY_BYTES = 200  # for one group's records in one row, besides their bits


@dataclass(slots=True)
class _OfGroup:
    """Holds the diverted records of one group."""

    shown_to: int  # the session whose lane has them, or 0
    rows: dict[int, int] = field(default_factory=dict)  # bits by row; never empty


class DivertedRecords:
    """Holds the diverted records of a queue by the key of their group. Only the GroupTable adds,
    removes and shows them.

    `selected` returns the mask of a session's selector for a row.
    """

    def __init__(self, available: AvailableRows, selected: Callable[[int, int], int]) -> None:
        self.lanes: dict[int, Lane] = {}  # by session
        self.bits: dict[int, int] = {}  # by row
        self.size_bytes = 0  # the estimated memory of this index
        self.additions = 0  # the calls of `add`
        self._available = available
        self._selected = selected
        self._of_group: dict[int, _OfGroup] = {}
        self._keys_in: dict[int, dict[int, None]] = {}  # by row

    @property
    def is_full(self) -> bool:
        return self.size_bytes >= DIVERTED_BYTES_MAX

    def rows_of(self, key: int) -> list[int]:
        records = self._of_group.get(key)
        return [] if records is None else list(records.rows)

    def has_any_of(self, key: int) -> bool:
        return key in self._of_group

    def keys_in(self, row_id: int) -> list[int]:
        return list(self._keys_in.get(row_id, ()))

    def row_changed(self, row_id: int, gained: int) -> None:
        """Shows diverted records again that a rejected update was to remove."""
        if gained & self.bits.get(row_id, 0):
            for key in self._keys_in[row_id]:
                records = self._of_group[key]
                if records.shown_to:
                    self._lane(records.shown_to).add(row_id, records.rows[row_id])

    def show(self, key: int, session: int) -> None:
        """Moves a group's records to a session's lane, or hides them if it is 0."""
        records = self._of_group.get(key)
        if records is None or records.shown_to == session:
            return
        for row_id, bits in records.rows.items():
            if records.shown_to:
                self._lane(records.shown_to).discard(row_id, bits)
            if session:
                self._lane(session).add(row_id, bits)
        records.shown_to = session

    def add(self, key: int, row_id: int, bits: int, session: int) -> None:
        """Adds records, and shows all of their group to the session, or hides them if it is 0."""
        self.show(key, session)
        if (records := self._of_group.get(key)) is None:
            records = self._of_group[key] = _OfGroup(session)
        before = records.rows.get(row_id, 0)
        records.rows[row_id] = before | bits
        self.size_bytes += _entry_bytes(before | bits) - _entry_bytes(before)
        self._keys_in.setdefault(row_id, {})[key] = None
        self.bits[row_id] = self.bits.get(row_id, 0) | bits
        self.additions += 1
        if session:
            self._lane(session).add(row_id, bits)

    def remove(self, key: int, row_id: int, bits: int) -> bool:
        """Removes those of the records that are diverted. Returns whether they were the group's
        last in the row."""
        if (records := self._of_group.get(key)) is None:
            return False
        before = records.rows.get(row_id, 0)
        bits &= before
        if not bits:
            return False
        self.size_bytes += _entry_bytes(before ^ bits) - _entry_bytes(before)
        if records.shown_to:
            self._lane(records.shown_to).discard(row_id, bits)
        self.bits[row_id] ^= bits
        if before != bits:
            records.rows[row_id] = before ^ bits
            return False
        del records.rows[row_id], self._keys_in[row_id][key]
        if not records.rows:
            del self._of_group[key]
        if not self._keys_in[row_id]:
            del self._keys_in[row_id], self.bits[row_id]
        return True

    def drop_lane(self, session: int) -> None:
        """Forgets the lane of a session that has no group left."""
        self.lanes.pop(session, None)

    def _lane(self, session: int) -> Lane:
        if (lane := self.lanes.get(session)) is None:
            lane = self.lanes[session] = Lane(self._available, partial(self._selected, session))
        return lane


def _entry_bytes(bits: int) -> int:
    return _ENTRY_BYTES + bits.bit_length() // 7 if bits else 0

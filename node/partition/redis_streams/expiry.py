"""Holds the time at which a stream expires. Its leader decides when that time has come."""

from __future__ import annotations

import struct
from enum import IntFlag
from typing import NamedTuple

from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader
from node.partition.transactions import Key

# These deadlines are special. Nothing changes EXPIRED, and its stream only awaits deletion.
NEVER = 0
EXPIRED = 1
DEADLINE_MS_MAX = (1 << 63) - 1
EXPIRY_NAME = b"entries/expiry"

_HEAD = struct.Struct("<Q")  # the deadline
_ROW = struct.Struct("<QQQB")  # producer id, transaction number, deadline, conditions


class Condition(IntFlag):
    """Has the options NX, XX, GT and LT. The values are stored."""

    UNSET = 1
    SET = 2
    LATER = 4
    EARLIER = 8


class _Change(NamedTuple):
    transaction: Key | None  # None once it has committed
    deadline_ms: int
    conditions: int

    def holds(self, old_ms: int) -> bool:
        """Returns whether the conditions allow replacing the deadline `old_ms`."""
        if old_ms == EXPIRED:
            return False
        if not self.conditions:
            return True
        if old_ms == NEVER:
            return not self.conditions & (Condition.SET | Condition.LATER)
        return not (
            self.conditions & Condition.UNSET
            or (self.conditions & Condition.LATER and self.deadline_ms <= old_ms)
            or (self.conditions & Condition.EARLIER and self.deadline_ms >= old_ms)
        )

    def applied_to(self, old_ms: int) -> int:
        return self.deadline_ms if self.holds(old_ms) else old_ms


class Expiry:
    """A stream's deadline, as EXPIRE and PERSIST have set it.

    Changes take effect in the order of the log, because a transaction may be acknowledged before
    its commit arrives here. Those from the first open transaction on are `undecided`.
    """

    def __init__(self) -> None:
        self.deadline_ms = NEVER  # without the undecided changes
        self.undecided: list[_Change] = []
        self._expected_ms = NEVER  # if all of them commit
        self._is_changed = False

    @property
    def earliest_ms(self) -> int:
        """The first deadline that may prove to be in force, or NEVER."""
        if not self.undecided:
            return self.deadline_ms
        deadlines = (self.deadline_ms, *(one.deadline_ms for one in self.undecided))
        return min(filter(None, deadlines), default=NEVER)

    @property
    def committed_ms(self) -> int:
        """The deadline if all open transactions abort."""
        deadline_ms = self.deadline_ms
        for change in self.undecided:
            if change.transaction is None:
                deadline_ms = change.applied_to(deadline_ms)
        return deadline_ms

    def change(self, deadline_ms: int, conditions: int, transaction: Key | None = None) -> bool:
        """Records a change, and returns whether its conditions hold if all transactions commit."""
        change = _Change(transaction, deadline_ms, conditions)
        holds = change.holds(self._expected_ms)
        self._expected_ms = change.applied_to(self._expected_ms)
        self._is_changed = True
        if transaction is not None or self.undecided:
            self.undecided.append(change)
        else:
            self.deadline_ms = self._expected_ms
        return holds

    def expire(self, due_ms: int) -> None:
        """Marks the stream as expired, unless its deadline has changed since it was found due."""
        if self.deadline_ms == due_ms and not self.undecided:
            self.change(EXPIRED, 0)

    def end_transaction(self, ended: Key, *, is_committed: bool) -> None:
        """Replays the undecided changes, with those of `ended` either committed or left out."""
        changes = self.undecided
        self.undecided = []
        self._expected_ms = self.deadline_ms
        for transaction, deadline_ms, conditions in changes:
            self._is_changed = True
            if transaction != ended:
                self.change(deadline_ms, conditions, transaction)
            elif is_committed:
                self.change(deadline_ms, conditions)

    def mark_all_changed(self) -> None:
        self._is_changed |= bool(self.deadline_ms or self.undecided)

    def freeze(self) -> list[FrozenSegment]:
        if not self._is_changed:
            return []
        self._is_changed = False
        rows = (_ROW.pack(*(key or (0, 0)), ms, when) for key, ms, when in self.undecided)
        data = VERSION_BYTE + _HEAD.pack(self.deadline_ms) + b"".join(rows)
        return [(EXPIRY_NAME, (lambda: data) if self.deadline_ms or self.undecided else None)]

    def restore(self, reader: SegmentReader) -> None:
        (self.deadline_ms,) = reader.numbers(_HEAD)
        self._expected_ms = self.deadline_ms
        for producer_id, number, deadline_ms, conditions in reader.rest(_ROW):
            self.change(deadline_ms, conditions, (producer_id, number) if number else None)
        self._is_changed = False

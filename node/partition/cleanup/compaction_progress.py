"""Remembers how far key compaction has come, so that any leader can continue it."""

from __future__ import annotations

import struct
from typing import NamedTuple

from node.partition.commands import EndCompaction
from node.partition.state import SegmentReader, SingleSegmentTable

MARKS_MAX = 64

_HEAD = struct.Struct("<QQQQ?")
_MARK = struct.Struct("<QQ")


class _Mark(NamedTuple):
    """Since `at_ms`, no tombstone below `offset` has had an older record of its key."""

    offset: int
    at_ms: int


class CompactionProgress(SingleSegmentTable):
    """Holds the outcome of the rounds so far. EndCompaction explains the attributes.

    A *tombstone* is a record that deletes its key, and is itself removed after a retention time.
    That time starts when it is *alone*: the older records of its key are gone. Marks keep these
    times for ranges of offsets. Dropping a mark only makes its tombstones wait for the next one.
    """

    SEGMENT = b"compaction"

    def __init__(self) -> None:
        super().__init__()
        self.scanned_offset = 0
        self.clean_offset = 0
        self.expired_until_ms = 0
        self.ended_at_ms = 0
        self.has_held_records = False
        self._marks: list[_Mark] = []

    def end_round(self, command: EndCompaction, wall_time_ms: int) -> None:
        if command.has_tombstones and command.clean_offset > self.clean_offset:
            self._add_mark(_Mark(command.clean_offset, wall_time_ms))
        self.scanned_offset = max(self.scanned_offset, command.scanned_offset)
        self.clean_offset = max(self.clean_offset, command.clean_offset)
        self.expired_until_ms = max(self.expired_until_ms, command.expired_until_ms)
        self.ended_at_ms = wall_time_ms
        self.has_held_records = command.has_held_records
        while len(self._marks) > 1 and self._marks[1].at_ms <= self.expired_until_ms:
            del self._marks[0]
        self._has_changed = True

    def restart_retention(self, now_ms: int) -> None:
        """Restarts the retention of all tombstones, because their times are not reliable."""
        if self.ended_at_ms:
            self._marks = [mark._replace(at_ms=now_ms) for mark in self._marks[-1:]]
            self.ended_at_ms = min(self.ended_at_ms, now_ms)
            self.expired_until_ms = 0
            self._has_changed = True

    def expired_offset(self, until_ms: int) -> int:
        """Returns the offset below which all tombstones have been alone since `until_ms`."""
        return max((mark.offset for mark in self._marks if mark.at_ms <= until_ms), default=0)

    def has_expiries(self, until_ms: int) -> bool:
        """Returns whether `until_ms` reaches tombstones that no round has tried to remove."""
        return any(self.expired_until_ms < mark.at_ms <= until_ms for mark in self._marks)

    def _add_mark(self, mark: _Mark) -> None:
        marks = self._marks
        marks.append(mark._replace(at_ms=max(mark.at_ms, self.expired_until_ms + 1)))
        if len(marks) > MARKS_MAX:
            # Dropping the mark with the closest neighbours delays tombstones the least.
            inner = range(1, len(marks) - 1)
            del marks[min(inner, key=lambda at: marks[at + 1].at_ms - marks[at - 1].at_ms)]

    def _encode(self) -> bytes:
        offsets = self.scanned_offset, self.clean_offset
        head = _HEAD.pack(*offsets, self.expired_until_ms, self.ended_at_ms, self.has_held_records)
        return head + b"".join(_MARK.pack(*mark) for mark in self._marks)

    def _decode(self, reader: SegmentReader) -> None:
        self.scanned_offset, self.clean_offset, *rest = reader.numbers(_HEAD)
        self.expired_until_ms, self.ended_at_ms, self.has_held_records = rest
        self._marks = [_Mark(*numbers) for numbers in reader.rows(_MARK)]

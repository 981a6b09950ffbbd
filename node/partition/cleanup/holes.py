"""Tracks holes: ranges of batches that were removed although older records remain.

Without them, one record that is never settled would keep every later batch on disk.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

_SEGMENT = b"holes"
HOLES_MAX = 10_000
_HOLE = struct.Struct("<QQQQQ")
_first_offset = attrgetter("first_offset")


class Hole(NamedTuple):
    """Covers first_offset <= offset < next_offset. Those records took `stored_bytes`, in the log
    entries from `first_index` to `last_index`, which hold no other record."""

    first_offset: int
    next_offset: int
    stored_bytes: int
    first_index: int
    last_index: int


class Holes:
    """Keeps the holes sorted and merges adjacent ones. `records` and `stored_bytes` are totals.
    The partition's last batch is never in a hole."""

    def __init__(self) -> None:
        self.records = 0
        self.stored_bytes = 0
        self._holes: list[Hole] = []
        self._totals: list[tuple[int, int]] = []  # cached records and bytes before each hole
        self._has_changed = False

    def __len__(self) -> int:
        return len(self._holes)

    def __iter__(self) -> Iterator[Hole]:
        return iter(self._holes)

    @property
    def is_full(self) -> bool:
        return len(self._holes) >= HOLES_MAX

    def add(self, hole: Hole) -> bool:
        """Adds a hole. Returns False if it overlaps another or would exceed HOLES_MAX."""
        holes = self._holes
        at = bisect_left(holes, hole.first_offset, key=_first_offset)
        # holes[begin:end] will be the neighbors that touch the new hole, and merge with it.
        begin = at
        end = at
        if at and holes[at - 1].next_offset >= hole.first_offset:
            if holes[at - 1].next_offset > hole.first_offset:
                return False
            begin -= 1
        if at < len(holes) and holes[at].first_offset <= hole.next_offset:
            if holes[at].first_offset < hole.next_offset:
                return False
            end += 1
        if begin == end and len(holes) >= HOLES_MAX:
            return False
        self._count(hole, 1)
        parts = [*holes[begin:at], hole, *holes[at:end]]
        holes[begin:end] = [
            Hole(
                parts[0].first_offset,
                parts[-1].next_offset,
                sum(part.stored_bytes for part in parts),
                parts[0].first_index,
                parts[-1].last_index,
            )
        ]
        return True

    def copy_from(self, other: Holes) -> None:
        """Replaces all holes with those of `other`."""
        self.records = other.records
        self.stored_bytes = other.stored_bytes
        self._holes = other._holes.copy()
        self._totals = []
        self._has_changed = other._has_changed

    def has_room_for(self, first: int, end: int) -> bool:
        """Returns whether a hole there stays within HOLES_MAX, as any that touches another does."""
        return len(self._holes) < HOLES_MAX or bool(self.within(first - 1, end + 1))

    def trim(self, first_offset: int) -> int:
        """Drops the holes that begin at or below the offset. Returns the first offset left."""
        while self._holes and self._holes[0].first_offset <= first_offset:
            hole = self._holes.pop(0)
            self._count(hole, -1)
            first_offset = max(first_offset, hole.next_offset)
        return first_offset

    def skip(self, offset: int) -> int:
        """Returns the end of the hole that contains `offset`, or else `offset`."""
        at = bisect_right(self._holes, offset, key=_first_offset)
        return max(offset, self._holes[at - 1].next_offset) if at else offset

    def within(self, first: int, end: int) -> list[Hole]:
        """Returns the holes that overlap first <= offset < end."""
        at = bisect_right(self._holes, first, key=_first_offset)
        if at and self._holes[at - 1].next_offset > first:
            at -= 1
        return self._holes[at : bisect_left(self._holes, end, key=_first_offset)]

    def above(self, offset: int) -> tuple[int, int]:
        """Returns the records and stored bytes of the holes that begin at or above the offset."""
        if not self._holes or offset <= self._holes[0].first_offset:
            return self.records, self.stored_bytes
        if offset > self._holes[-1].first_offset:
            return 0, 0
        if not self._totals:
            counts = accumulate(hole.next_offset - hole.first_offset for hole in self._holes)
            sizes = accumulate(hole.stored_bytes for hole in self._holes)
            self._totals = [(0, 0), *zip(counts, sizes, strict=True)]
        records, size = self._totals[bisect_left(self._holes, offset, key=_first_offset)]
        return self.records - records, self.stored_bytes - size

    def _count(self, hole: Hole, sign: int) -> None:
        """Updates the totals for a hole that is added (`sign` is 1) or dropped (-1)."""
        self.records += sign * (hole.next_offset - hole.first_offset)
        self.stored_bytes += sign * hole.stored_bytes
        self._totals = []
        self._has_changed = True

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        self._has_changed |= bool(self._holes)

    def freeze(self) -> list[FrozenSegment]:
        if not self._has_changed:
            return []
        self._has_changed = False
        holes = self._holes.copy()
        return [(_SEGMENT, (lambda: _encode(holes)) if holes else None)]

    def restore(self, name: bytes, data: bytes) -> None:
        self._holes = [Hole(*numbers) for numbers in SegmentReader(name, data).rest(_HOLE)]
        for hole in self._holes:
            self._count(hole, 1)
        self._has_changed = False


def _encode(holes: list[Hole]) -> bytes:
    return VERSION_BYTE + b"".join([_HOLE.pack(*hole) for hole in holes])

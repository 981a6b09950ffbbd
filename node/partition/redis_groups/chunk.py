"""Stores the pending entries of neighbouring offsets in columns, at 45 bytes for each."""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from node.partition.redis_groups.ids import SEQ_MASK
from node.partition.state import VERSION_BYTE, SegmentReader

CHUNK_OFFSETS = 1_024
NO_CONSUMER = 0
# A stamp is a wall time in its upper bits, and orders deliveries of one millisecond in the others.
# Entries without a consumer have negative stamps, in the order of their release.
TICK_BITS = 16

_TYPES = "qQQIqQB"
_COUNT = struct.Struct("<H")
assert sys.byteorder == "little", "checkpoints store the columns as they are in memory"


class Pending(NamedTuple):
    """Describes one pending entry. It `holds` its record if that is not settled and in no row."""

    offset: int
    ms: int
    seq: int
    consumer: int
    stamp: int
    deliveries: int
    holds: int

    @property
    def id(self) -> int:
        return self.ms << 64 | self.seq

    @property
    def delivered_at_ms(self) -> int:
        return max(0, self.stamp >> TICK_BITS)


class Chunk:
    """Has a column for each field of Pending, sorted by offset and therefore by id."""

    __slots__ = (
        "_oldest",
        "_owners",
        "columns",
        "consumers",
        "holds",
        "ms",
        "offsets",
        "seq",
        "stamps",
    )

    def __init__(self) -> None:
        self.columns = [array(code) for code in _TYPES]
        self.offsets, self.ms, self.seq, self.consumers, self.stamps, _, self.holds = self.columns
        self._oldest: int | None = None
        self._owners: frozenset[int] | None = None

    def __len__(self) -> int:
        return len(self.offsets)

    def __getitem__(self, at: int) -> Pending:
        return Pending(*[column[at] for column in self.columns])

    @property
    def last_id(self) -> int:
        return self.ms[-1] << 64 | self.seq[-1]

    @property
    def oldest(self) -> int:
        """The lowest stamp, by which searches for idle entries skip the chunk."""
        if self._oldest is None:
            self._oldest = min(self.stamps)
        return self._oldest

    @property
    def owners(self) -> frozenset[int]:
        """The consumers that have entries here."""
        if self._owners is None:
            self._owners = frozenset(self.consumers)
        return self._owners

    def forget_summaries(self) -> None:
        self._oldest = self._owners = None

    def place_of(self, entry_id: int) -> int:
        """Returns the place of the first entry whose id is not lower."""
        ms = entry_id >> 64
        first = bisect_left(self.ms, ms)
        return bisect_left(self.seq, entry_id & SEQ_MASK, first, bisect_right(self.ms, ms, first))

    def insert(self, at: int, columns: Sequence[Sequence[int]]) -> None:
        for column, values in zip(self.columns, columns, strict=True):
            column[at:at] = array(column.typecode, values)

    def delete(self, first: int, end: int) -> None:
        for column in self.columns:
            del column[first:end]

    def encode(self) -> bytes:
        """Returns the segment. A column with one value throughout stores it once."""
        parts = [VERSION_BYTE, _COUNT.pack(len(self))]
        for column in self.columns:
            data = column.tobytes()
            first = data[: column.itemsize]
            parts += (b"\1", first) if data == first * len(column) else (b"\0", data)
        return b"".join(parts)

    @classmethod
    def decode(cls, name: bytes, data: bytes) -> Chunk:
        reader, chunk = SegmentReader(name, data), cls()
        (count,) = reader.numbers(_COUNT)
        for column in chunk.columns:
            if reader.take(1) == b"\1":
                column.frombytes(reader.take(column.itemsize) * count)
            else:
                column.frombytes(reader.take(column.itemsize * count))
        return chunk

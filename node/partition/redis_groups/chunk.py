"""Stores the pending entries of neighbouring offsets in columns, at 45 bytes for each.

A pending entry is one that a Redis group has delivered and that is not acknowledged yet. A chunk
covers CHUNK_OFFSETS consecutive offsets from its `base`, and has two views of its entries:

- A row is a position in the columns, which are arrays sorted by offset.
- A bitmap is an integer whose bit i stands for the offset `base + i`. Every set of entries that a
  method takes or returns is a bitmap.

With base 1024, entries at the offsets 1024 and 1027 are the rows 0 and 1, and the bitmap 0b1001.

The consumers' numbers are also kept as bit planes: plane n is the bitmap of the rows whose number
has bit n set. Finding the entries of a consumer then takes one operation for each plane.

One command may remove millions of entries, so a removal only clears bits. Its rows stay in the
columns until a checkpoint, which proceeds chunk by chunk, drops them.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, pairwise, starmap
from operator import lt
from typing import NamedTuple

from node.partition.offset_bits import bits_at, offsets_of, range_bits
from node.partition.redis_streams.ids import SEQUENCE_MAX
from node.partition.state import VERSION_BYTE, SegmentReader

CHUNK_OFFSETS = 1_024
NO_CONSUMER = 0
# A stamp is a wall time in its upper bits, and orders deliveries of one millisecond in the others.
# Entries without a consumer have negative stamps, in the order of their release.
TICK_BITS = 16

_COLUMN_TYPES = "qQQIqQ"  # the array type of each field of Pending, except `holds`
_ONE_VALUE, _ALL_VALUES = b"\1", b"\0"  # In a checkpoint, one of these precedes each column.
# Table n translates a byte into the digit "0" or "1" of its bit n, for `int(digits, 2)`.
_DIGITS = [bytes(b"01"[byte >> bit & 1] for byte in range(256)) for bit in range(8)]
_MARKS = bytes.maketrans(b"ab", b"\0\1")
_BYTES = bytes(range(256))
_FEW_ROWS = 64  # With fewer rows, `restore` simply loops over the offsets.
_COUNT = struct.Struct("<H")
assert sys.byteorder == "little", "checkpoints store the columns as they are in memory"


class Pending(NamedTuple):
    """Describes one pending entry. Its Redis id is `ms`-`seq`.

    `holds` is 1 while the entry is the lease on its record. It is 0 if the record is gone, or if
    the queue tracks the record in a row of its own.
    """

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
    """Has a column for each field of Pending except `holds`, sorted by offset and therefore by id.

    Three bitmaps contain each other: `_rows` has the offsets with a row, `bits` those of them that
    are still pending, and `held` those of them that hold their records.
    """

    __slots__ = (
        *("base", "bits", "held", "last_id", "offsets", "ms", "seq", "consumers", "stamps"),
        *("stamp_floor", "_columns", "_is_frozen", "_planes", "_rows"),
    )

    def __init__(self, base: int) -> None:
        self.base = base
        self.bits = 0
        self.held = 0
        self.last_id = 0
        self._planes: list[int] = []  # Bitmap n has the rows whose consumer's number has bit n.
        self.stamp_floor = 1 << 63  # No entry has a lower stamp, so searches can skip the chunk.
        self._set_columns([array(code) for code in _COLUMN_TYPES], 0)

    def _set_columns(self, columns: list[array[int]], rows: int) -> None:
        self._columns = columns
        self._rows = rows
        self._is_frozen = False  # True while a checkpoint shares the columns
        self.offsets, self.ms, self.seq, self.consumers, self.stamps, _ = columns

    # --- reading ---------------------------------------------------------------------------------

    def entry(self, offset: int) -> Pending:
        at = bisect_left(self.offsets, offset)
        holds = (self.held >> (offset - self.base)) & 1
        _, ms, seq, consumers, stamps, counts = self._columns
        return Pending(offset, ms[at], seq[at], consumers[at], stamps[at], counts[at], holds)

    def entries(self, bits: int) -> Iterator[Pending]:
        return map(self.entry, offsets_of(self.base, bits))

    def id_at(self, row: int) -> int:
        return self.ms[row] << 64 | self.seq[row]

    def row_of(self, entry_id: int) -> int:
        """Returns the first row whose id is not lower."""
        ms = entry_id >> 64
        first = bisect_left(self.ms, ms)
        end = bisect_right(self.ms, ms, first)
        return bisect_left(self.seq, entry_id & SEQUENCE_MAX, first, end)

    def between(self, first: int, end: int) -> int:
        """Returns the entries with first <= offset < end."""
        first = first - self.base
        end = end - self.base
        bits = self.bits if end >= CHUNK_OFFSETS else self.bits & ((1 << max(0, end)) - 1)
        return (bits >> first) << first if first > 0 else bits

    def in_rows(self, first: int, end: int) -> int:
        """Returns the entries with first <= row < end."""
        return self.between(self.offsets[first], self.offsets[end - 1] + 1) if first < end else 0

    def owned_by(self, consumer: int) -> int:
        """Returns the entries of a consumer, by matching each bit of its number with one plane."""
        bits = self.bits
        for plane in self._planes:
            bits &= plane if consumer & 1 else ~plane
            consumer >>= 1
        return 0 if consumer else bits  # No row has a number with more bits than planes.

    def owners(self, bits: int) -> Iterable[tuple[int, int]]:
        """Returns the consumers of these entries, each with its number of them."""
        last = self.consumers[bisect_left(self.offsets, self.base + bits.bit_length() - 1)]
        count = bits.bit_count()
        if count == 1 or (self.owned_by(last) & bits) == bits:
            return ((last, count),)
        return Counter(self.values(self.consumers, bits)).items()

    def owners_later(self, bits: int) -> Iterator[tuple[int, int]]:
        """Returns the present result of `owners`, but computes it only when it is read."""
        return _counted(self.consumers[:], self._rows, bits)

    def values(self, column: array[int], bits: int) -> Iterable[int]:
        """Returns the values that these entries have in a column."""
        return column if bits == self._rows else compress(column, _marks(self._rows, bits))

    def lowest_stamp(self) -> int:
        """Visits all entries, and raises `stamp_floor` to the result."""
        self.stamp_floor = min(self.values(self.stamps, self.bits))
        return self.stamp_floor

    @property
    def has_rising_ids(self) -> bool:
        """Only an entry whose record is gone can be followed by a lower id."""
        ids = zip(self.ms, self.seq, strict=True)
        return self.held == self._rows or all(starmap(lt, pairwise(ids)))

    # --- changing --------------------------------------------------------------------------------

    def write(self, bits: int, columns: list[list[int]]) -> None:
        """Adds entries of one consumer and stamp. No other may be pending within their span.
        A column with one value gives it to all of them."""
        offsets, _, _, consumers, stamps, _ = columns
        first = bisect_left(self.offsets, offsets[0])
        end = bisect_right(self.offsets, offsets[-1])
        self._thaw()
        for column, values in zip(self._columns, columns, strict=True):
            column[first:end] = array(column.typecode, values) * (len(offsets) // len(values))
        # The new rows have replaced any removed ones within their span.
        others = ~range_bits(offsets[0] - self.base, offsets[-1] + 1 - offsets[0])
        planes = self._planes + [0] * (consumers[0].bit_length() - len(self._planes))
        self._planes = [
            plane | bits if consumers[0] >> n & 1 else plane & others
            for n, plane in enumerate(planes)
        ]
        self.stamp_floor = min(self.stamp_floor, stamps[0])
        if bits > self.bits:  # The greater of two disjoint bitmaps has the highest offset.
            self.last_id = self.id_at(first + len(offsets) - 1)
        self._rows = self._rows & others | bits
        self.bits |= bits

    def update(self, entry: Pending) -> int:
        """Changes the delivery of a pending entry. Returns its former consumer."""
        self._thaw()
        at = bisect_left(self.offsets, entry.offset)
        former = self.consumers[at]
        self.consumers[at] = entry.consumer
        self.stamps[at] = entry.stamp
        self._columns[-1][at] = entry.deliveries
        self._planes += [0] * (entry.consumer.bit_length() - len(self._planes))
        flipped = former ^ entry.consumer
        for n in range(flipped.bit_length()):
            if (flipped >> n) & 1:
                self._planes[n] ^= 1 << (entry.offset - self.base)
        self.stamp_floor = min(self.stamp_floor, entry.stamp)
        return former

    def remove(self, bits: int) -> None:
        self.bits ^= bits
        self.held &= self.bits
        if bits > self.bits > 0:  # The last entry is among the removed ones.
            last = self.base + self.bits.bit_length() - 1
            self.last_id = self.id_at(bisect_left(self.offsets, last))

    def limit_stamps(self, stamp_max: int) -> None:
        self._thaw()
        self.stamps[:] = array("q", [min(n, stamp_max) for n in self.stamps])
        self.stamp_floor = min(self.stamp_floor, stamp_max)

    def drop_removed_rows(self) -> None:
        if self._rows != self.bits:
            self._set_columns(_selected(self._columns, self._rows, self.bits), self.bits)

    def _thaw(self) -> None:
        """Copies the columns before a change, if a checkpoint is still using them."""
        if self._is_frozen:
            self._set_columns([column[:] for column in self._columns], self._rows)

    # --- checkpoints -----------------------------------------------------------------------------

    def freeze(self) -> Callable[[], bytes]:
        """Returns the encoder of the present entries. A column with one value stores it once."""
        self._is_frozen = True
        columns = self._columns
        rows = self._rows
        bits = self.bits
        held = self.held

        def encode() -> bytes:
            kept = _selected(columns, rows, bits)
            if self._columns is columns:  # Nothing was written since, so free the removed rows.
                self._set_columns(kept, bits)
            parts = [VERSION_BYTE, _COUNT.pack(bits.bit_count())]
            for column in (*kept, array("B", _marks(bits, held))):
                data = column.tobytes()
                first = data[: column.itemsize]
                parts += (_ONE_VALUE, first) if data == first * len(column) else (_ALL_VALUES, data)
            return b"".join(parts)

        return encode

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        holds = array("B")
        (count,) = reader.numbers(_COUNT)
        for column in (*self._columns, holds):
            if reader.take(1) == _ONE_VALUE:
                column.frombytes(reader.take(column.itemsize) * count)
            else:
                column.frombytes(reader.take(column.itemsize * count))
        if count < _FEW_ROWS or count == CHUNK_OFFSETS:
            self.bits = self._rows = bitmap(self.base, self.offsets)
        else:  # This has the same result without a loop over the offsets.
            self.bits = self._rows = int(self._spread(b"\1" * count).translate(_DIGITS[0]), 2)
        self.held = sum(self._planes_of(holds))  # Only plane 0 has any bits.
        self.last_id = self.id_at(-1)
        self._planes = self._planes_of(self.consumers)
        self.stamp_floor = min(self.stamps)

    def _planes_of(self, column: array[int]) -> list[int]:
        """Returns the bit planes of a column. Byte operations replace a loop over the rows."""
        if column == column[:1] * len(column):
            return [self.bits if column[0] >> n & 1 else 0 for n in range(column[0].bit_length())]
        data = column.tobytes()
        size = column.itemsize
        lanes = [data[n::size] for n in range(size)]  # Lane n has byte n of every value.
        while lanes[-1] == bytes(len(column)):
            lanes.pop()
        return [int(one.translate(bit), 2) for one in map(self._spread, lanes) for bit in _DIGITS]

    def _spread(self, by_row: bytes) -> bytes:
        """Returns a byte for each offset, highest first, which is 0 where there is no row.

        `bytes.maketrans(indexes, values)` returns 256 bytes with each value at its index, which
        avoids a loop over the rows. An offset's lowest byte is its index among 256 offsets. The
        last value for an index wins, so the arguments begin by setting every index to 0.
        """
        if len(by_row) == CHUNK_OFFSETS:
            return by_row[::-1]
        indexes = self.offsets.tobytes()[:: self.offsets.itemsize]
        ends = [bisect_left(self.offsets, self.base + n) for n in range(0, CHUNK_OFFSETS + 1, 256)]
        tables = [
            bytes.maketrans(_BYTES + indexes[first:end], bytes(256) + by_row[first:end])
            for first, end in pairwise(ends)
        ]
        return b"".join(tables)[::-1]


def bitmap(base: int, offsets: Sequence[int]) -> int:
    """Returns the bits of some sorted offsets of one chunk."""
    if offsets[-1] - offsets[0] < len(offsets):
        return range_bits(offsets[0] - base, len(offsets))
    return bits_at([offset - base for offset in offsets], CHUNK_OFFSETS)


def by_chunk(ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yields the chunk numbers and bits of (first, count) ranges. It joins rising neighbours."""
    key = 0
    bits = 0
    for first, count in ranges:
        while count > 0:
            number, delta = divmod(first, CHUNK_OFFSETS)
            if bits and (number != key or bits >> delta):
                yield key, bits
                bits = 0
            taken = min(count, CHUNK_OFFSETS - delta)
            key = number
            bits = bits | range_bits(delta, taken)
            first = first + taken
            count = count - taken
    if bits:
        yield key, bits


def _marks(rows: int, bits: int) -> bytes:
    """Returns a byte for each of `rows`, which is 1 if it is among `bits`.

    For example, the rows 0b1011 and the bits 0b1000 give the bytes 0, 0, 1.

    To avoid a loop, both bitmaps are written as ASCII digits and added byte by byte. The sum is
    "`" ("0" + "0") for no row, "a" ("1" + "0") for a row and "b" ("1" + "1") for a chosen one.
    """
    row_digits = int.from_bytes(f"{rows:0{CHUNK_OFFSETS}b}".encode())
    chosen_digits = int.from_bytes(f"{bits:0{CHUNK_OFFSETS}b}".encode())
    sums = (row_digits + chosen_digits).to_bytes(CHUNK_OFFSETS, "little")  # lowest offset first
    return sums.translate(_MARKS, delete=b"`")


def _counted(column: array[int], rows: int, bits: int) -> Iterator[tuple[int, int]]:
    yield from Counter(compress(column, _marks(rows, bits))).items()


def _selected(columns: list[array[int]], rows: int, bits: int) -> list[array[int]]:
    """Returns copies of the columns with only those of their `rows` that are among `bits`."""
    if rows == bits:
        return [column[:] for column in columns]
    marks = _marks(rows, bits)
    return [array(column.typecode, list(compress(column, marks))) for column in columns]

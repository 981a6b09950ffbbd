"""Sets of offsets as integers: bit i of `bits` stands for offset `base + i`.

Python's integers do unions, differences and counts of thousands of records at once, cost a bit a
record, and never change in place, so freezing one for a checkpoint copies nothing. Rejected:
Roaring bitmaps (pyroaring), which win where sets are sparse over millions; here they are dense and
end where the ack floor has passed.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import compress

from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

BLOCK_OFFSETS = 4_096
_FULL = (1 << BLOCK_OFFSETS) - 1
_SEGMENT_BLOCKS = 16
_SPARSE_MAX = 32  # below this many bits, visiting runs is faster than visiting all positions
_BLOCK_HEAD = struct.Struct("<BH")  # number within the segment, bytes that follow


def run_bits(first: int, count: int) -> int:
    """`count` offsets from `first` on, relative to the same base."""
    return ((1 << count) - 1) << first


def bytes_of(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def bits_at(places: Sequence[int], count: int) -> int:
    """Those places of `count`."""
    if len(places) == count:
        return run_bits(0, count)
    marks = bytearray(b"0" * count)
    for place in places:
        marks[count - 1 - place] = 49  # "1"
    return int(marks, 2)


def runs(base: int, bits: int) -> Iterator[tuple[int, int]]:
    """(first, last) of each run of consecutive offsets, in order."""
    while bits:
        gap = (bits & -bits).bit_length() - 1
        bits >>= gap
        count = _low_ones(bits)
        yield base + gap, base + gap + count - 1
        bits >>= count
        base += gap + count


def first_bit(bits: int) -> int:
    """Returns the position of the lowest set bit."""
    return (bits & -bits).bit_length() - 1


def offsets_of(base: int, bits: int) -> Sequence[int]:
    """Returns the offsets in ascending order."""
    if not bits:
        return ()
    gap, count = first_bit(bits), bits.bit_count()
    span = range(base + gap, base + bits.bit_length())
    if count == len(span):
        return span
    if count < _SPARSE_MAX:
        return [n for first, last in runs(base, bits) for n in range(first, last + 1)]
    return list(compress(span, f"{bits >> gap:b}"[::-1].replace("0", "\0").encode()))


def lowest(bits: int, count: int) -> int:
    """The `count` lowest of the set bits, all if there are fewer."""
    if bits.bit_count() <= count:
        return bits
    low, high = 0, bits.bit_length()  # the answer ends within low < end <= high
    while high - low > 1:
        middle = (low + high) // 2
        if (bits & ((1 << middle) - 1)).bit_count() < count:
            low = middle
        else:
            high = middle
    return bits & ((1 << high) - 1)


def _low_ones(bits: int) -> int:
    """How many bits are set from the lowest one on."""
    return (~bits & (bits + 1)).bit_length() - 1


class SettledOffsets:
    """All offsets below `floor`, and some above it: one integer for each 4,096 of them. What lies
    behind a record that is never settled costs at most a bit a record."""

    def __init__(self, floor: int = 0) -> None:
        self.floor = floor
        self._blocks: dict[int, int] = {}
        self._dirty: dict[int, None] = {}  # segments

    def add(self, base: int, bits: int) -> None:
        """Settle them. Those below the floor are settled already."""
        if base < self.floor:
            bits >>= self.floor - base
            base = self.floor
        number, shift = divmod(base, BLOCK_OFFSETS)
        bits <<= shift
        blocks = self._blocks
        while bits:
            part = bits & _FULL
            if part:
                block = blocks.get(number, 0) | part
                blocks[number] = _FULL if block == _FULL else block
                self._dirty[number // _SEGMENT_BLOCKS] = None
            bits >>= BLOCK_OFFSETS
            number += 1
        self._raise_floor()

    def add_run(self, first: int, end: int) -> None:
        """Settle first <= offset < end, millions of them in no time."""
        if first <= self.floor:
            self.raise_to(end)
            return
        for number, bits in by_block(first, end):
            block = self._blocks.get(number, 0) | bits
            self._blocks[number] = _FULL if block == _FULL else block
            self._dirty[number // _SEGMENT_BLOCKS] = None

    def block(self, number: int) -> int:
        """Those settled of the offsets from number * BLOCK_OFFSETS on."""
        below = self.floor - number * BLOCK_OFFSETS
        if below >= BLOCK_OFFSETS:
            return _FULL
        return self._blocks.get(number, 0) | run_bits(0, max(0, below))

    def holds_run(self, first: int, end: int) -> bool:
        """Whether all of first <= offset < end are settled."""
        runs = by_block(max(first, self.floor), end)
        return not any(bits & ~self._blocks.get(number, 0) for number, bits in runs)

    def count(self, first: int, end: int) -> int:
        """Returns how many of first <= offset < end are settled."""
        runs = by_block(max(first, self.floor), end)
        above = sum((bits & self._blocks.get(number, 0)).bit_count() for number, bits in runs)
        return max(0, min(end, self.floor) - first) + above

    def holds_all(self, base: int, bits: int) -> bool:
        """Whether every one of them is settled."""
        if base < self.floor:
            bits >>= self.floor - base
            base = self.floor
        number, shift = divmod(base, BLOCK_OFFSETS)
        bits <<= shift
        while bits:
            if bits & _FULL & ~self._blocks.get(number, 0):
                return False
            bits >>= BLOCK_OFFSETS
            number += 1
        return True

    def unsettled(self, base: int, bits: int) -> int:
        """Those of them that are not settled."""
        if base < self.floor:
            bits = bits >> (self.floor - base) << (self.floor - base)
        number, shift = divmod(base, BLOCK_OFFSETS)
        for place in range((shift + bits.bit_length() - 1) // BLOCK_OFFSETS + 1):
            if block := self._blocks.get(number + place):
                bits &= ~(block << place * BLOCK_OFFSETS >> shift)
        return bits

    def move(self, floor: int) -> None:
        """Settled is what lies below `floor`, and nothing else: a new start."""
        self.floor = floor
        self.mark_all_changed()
        self._blocks.clear()

    def raise_to(self, floor: int) -> None:
        """All below `floor` counts as settled now."""
        if floor <= self.floor:
            return
        self.floor = floor
        for number in [n for n in self._blocks if (n + 1) * BLOCK_OFFSETS <= floor]:
            self._forget(number)
        self._raise_floor()

    def _raise_floor(self) -> None:
        while True:
            number, shift = divmod(self.floor, BLOCK_OFFSETS)
            settled = _low_ones(self._blocks.get(number, 0) >> shift)
            if not settled:
                return
            self.floor += settled
            if shift + settled < BLOCK_OFFSETS:
                return
            self._forget(number)

    def _forget(self, number: int) -> None:
        del self._blocks[number]
        self._dirty[number // _SEGMENT_BLOCKS] = None

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        self._dirty.update((number // _SEGMENT_BLOCKS, None) for number in self._blocks)

    def freeze(self, prefix: bytes) -> list[FrozenSegment]:
        """The changed segments, their names behind `prefix`. The floor is the owner's to keep."""
        frozen: list[FrozenSegment] = []
        for segment in self._dirty:
            first = segment * _SEGMENT_BLOCKS
            blocks = [self._blocks.get(first + at, 0) for at in range(_SEGMENT_BLOCKS)]
            frozen.append(
                (prefix + b"%016x" % segment, partial(_encode, blocks) if any(blocks) else None)
            )
        self._dirty = {}
        return frozen

    def restore(self, name: bytes, segment: int, data: bytes) -> None:
        """Take in one segment, after the floor."""
        reader = SegmentReader(name, data)
        for number, size in reader.rows(_BLOCK_HEAD):
            block = int.from_bytes(reader.take(size), "little") if size else _FULL
            self._blocks[segment * _SEGMENT_BLOCKS + number] = block


def by_block(first: int, end: int) -> Iterator[tuple[int, int]]:
    """(number, bits) of each block that has some of first <= offset < end."""
    while first < end:
        number, shift = divmod(first, BLOCK_OFFSETS)
        count = min(end - first, BLOCK_OFFSETS - shift)
        yield number, run_bits(shift, count)
        first += count


def _encode(blocks: list[int]) -> bytes:
    """A full block has no bytes, an empty one does not appear."""
    parts = [VERSION_BYTE]
    for number, block in enumerate(blocks):
        if block:
            data = b"" if block == _FULL else bytes_of(block)
            parts += (_BLOCK_HEAD.pack(number, len(data)), data)
    return b"".join(parts)

"""Represents sets of offsets as integers: bit i of `bits` stands for offset `base + i`.

Python integers combine and count thousands of records in one operation, cost one bit per record,
and are immutable, so a checkpoint copies nothing. Roaring bitmaps are better for sparse sets over
millions of offsets, but these sets are dense and are dropped as the ack floor passes them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import compress

from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

BLOCK_OFFSETS = 4_096
_FULL = (1 << BLOCK_OFFSETS) - 1
_SEGMENT_BLOCKS = 16  # A checkpoint stores this many blocks in one segment.
_DIGIT_ONE = ord("1")
_SPARSE_MAX = 32  # below this many bits, visiting ranges is faster than visiting all positions
_BLOCK_HEAD = struct.Struct("<BH")  # number within the segment, bytes that follow


def range_bits(first: int, count: int) -> int:
    """Returns `count` consecutive bits from position `first` on."""
    return ((1 << count) - 1) << first


def bytes_of(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def bits_at(indexes: Sequence[int], count: int) -> int:
    """Returns the bits at distinct `indexes`, which are below `count`."""
    if len(indexes) == count:
        return range_bits(0, count)
    digits = bytearray(b"0" * count)  # Setting a bit of an integer would copy it each time.
    for index in indexes:
        digits[count - 1 - index] = _DIGIT_ONE
    return int(digits, 2)


def inclusive_ranges(base: int, bits: int) -> Iterator[tuple[int, int]]:
    """Yields the first and the last offset of each range of consecutive offsets, in order."""
    while bits:
        gap = (bits & -bits).bit_length() - 1  # `first_bit`, without the cost of a call
        bits >>= gap
        count = _low_ones(bits)
        yield base + gap, base + gap + count - 1
        bits >>= count
        base += gap + count


def ranges_of(base: int, bits: int) -> Iterator[tuple[int, int]]:
    """Yields the first and the end offset of each range."""
    return ((first, last + 1) for first, last in inclusive_ranges(base, bits))


def first_bit(bits: int) -> int:
    """Returns the position of the lowest set bit, which is all that `bits & -bits` keeps."""
    return (bits & -bits).bit_length() - 1


def offsets_of(base: int, bits: int) -> Sequence[int]:
    """Returns the offsets in ascending order."""
    if not bits:
        return ()
    gap = first_bit(bits)
    count = bits.bit_count()
    span = range(base + gap, base + bits.bit_length())
    if count == len(span):
        return span
    if count < _SPARSE_MAX:
        return [n for first, last in inclusive_ranges(base, bits) for n in range(first, last + 1)]
    # The binary digits, lowest first and with "0" as a zero byte, select offsets without a loop.
    selectors = f"{bits >> gap:b}"[::-1].replace("0", "\0").encode()
    return list(compress(span, selectors))


def lowest(bits: int, count: int) -> int:
    """Returns the `count` lowest set bits, or all if there are fewer."""
    if bits.bit_count() <= count:
        return bits
    low = 0
    high = bits.bit_length()  # the answer ends within low < end <= high
    while high - low > 1:
        middle = (low + high) // 2
        if (bits & ((1 << middle) - 1)).bit_count() < count:
            low = middle
        else:
            high = middle
    return bits & ((1 << high) - 1)


def _low_ones(bits: int) -> int:
    """Returns the number of consecutive set bits from position 0 on."""
    lowest_clear_bit = ~bits & (bits + 1)
    return lowest_clear_bit.bit_length() - 1


class _OffsetBlocks:
    """Stores a set of offsets as one integer per 4,096 offsets, and writes it to checkpoints."""

    def __init__(self) -> None:
        self._blocks: dict[int, int] = {}  # bits by offset // BLOCK_OFFSETS; none is empty
        self._dirty: dict[int, None] = {}  # the segments changed since the last checkpoint

    def mark_all_changed(self) -> None:
        self._dirty.update((number // _SEGMENT_BLOCKS, None) for number in self._blocks)

    def freeze(self, prefix: bytes) -> list[FrozenSegment]:
        """Returns the changed segments, named after `prefix`."""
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
        """Loads one segment."""
        reader = SegmentReader(name, data)
        for number, size in reader.rows(_BLOCK_HEAD):
            block = int.from_bytes(reader.take(size), "little") if size else _FULL
            self._blocks[segment * _SEGMENT_BLOCKS + number] = block


class SettledOffsets(_OffsetBlocks):
    """Contains all offsets below `floor` and some above it. Records after one that is never
    settled cost at most one bit each. The owner stores the floor, and restores it first."""

    def __init__(self, floor: int = 0) -> None:
        super().__init__()
        self.floor = floor

    def add(self, base: int, bits: int) -> None:
        """Settles the offsets. Those below the floor are ignored."""
        if base < self.floor:
            bits >>= self.floor - base
            base = self.floor
        number, shift = divmod(base, BLOCK_OFFSETS)
        blocks = self._blocks
        count = bits.bit_length()
        are_oldest = base == self.floor and bits.bit_count() == count
        if are_oldest and 0 < count < BLOCK_OFFSETS - shift and not blocks.get(number, 0) >> shift:
            # No later offset of the block is settled, so the floor needs no search.
            blocks[number] = blocks.get(number, 0) | bits << shift
            self._dirty[number // _SEGMENT_BLOCKS] = None
            self.floor += count
            return
        bits <<= shift
        while bits:
            part = bits & _FULL
            if part:
                block = blocks.get(number, 0) | part
                blocks[number] = _FULL if block == _FULL else block  # Full blocks share one object.
                self._dirty[number // _SEGMENT_BLOCKS] = None
            bits >>= BLOCK_OFFSETS
            number += 1
        self._raise_floor()

    def add_range(self, first: int, end: int) -> None:
        """Settles first <= offset < end. The cost grows with blocks, not with offsets."""
        if first <= self.floor:
            self.raise_to(end)
            return
        for number, bits in by_block(first, end):
            block = self._blocks.get(number, 0) | bits
            self._blocks[number] = _FULL if block == _FULL else block
            self._dirty[number // _SEGMENT_BLOCKS] = None

    def remove(self, number: int, bits: int) -> None:
        """Takes settled offsets of one block out of the set."""
        base = number * BLOCK_OFFSETS
        for lowered, settled in by_block(base, self.floor):
            self._blocks[lowered] = self._blocks.get(lowered, 0) | settled
            self._dirty[lowered // _SEGMENT_BLOCKS] = None
        self.floor = min(self.floor, base + first_bit(bits))
        self._blocks[number] &= ~bits
        self._dirty[number // _SEGMENT_BLOCKS] = None
        if not self._blocks[number]:
            del self._blocks[number]

    def block(self, number: int) -> int:
        """Returns the settled offsets of the block that begins at number * BLOCK_OFFSETS."""
        below = self.floor - number * BLOCK_OFFSETS
        if below >= BLOCK_OFFSETS:
            return _FULL
        return self._blocks.get(number, 0) | range_bits(0, max(0, below))

    def holds_range(self, first: int, end: int) -> bool:
        """Returns whether all of first <= offset < end are settled."""
        blocks = by_block(max(first, self.floor), end)
        return not any(bits & ~self._blocks.get(number, 0) for number, bits in blocks)

    def count(self, first: int, end: int) -> int:
        """Returns how many of first <= offset < end are settled."""
        blocks = by_block(max(first, self.floor), end)
        above = sum((bits & self._blocks.get(number, 0)).bit_count() for number, bits in blocks)
        return max(0, min(end, self.floor) - first) + above

    def holds_all(self, base: int, bits: int) -> bool:
        """Returns whether all the offsets are settled."""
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
        """Returns those of the offsets that are not settled."""
        if base < self.floor:
            below_floor = self.floor - base
            bits = (bits >> below_floor) << below_floor
        number, shift = divmod(base, BLOCK_OFFSETS)
        block_count = (shift + bits.bit_length() - 1) // BLOCK_OFFSETS + 1
        for index in range(block_count):
            if block := self._blocks.get(number + index):
                settled = (block << (index * BLOCK_OFFSETS)) >> shift  # relative to `base`
                bits &= ~settled
        return bits

    def ranges(self) -> Iterator[tuple[int, int]]:
        """Yields the first and the end offset of sorted ranges that make up the set."""
        yield 0, self.floor
        for number in sorted(self._blocks):
            base = max(self.floor, number * BLOCK_OFFSETS)
            yield from ranges_of(base, self._blocks[number] >> (base - number * BLOCK_OFFSETS))

    def copy(self) -> SettledOffsets:
        copy = SettledOffsets(self.floor)
        copy._blocks = self._blocks.copy()
        return copy

    def move(self, floor: int) -> None:
        """Resets the set to exactly the offsets below `floor`."""
        self.floor = floor
        self.mark_all_changed()
        self._blocks.clear()

    def raise_to(self, floor: int) -> None:
        """Settles all offsets below `floor`."""
        if floor <= self.floor:
            return
        self.floor = floor
        for number in [n for n in self._blocks if (n + 1) * BLOCK_OFFSETS <= floor]:
            self._forget(number)
        self._raise_floor()

    def _raise_floor(self) -> None:
        """Moves the floor to the first unsettled offset, and drops the blocks that it passes."""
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


class CancelledOffsets(_OffsetBlocks):
    """Contains the records that have left a queue before its cursor has reached them."""

    def __init__(self) -> None:
        super().__init__()
        self.records = 0  # Each delivery reads it, which saves the call of `len`.

    def __len__(self) -> int:
        return self.records

    def __contains__(self, offset: int) -> bool:
        number, shift = divmod(offset, BLOCK_OFFSETS)
        return bool((self._blocks.get(number, 0) >> shift) & 1)

    def __iter__(self) -> Iterator[int]:
        for number in sorted(self._blocks):
            yield from offsets_of(number * BLOCK_OFFSETS, self._blocks[number])

    def bits(self, base: int, count: int) -> int:
        """Returns which of `count` offsets from `base` on are cancelled."""
        first_block, shift = divmod(base, BLOCK_OFFSETS)
        found = 0
        for number, bits in by_block(base, base + count):
            found |= (self._blocks.get(number, 0) & bits) << (number - first_block) * BLOCK_OFFSETS
        return found >> shift

    def count_in_a_row(self, base: int) -> int:
        """Returns how many consecutive offsets from `base` on are cancelled, up to a limit."""
        return _low_ones(self.bits(base, _SEGMENT_BLOCKS * BLOCK_OFFSETS)) if base in self else 0

    def add(self, offset: int) -> None:
        number, shift = divmod(offset, BLOCK_OFFSETS)
        self._put(number, self._blocks.get(number, 0) | 1 << shift)

    def remove(self, first: int, end: int) -> int:
        """Removes first <= offset < end, and returns how many of them were cancelled."""
        before = self.records
        overlapped = range(first // BLOCK_OFFSETS, (end - 1) // BLOCK_OFFSETS + 1)
        # Either collection may be large, so iterate over the smaller one.
        numbers = overlapped if len(overlapped) < len(self._blocks) else list(self._blocks)
        for number in numbers:
            if number in overlapped and number in self._blocks:
                base = number * BLOCK_OFFSETS
                low = max(first - base, 0)
                high = min(end - base, BLOCK_OFFSETS)
                self._put(number, self._blocks[number] & ~range_bits(low, high - low))
        return before - self.records

    def clear(self) -> None:
        self.mark_all_changed()
        self._blocks.clear()
        self.records = 0

    def _put(self, number: int, block: int) -> None:
        self.records += block.bit_count() - self._blocks.pop(number, 0).bit_count()
        if block:
            self._blocks[number] = block
        self._dirty[number // _SEGMENT_BLOCKS] = None

    def restore(self, name: bytes, segment: int, data: bytes) -> None:
        super().restore(name, segment, data)
        self.records = sum(map(int.bit_count, self._blocks.values()))


def by_block(first: int, end: int) -> Iterator[tuple[int, int]]:
    """Yields the number and the bits of each block that overlaps first <= offset < end."""
    while first < end:
        number, shift = divmod(first, BLOCK_OFFSETS)
        count = min(end - first, BLOCK_OFFSETS - shift)
        yield number, range_bits(shift, count)
        first += count


def split_by_block(base: int, bits: int) -> Iterator[tuple[int, int]]:
    """Yields the number and the bits of each block that has some of these offsets."""
    number, shift = divmod(base, BLOCK_OFFSETS)
    bits <<= shift
    while bits:
        if part := bits & _FULL:
            yield number, part
        bits >>= BLOCK_OFFSETS
        number += 1


def _encode(blocks: list[int]) -> bytes:
    """Encodes a segment. A full block has only a head, and an empty one is omitted."""
    parts = [VERSION_BYTE]
    for number, block in enumerate(blocks):
        if block:
            data = b"" if block == _FULL else bytes_of(block)
            parts += (_BLOCK_HEAD.pack(number, len(data)), data)
    return b"".join(parts)

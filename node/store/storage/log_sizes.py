"""Tracks the size of all stored entries of a Raft log, without reading them again.

Sizes are kept per block of adjacent entries. With `low` 1, the blocks [[10, 500], [20, 0]] say that
entries 1 to 10 have 500 bytes, and that entries 11 to 20 are a hole. Sizes are exact for whole
blocks, and proportional within a block. Ranges from `first` to `last` include both ends.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from itertools import pairwise
from operator import itemgetter

STORED_OVERHEAD_BYTES = 40  # an entry's key and header

_BLOCK_BYTES = 1 << 20
_BLOCK_ENTRIES = 4096
_LOW = struct.Struct("<Q")
_BLOCK = struct.Struct("<QQ")  # last index, bytes
# The fields of a block, which is a list because every append changes the last one.
_LAST_INDEX = 0
_SIZE = 1


class LogSizes:
    """The sizes of one log, as contiguous blocks. The first begins at `low`, the lowest index that
    may still be stored. `bytes` is their sum."""

    def __init__(self, low: int) -> None:
        self.low = low
        self.bytes = 0
        self._blocks: list[list[int]] = []  # [last index, bytes]

    def add(self, last_index: int, size: int) -> None:
        """Counts the new entries up to `last_index`, which total `size` bytes."""
        self.bytes += size
        if self._blocks:
            block = self._blocks[-1]
            first = self._blocks[-2][_LAST_INDEX] + 1 if len(self._blocks) > 1 else self.low
            # An empty block is a hole, and must not receive a share of the new bytes.
            if 0 < block[_SIZE] < _BLOCK_BYTES and last_index - first < _BLOCK_ENTRIES:
                block[_LAST_INDEX] = last_index
                block[_SIZE] += size
                return
        self._blocks.append([last_index, size])

    def skip(self, last_index: int) -> None:
        """Records that the uncounted entries up to `last_index` are not stored."""
        self._blocks.append([last_index, 0])

    def below(self, index: int) -> int:
        """Returns the size of the entries below `index`."""
        size = 0
        for position, (last, block_size) in enumerate(self._blocks):
            if last >= index:
                if self._first_index(position) < index:
                    size += self._bytes_below(position, index)
                return size
            size += block_size
        return size

    def start_of_last(self, bytes_max: int) -> int:
        """Returns the first index of the longest suffix that fits in `bytes_max`."""
        remaining_bytes = bytes_max
        for position in range(len(self._blocks) - 1, -1, -1):
            last, size = self._blocks[position]
            if size > remaining_bytes:
                entry_count = last + 1 - self._first_index(position)
                return last + 1 - entry_count * remaining_bytes // size
            remaining_bytes -= size
        return self.low

    def truncate(self, index: int) -> None:
        """Removes the entries from `index` on."""
        while self._blocks and self._first_index(len(self._blocks) - 1) >= index:
            self.bytes -= self._blocks.pop()[_SIZE]
        if self._blocks and self._blocks[-1][_LAST_INDEX] >= index:
            position = len(self._blocks) - 1
            kept = self._bytes_below(position, index)
            self.bytes -= self._blocks[position][_SIZE] - kept
            self._blocks[position] = [index - 1, kept]

    def delete_below(self, index: int) -> None:
        if index <= self.low:
            return
        self._split(index)
        while self._blocks and self._blocks[0][_LAST_INDEX] < index:
            self.bytes -= self._blocks.pop(0)[_SIZE]
        self.low = index

    def delete(self, first: int, last: int, size: int) -> int:
        """Removes the entries from `first` to `last`, of about `size` bytes, and returns the bytes
        subtracted. The blocks between the two end blocks become empty."""
        begin = self._block_of(first)
        end = self._block_of(last)
        if end == len(self._blocks):
            return 0
        between = self._blocks[begin + 1 : end]
        deleted = sum(block_size for _, block_size in between)
        # The end blocks also hold other entries, so they lose only the rest of `size`.
        for block in (self._blocks[end], self._blocks[begin]):
            part = min(max(0, size - deleted), block[_SIZE])
            block[_SIZE] -= part
            deleted += part
        if between:
            self._blocks[begin + 1 : end] = [[between[-1][_LAST_INDEX], 0]]
        self.bytes -= deleted
        return deleted

    def between(self, first: int, last: int) -> int:
        """Returns the size of the entries from `first` to `last`."""
        begin = self._block_of(max(first, self.low))
        end = self._block_of(last + 1)
        size = sum(size for _, size in self._blocks[begin:end])
        if begin < len(self._blocks):
            size -= self._bytes_below(begin, max(first, self.low))
        if end < len(self._blocks):
            size += self._bytes_below(end, last + 1)
        return size

    def cut_out(self, first: int, last: int) -> int:
        """Makes a hole from `first` to `last`, and returns the bytes that were counted there.
        Unlike `delete`, it needs no size from the caller."""
        self._split(first)
        self._split(last + 1)
        begin = self._block_of(first)
        end = self._block_of(last + 1)
        size = sum(size for _, size in self._blocks[begin:end])
        if begin and not self._blocks[begin - 1][_SIZE]:
            begin -= 1  # Adjacent holes are merged.
        self._blocks[begin:end] = [[last, 0]]
        self.bytes -= size
        return size

    def resize(self, first: int, last: int, size: int) -> None:
        """Replaces what is counted from `first` to `last` by `size` bytes."""
        self._split(first)
        self._split(last + 1)
        begin = self._block_of(first)
        end = self._block_of(last + 1)
        self.bytes += size - sum(block_size for _, block_size in self._blocks[begin:end])
        self._blocks[begin:end] = [[last, size]]
        # Merge adjacent empty blocks, which would pile up after one entry that is never deleted.
        needed = [block for block, after in pairwise(self._blocks) if block[_SIZE] or after[_SIZE]]
        self._blocks[:-1] = needed

    def encode(self, below: int) -> bytes:
        """Encodes the sizes of the entries below `below`."""
        self._split(below)
        blocks = [_BLOCK.pack(last, size) for last, size in self._blocks if last < below]
        return _LOW.pack(min(self.low, below)) + b"".join(blocks)

    @classmethod
    def decode(cls, data: bytes) -> LogSizes:
        """Raises ValueError if the data is malformed."""
        try:
            sizes = cls(_LOW.unpack_from(data)[0])
            sizes._blocks = [[last, size] for last, size in _BLOCK.iter_unpack(data[_LOW.size :])]
        except struct.error as error:
            raise ValueError(f"not the sizes of a log: {error}") from error
        sizes.bytes = sum(size for _, size in sizes._blocks)
        return sizes

    def _block_of(self, index: int) -> int:
        """Returns the position of the entry's block, or the number of blocks if it lies beyond."""
        return bisect_left(self._blocks, index, key=itemgetter(_LAST_INDEX))

    def _first_index(self, position: int) -> int:
        return self._blocks[position - 1][_LAST_INDEX] + 1 if position else self.low

    def _bytes_below(self, position: int, index: int) -> int:
        """Estimates the bytes of a block below `index`, assuming entries of equal size."""
        first = self._first_index(position)
        last, size = self._blocks[position]
        return size * (index - first) // (last + 1 - first)

    def _split(self, index: int) -> None:
        """Splits a block, if necessary, so that one begins at `index`."""
        position = self._block_of(index)
        if position < len(self._blocks) and self._first_index(position) < index:
            last, size = self._blocks[position]
            below = self._bytes_below(position, index)
            self._blocks[position : position + 1] = [[index - 1, below], [last, size - below]]

"""Tracks the size of a log, both history and tail, without reading it again.

Sizes are kept per block of adjacent entries. A deletion is accounted exactly for whole blocks, and
proportionally within a block.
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


class LogSizes:
    """Holds contiguous blocks from `low` on, which is the lowest index that may still be stored."""

    def __init__(self, low: int) -> None:
        self.low = low
        self.bytes = 0
        self._blocks: list[list[int]] = []  # [last index, bytes]

    def add(self, last_index: int, size: int) -> None:
        """Counts the new entries up to `last_index`, which total `size` bytes."""
        self.bytes += size
        if self._blocks:
            block = self._blocks[-1]
            first = self._blocks[-2][0] + 1 if len(self._blocks) > 1 else self.low
            if 0 < block[1] < _BLOCK_BYTES and last_index - first < _BLOCK_ENTRIES:
                block[0] = last_index
                block[1] += size
                return
        self._blocks.append([last_index, size])

    def skip(self, last_index: int) -> None:
        """Records that the uncounted entries up to `last_index` are not stored."""
        self._blocks.append([last_index, 0])

    def below(self, index: int) -> int:
        """Returns the size of the entries below `index`."""
        size = 0
        for at, (last, block_size) in enumerate(self._blocks):
            if last >= index:
                return size + (self._bytes_below(at, index) if self._first_index(at) < index else 0)
            size += block_size
        return size

    def start_of_last(self, bytes_max: int) -> int:
        """Returns the first index of the longest suffix that fits in `bytes_max`."""
        left_bytes = bytes_max
        for at in range(len(self._blocks) - 1, -1, -1):
            last, size = self._blocks[at]
            if size > left_bytes:
                return last + 1 - (last + 1 - self._first_index(at)) * left_bytes // size
            left_bytes -= size
        return self.low

    def truncate(self, index: int) -> None:
        """Removes the entries from `index` on."""
        while self._blocks and self._first_index(len(self._blocks) - 1) >= index:
            self.bytes -= self._blocks.pop()[1]
        if self._blocks and self._blocks[-1][0] >= index:
            at = len(self._blocks) - 1
            kept = self._bytes_below(at, index)
            self.bytes -= self._blocks[at][1] - kept
            self._blocks[at] = [index - 1, kept]

    def delete_below(self, index: int) -> None:
        if index <= self.low:
            return
        self._split(index)
        while self._blocks and self._blocks[0][0] < index:
            self.bytes -= self._blocks.pop(0)[1]
        self.low = index

    def delete(self, first: int, last: int, size: int) -> int:
        """Removes the entries from `first` to `last`, of about `size` bytes, and returns the bytes
        subtracted. The blocks between the two end blocks become empty."""
        begin = self._block_of(first)
        end = self._block_of(last)
        if end == len(self._blocks):
            return 0
        between = self._blocks[begin + 1 : end]
        deleted = sum(held for _, held in between)
        for block in (self._blocks[end], self._blocks[begin]):
            part = min(max(0, size - deleted), block[1])
            block[1] -= part
            deleted += part
        if between:
            self._blocks[begin + 1 : end] = [[between[-1][0], 0]]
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
        """Removes all bytes counted from `first` to `last`, and returns their number."""
        self._split(first)
        self._split(last + 1)
        begin = self._block_of(first)
        end = self._block_of(last + 1)
        size = sum(size for _, size in self._blocks[begin:end])
        if begin and not self._blocks[begin - 1][1]:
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
        self.bytes += size - sum(held for _, held in self._blocks[begin:end])
        self._blocks[begin:end] = [[last, size]]
        # Empty blocks would pile up behind one entry that stays.
        needed = [block for block, after in pairwise(self._blocks) if block[1] or after[1]]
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
        """Returns the position of the block that contains the entry."""
        return bisect_left(self._blocks, index, key=itemgetter(0))

    def _first_index(self, at: int) -> int:
        return self._blocks[at - 1][0] + 1 if at else self.low

    def _bytes_below(self, at: int, index: int) -> int:
        """Estimates the bytes of block `at` below `index`, assuming entries of equal size."""
        first = self._first_index(at)
        last, size = self._blocks[at]
        return size * (index - first) // (last + 1 - first)

    def _split(self, index: int) -> None:
        """Splits a block, if necessary, so that one begins at `index`."""
        at = self._block_of(index)
        if at < len(self._blocks) and self._first_index(at) < index:
            (last, size), below = self._blocks[at], self._bytes_below(at, index)
            self._blocks[at : at + 1] = [[index - 1, below], [last, size - below]]

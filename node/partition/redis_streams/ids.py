"""Defines entry ids and their stored forms. The values of the enumerations are stored as well.

An id is the integer `milliseconds << 64 | sequence`.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import accumulate

SEQUENCE_MAX = (1 << 64) - 1
ID_MAX = (1 << 128) - 1
ID_BYTES = 16
BLOCK_OFFSETS = 100  # An approximate trim removes whole blocks, as Redis removes whole nodes.

_RANGE = struct.Struct(">QQI")  # the milliseconds and the sequence of the first id, and the count
RANGE_BYTES = _RANGE.size


class IdMode(IntEnum):
    AUTOMATIC = 0
    EXPLICIT = 1
    NEXT_SEQUENCE = 2  # Only the milliseconds are given.
    IDEMPOTENT = 3  # The id is automatic, unless the message is a repeat.


class AddOutcome(IntEnum):
    STORED = 0
    REPEATED = 1
    TOO_SMALL = 2
    EXHAUSTED = 3
    UNDECIDED = 4  # The outcome depends on whether another transaction commits.


class RefPolicy(IntEnum):
    """Selects how a removal treats entries that a group has not acknowledged."""

    KEEP = 0  # They are removed, but stay in the pending lists.
    DROP = 1  # They also leave the pending lists.
    ACKED = 2  # They are not removed.


class DeleteOutcome(IntEnum):
    NOT_FOUND = 0
    DELETED = 1
    REFERENCED = 2


def id_text(entry_id: int) -> str:
    return f"{entry_id >> 64}-{entry_id & SEQUENCE_MAX}"


def pack_id(entry_id: int) -> bytes:
    return entry_id.to_bytes(ID_BYTES)


def unpack_id(data: bytes) -> int:
    return int.from_bytes(data)


def unpack_ids(data: bytes) -> list[int]:
    return [int.from_bytes(data[at : at + ID_BYTES]) for at in range(0, len(data), ID_BYTES)]


def pack_range(first: int, count: int) -> bytes:
    return _RANGE.pack(first >> 64, first & SEQUENCE_MAX, count)


def pack_ranges(ids: Iterable[int]) -> bytes:
    if isinstance(ids, range) and ids.step == 1:
        return pack_range(ids.start, len(ids)) if ids else b""
    packed = []
    first = 0
    end = 0
    for entry_id in ids:
        if entry_id != end:
            if end > first:
                packed.append(pack_range(first, end - first))
            first = entry_id
        end = entry_id + 1
    if end > first:
        packed.append(pack_range(first, end - first))
    return b"".join(packed)


def unpack_ranges(data: bytes) -> Sequence[int]:
    ranges = [
        range(first := ms << 64 | n, first + count) for ms, n, count in _RANGE.iter_unpack(data)
    ]
    return (
        ranges[0]
        if len(ranges) == 1
        else [entry_id for id_range in ranges for entry_id in id_range]
    )


class PackedRanges:
    """A read-only sequence of the ids in packed ranges, which unpacks only those that are read."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        # The count is the last 32-bit word of each range, in big-endian order.
        counts = array("I", data)[_RANGE.size // 4 - 1 :: _RANGE.size // 4]
        counts.byteswap()
        self._starts = list(accumulate(counts, initial=0))

    def __len__(self) -> int:
        return self._starts[-1]

    def __iter__(self) -> Iterator[int]:
        return iter(unpack_ranges(self._data))

    def __getitem__(self, index: int) -> int:
        range_index = bisect_right(self._starts, index) - 1
        ms, sequence, _ = _RANGE.unpack_from(self._data, range_index * RANGE_BYTES)
        return int(ms << 64 | sequence) + index - self._starts[range_index]


def automatic_id(last_id: int, now_ms: int) -> int:
    """Returns the id that follows `last_id` at this time. It may exceed ID_MAX."""
    return max(now_ms << 64, last_id + 1)

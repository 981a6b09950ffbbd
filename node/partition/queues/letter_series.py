"""Records which queues have yet to store the waiting dead letters of a queue.

Both ends keep a bit for each number from the oldest waiting letter on. To bound these bitmaps, the
leader divides the numbers into *series*. A destination treats each series as a separate source,
identified by its `slot`. Slots are reused, so that destinations do not accumulate sources.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from node.partition.offset_bits import bytes_of
from node.partition.queues.update import LetterCopies
from node.partition.state import VERSION_BYTE, SegmentReader

_SERIES = struct.Struct("<QIQI")  # first number, slot, base number, count of LetterCopies
_COPIES = struct.Struct("<HHI")  # lengths of the queue's name, the path and the bits


class LetterSeries(NamedTuple):
    """Covers the dead letters from `first_number` to the next series. In `copies`, bit n stands for
    the number `base_number` + n."""

    first_number: int = 0
    slot: int = 0
    base_number: int = 0
    copies: tuple[LetterCopies, ...] = ()

    def copies_from(self, number: int) -> dict[tuple[str, str], int]:
        """Returns the bits by queue and path, with bit 0 for `number`."""
        gone = number - self.base_number
        return {(one.queue, one.path): bits for one in self.copies if (bits := one.bits >> gone)}

    def with_copies(
        self, oldest_number: int, number: int, copies: Sequence[LetterCopies]
    ) -> LetterSeries:
        """Replaces all that is recorded about the letters in `copies`, whose bit 0 stands for
        `number`. It forgets the letters before `oldest_number`."""
        shift = number - oldest_number
        replaced = 0
        for one in copies:
            replaced |= one.bits << shift
        merged = {key: bits & ~replaced for key, bits in self.copies_from(oldest_number).items()}
        for one in copies:
            key = one.queue, one.path
            merged[key] = merged.get(key, 0) | one.bits << shift
        kept = tuple(LetterCopies(*key, bits) for key, bits in merged.items() if bits)
        return self._replace(base_number=oldest_number, copies=kept)

    def renumbered(self, step: int) -> LetterSeries:
        return self._replace(
            first_number=self.first_number + step, base_number=self.base_number + step
        )


INITIAL_SERIES = (LetterSeries(),)


def encode_series(all_series: Sequence[LetterSeries]) -> bytes:
    parts = [VERSION_BYTE]
    for first_number, slot, base_number, copies in all_series:
        parts.append(_SERIES.pack(first_number, slot, base_number, len(copies)))
        for one in copies:
            fields = one.queue.encode(), one.path.encode(), bytes_of(one.bits)
            parts += (_COPIES.pack(*map(len, fields)), *fields)
    return b"".join(parts)


def decode_series(name: bytes, data: bytes) -> tuple[LetterSeries, ...]:
    """Reverses `encode_series`. Raises UnknownFormat."""
    reader = SegmentReader(name, data)
    all_series = []
    for first_number, slot, base_number, count in reader.rows(_SERIES):
        copies = tuple(_read_copies(reader) for _ in range(count))
        all_series.append(LetterSeries(first_number, slot, base_number, copies))
    return tuple(all_series)


def _read_copies(reader: SegmentReader) -> LetterCopies:
    queue_bytes, path_bytes, bitmap_bytes = reader.numbers(_COPIES)
    queue = reader.text(queue_bytes)
    path = reader.text(path_bytes)
    return LetterCopies(queue, path, int.from_bytes(reader.take(bitmap_bytes), "little"))

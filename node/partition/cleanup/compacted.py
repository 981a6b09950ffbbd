"""Tracks the offsets whose records key compaction (machine version 8) or an abort has removed.
Beside kept dead letters and delayed records, retention adds to them too (scattered.py).

The set is replicated state. Reads, queues and counts follow it at once, and each replica frees the
disk space later. Offsets are divided into *chunks* of CHUNK_OFFSETS. A *piece* describes one chunk,
or neighbouring chunks without survivors. The length of its `packed` bytes tells their format:

- empty: all offsets are removed;
- CHUNK_OFFSETS / 8: a bitmap of the removed offsets;
- odd: a tag and four bytes per removed range, as aborted transactions leave them;
- otherwise: two bytes per removed offset, or per survivor if those are fewer.

A *survivor* is an offset that is not removed. Ranges include `first` and exclude `end`.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from functools import lru_cache, partial
from operator import attrgetter
from typing import NamedTuple

from node.partition.cleanup.holes import Holes
from node.partition.offset_bits import bits_at, first_bit, offsets_of, range_bits
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

CHUNK_OFFSETS = 16_384
# Once a partition's set takes this much memory, no record is removed from a further chunk.
STATE_BYTES_MAX = 16 << 20
# An abort cannot be refused, so transactional appends are refused at this size instead.
ABORTED_BYTES_MAX = 64 << 20
_PIECE_BYTES = 400  # the memory of a piece without its offsets

_WHOLE_CHUNK = range_bits(0, CHUNK_OFFSETS)
_LISTED_MAX = CHUNK_OFFSETS // 16  # a longer list of offsets is larger than the bitmap
_RANGE = struct.Struct("<HH")  # the first and the end offset delta of a range within its chunk
_RANGES_TAG = b"r"  # precedes a list of ranges, whose length is therefore odd
_RANGES_BYTES_MAX = 128 * _RANGE.size
_PIECE = b"compacted/%016x"
_SERIAL = b"compacted/serial"
_PIECE_HEAD = struct.Struct("<QQQQQH")  # the numbers of a _Piece, and the length of `packed`
_SERIAL_LAYOUT = struct.Struct("<Q")
_first = attrgetter("first")
_end = attrgetter("end")


class _Piece(NamedTuple):
    """Describes the offsets from `first` to `end`: one chunk, or a range of chunks without
    survivors. `serial` is that of the last removal within it."""

    first: int
    end: int
    records: int  # the number of removed offsets
    stored_bytes: int
    serial: int
    packed: bytes = b""

    @property
    def is_full(self) -> bool:
        """Whether all its offsets are removed."""
        return self.records == self.end - self.first

    def records_from(self, offset: int) -> int:
        if self.is_full:
            return self.end - offset
        return (_unpack(self.packed, self.records) >> (offset - self.first)).bit_count()

    def share(self, records: int) -> int:
        """Estimates the bytes of some of its records."""
        return self.stored_bytes * records // self.records


class CompactedOffsets:
    """Holds the removed offsets, which never overlap the partition's holes. `serial` counts the
    removals, so that a replica can tell which ones it has not reclaimed. `expiries` counts those
    by retention, from features.SINGLE_EXPIRIES on."""

    def __init__(self) -> None:
        self.serial = 0
        self.expiries = 0
        self._pieces: list[_Piece] = []  # sorted and disjoint
        # Item i has the records and bytes of `_pieces[:i]`. A change truncates the list, and
        # `above` completes it again.
        self._totals = [(0, 0)]
        self._size_bytes = 0  # the estimated memory of the pieces
        # The changes since the last checkpoint, by first offset. None deletes a piece's segment.
        self._changed: dict[int, _Piece | None] = {}
        self._stored_serial = 0  # `serial` in the last checkpoint

    def __bool__(self) -> bool:
        return bool(self._pieces)

    def frozen(self) -> CompactedOffsets:
        """Returns a copy for queries, which later removals do not change."""
        copy = CompactedOffsets()
        copy.serial = self.serial
        copy._pieces = self._pieces.copy()
        return copy

    @property
    def is_full(self) -> bool:
        """Whether the set has reached its memory limit."""
        return self._size_bytes >= STATE_BYTES_MAX

    def has_room_for(self, base: int) -> bool:
        """Returns whether the limit permits more offsets in the chunk at `base`."""
        return not self.is_full or bool(self._overlapping(base, base + CHUNK_OFFSETS))

    @property
    def has_room_for_aborts(self) -> bool:
        return self._size_bytes < ABORTED_BYTES_MAX

    def bits(self, base: int, count: int) -> int:
        """Returns which of `count` offsets from `base` on are removed."""
        pieces = self._pieces
        removed = 0
        if not pieces:
            return 0
        for index in self._overlapping(base, base + count):
            piece = pieces[index]
            first = max(base, piece.first)
            part = range_bits(0, min(base + count, piece.end) - first)
            if not piece.is_full:
                part &= _unpack(piece.packed, piece.records) >> (first - piece.first)
            removed |= part << (first - base)
        return removed

    def skip(self, offset: int) -> int:
        """Returns the first offset from `offset` on that is not removed."""
        while (piece := self._piece_at(offset)) is not None:
            if kept := _survivors(piece) >> (offset - piece.first):
                return offset + first_bit(kept)
            offset = piece.end
        return offset

    def skip_back(self, offset: int) -> int:
        """Returns the last offset up to `offset` that is not removed, or -1."""
        while (piece := self._piece_at(offset)) is not None:
            kept = _survivors(piece)
            if kept:
                kept &= range_bits(0, offset + 1 - piece.first)
            if kept:
                return piece.first + kept.bit_length() - 1
            offset = piece.first - 1
        return offset

    def above(self, offset: int) -> tuple[int, int]:
        """Returns the number of removed records from `offset` on, and an estimate of their size."""
        pieces = self._pieces
        if not pieces or offset >= pieces[-1].end:
            return 0, 0
        totals = self._totals
        for piece in pieces[len(totals) - 1 :]:
            sum_records, sum_bytes = totals[-1]
            totals.append((sum_records + piece.records, sum_bytes + piece.stored_bytes))
        index = bisect_right(pieces, offset, key=_end)
        piece = pieces[index]
        all_records, all_bytes = totals[-1]
        lower_records, lower_bytes = totals[index + 1]  # up to and including this piece
        records = piece.records_from(max(offset, piece.first))
        return all_records - lower_records + records, all_bytes - lower_bytes + piece.share(records)

    def count(self, first: int, end: int) -> int:
        """Returns how many offsets from `first` to `end` are removed."""
        return self.above(first)[0] - self.above(end)[0]

    @property
    def end_offset(self) -> int:
        """The offset from which none is removed."""
        if not self._pieces:
            return 0
        last = self._pieces[-1]
        if last.is_full:
            return last.end
        return last.first + _unpack(last.packed, last.records).bit_length()

    def changed_ranges(self, serial: int, offset: int) -> Iterator[tuple[int, int]]:
        """Yields ranges that cover the removals after `serial`, and all from `offset` on."""
        for piece in self._pieces.copy():
            if piece.serial > serial:
                yield piece.first, piece.end
            elif piece.end > offset:
                yield max(offset, piece.first), piece.end

    # --- changes ---------------------------------------------------------------------------------

    def add_gaps(self, first: int, end: int, kept: int) -> None:
        """Adds the new offsets from `first` to `end` that have no bit in `kept`, and never had a
        record here. It does so even if the set is at its limit."""
        if not kept:
            self.add_range(first, end, 0)
            return
        gaps = (range_bits(0, end - first) & ~kept) << (first % CHUNK_OFFSETS)
        for base in range(first - first % CHUNK_OFFSETS, end, CHUNK_OFFSETS):
            if gaps & _WHOLE_CHUNK:
                self.add(base, gaps & _WHOLE_CHUNK, 0)
            gaps >>= CHUNK_OFFSETS

    def add(self, base: int, bits: int, stored_bytes: int) -> None:
        """Adds new offsets of the chunk at `base`, even if the set is at its limit."""
        if indexes := self._overlapping(base, base + CHUNK_OFFSETS):
            existing = self._pieces[indexes.start]
            bits |= _unpack(existing.packed, existing.records)
            stored_bytes += existing.stored_bytes
        self.serial += 1
        self._put(indexes, _chunk(base, bits, stored_bytes, self.serial))

    def add_range(self, first: int, end: int, stored_bytes: int) -> None:
        """Adds new offsets from `first` to `end`, even if the set is at its limit."""
        self.serial += 1
        while first < end:
            base = first - first % CHUNK_OFFSETS
            stop = min(end, base + CHUNK_OFFSETS)
            share = stored_bytes * (stop - first) // (end - first)
            indexes = self._overlapping(base, base + CHUNK_OFFSETS)
            existing = (
                self._pieces[indexes.start]
                if indexes
                else _Piece(base, base + CHUNK_OFFSETS, 0, 0, 0)
            )
            records = existing.records + stop - first
            size = existing.stored_bytes + share
            packed = _with_range(existing, first, stop) if records < CHUNK_OFFSETS else b""
            self._put(indexes, _Piece(base, existing.end, records, size, self.serial, packed))
            first = stop
            stored_bytes = stored_bytes - share

    def _put(self, indexes: range, piece: _Piece) -> None:
        """Stores a chunk in place of the pieces at `indexes`, and joins it with its neighbours."""
        begin = indexes.start
        end = indexes.stop
        if begin and _can_join(self._pieces[begin - 1], piece):
            begin -= 1
            piece = _joined(self._pieces[begin], piece)
        if end < len(self._pieces) and _can_join(piece, self._pieces[end]):
            piece = _joined(piece, self._pieces[end])
            end += 1
        self._replace(range(begin, end), [piece])

    def discard(self, first: int, end: int) -> int:
        """Forgets the offsets from `first` to `end`, which a trim covers. Returns their bytes."""
        if not (indexes := self._overlapping(first, end)):
            return 0
        old = self._pieces[indexes.start : indexes.stop]
        kept = _slice(old[0], old[0].first, first) + _slice(old[-1], end, old[-1].end)
        if len(kept) > 1 and len(old) == 1:
            kept = _unite_split_chunk(kept)
        self._replace(indexes, kept)
        return sum(piece.stored_bytes for piece in old) - sum(piece.stored_bytes for piece in kept)

    def forget_sizes(self) -> None:
        """Adapts the set to a restored log, which never held the removed records."""
        pieces = [piece._replace(stored_bytes=0) for piece in self._pieces]
        self._replace(range(len(pieces)), pieces)

    def _replace(self, indexes: range, pieces: list[_Piece]) -> None:
        for piece in self._pieces[indexes.start : indexes.stop]:
            self._size_bytes -= _PIECE_BYTES + len(piece.packed)
            self._changed[piece.first] = None
        for piece in pieces:
            self._size_bytes += _PIECE_BYTES + len(piece.packed)
            self._changed[piece.first] = piece
        self._pieces[indexes.start : indexes.stop] = pieces
        del self._totals[indexes.start + 1 :]

    def _overlapping(self, first: int, end: int) -> range:
        """Returns the indexes of the pieces that overlap first <= offset < end."""
        begin = bisect_right(self._pieces, first, key=_end)
        return range(begin, bisect_left(self._pieces, end, begin, key=_first))

    def _piece_at(self, offset: int) -> _Piece | None:
        at = bisect_right(self._pieces, offset, key=_first)
        return self._pieces[at - 1] if at and offset < self._pieces[at - 1].end else None

    # --- checkpoints -----------------------------------------------------------------------------

    def mark_all_changed(self) -> None:
        self._changed.update((piece.first, piece) for piece in self._pieces)
        self._stored_serial = 0

    def freeze(self) -> list[FrozenSegment]:
        changed, self._changed = self._changed, {}
        frozen: list[FrozenSegment] = [
            (_PIECE % first, None if piece is None else partial(_encode, piece))
            for first, piece in changed.items()
        ]
        if self.serial != self._stored_serial:
            self._stored_serial = self.serial
            data = VERSION_BYTE + _SERIAL_LAYOUT.pack(self.serial)
            if self.expiries:
                data += _SERIAL_LAYOUT.pack(self.expiries)
            frozen.append((_SERIAL, lambda: data))
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        if name == _SERIAL:
            self.serial = self._stored_serial = reader.numbers(_SERIAL_LAYOUT)[0]
            if not reader.is_at_end:
                (self.expiries,) = reader.numbers(_SERIAL_LAYOUT)
            return
        first, end, records, stored_bytes, serial, size = reader.numbers(_PIECE_HEAD)
        self._pieces.append(_Piece(first, end, records, stored_bytes, serial, reader.take(size)))
        self._size_bytes += _PIECE_BYTES + size


def skip_gaps(offset: int, holes: Holes, compacted: CompactedOffsets) -> int:
    """Returns the first offset from `offset` on that is neither in a hole nor removed."""
    offset = holes.skip(offset) if holes else offset
    while compacted and (kept := compacted.skip(offset)) != offset:
        offset = holes.skip(kept)
    return offset


def _chunk(base: int, bits: int, stored_bytes: int, serial: int) -> _Piece:
    """Packs a chunk as a list of its removed offsets, of its survivors, or as a bitmap."""
    records = bits.bit_count()
    if _LISTED_MAX <= records <= CHUNK_OFFSETS - _LISTED_MAX:
        packed = bits.to_bytes(CHUNK_OFFSETS // 8, "little")
    else:
        deltas = offsets_of(0, bits if records < _LISTED_MAX else bits ^ _WHOLE_CHUNK)
        packed = struct.pack(f"<{len(deltas)}H", *deltas)
    return _Piece(base, base + CHUNK_OFFSETS, records, stored_bytes, serial, packed)


def _with_range(chunk: _Piece, first: int, end: int) -> bytes:
    """Returns the packed offsets of a chunk with a further range."""
    first = first - chunk.first
    end = end - chunk.first
    packed = chunk.packed
    is_range_list = len(packed) % 2 == 1
    if not chunk.records or (is_range_list and len(packed) < _RANGES_BYTES_MAX):
        return (packed or _RANGES_TAG) + _RANGE.pack(first, end)
    # A bitmap is read directly: it is about to change, and would only fill `_unpack`'s cache.
    is_bitmap = len(packed) == CHUNK_OFFSETS // 8
    bits = int.from_bytes(packed, "little") if is_bitmap else _unpack(packed, chunk.records)
    return (bits | range_bits(first, end - first)).to_bytes(CHUNK_OFFSETS // 8, "little")


@lru_cache(maxsize=256)
def _unpack(packed: bytes, records: int) -> int:
    """Returns the removed offsets of a chunk."""
    if len(packed) == CHUNK_OFFSETS // 8:
        return int.from_bytes(packed, "little")
    if len(packed) % 2:
        return sum(range_bits(first, end - first) for first, end in _RANGE.iter_unpack(packed[1:]))
    listed = bits_at(struct.unpack(f"<{len(packed) // 2}H", packed), CHUNK_OFFSETS)
    return listed if records < _LISTED_MAX else listed ^ _WHOLE_CHUNK


def _survivors(piece: _Piece) -> int:
    """Returns the bits of the surviving offsets."""
    return 0 if piece.is_full else _unpack(piece.packed, piece.records) ^ _WHOLE_CHUNK


def _can_join(low: _Piece, high: _Piece) -> bool:
    return low.end == high.first and low.is_full and high.is_full


def _joined(low: _Piece, high: _Piece) -> _Piece:
    stored_bytes = low.stored_bytes + high.stored_bytes
    serial = max(low.serial, high.serial)
    return _Piece(low.first, high.end, low.records + high.records, stored_bytes, serial)


def _slice(piece: _Piece, first: int, end: int) -> list[_Piece]:
    """Returns the pieces that describe the offsets of `piece` from `first` to `end`."""
    parts = []
    while first < end:
        base = first - first % CHUNK_OFFSETS
        if piece.is_full and first == base and end - first >= CHUNK_OFFSETS:
            stop = end - end % CHUNK_OFFSETS
            parts.append(_Piece(first, stop, stop - first, piece.share(stop - first), piece.serial))
        else:
            stop = min(end, base + CHUNK_OFFSETS)
            if bits := range_bits(first - base, stop - first) & ~_survivors(piece):
                parts.append(_chunk(base, bits, piece.share(bits.bit_count()), piece.serial))
        first = stop
    return parts


def _unite_split_chunk(pieces: list[_Piece]) -> list[_Piece]:
    """Unites the two sides of a chunk whose middle was discarded."""
    united = pieces[:1]
    for piece in pieces[1:]:
        if piece.first == united[-1].first:
            low = united.pop()
            bits = _unpack(low.packed, low.records) | _unpack(piece.packed, piece.records)
            united.append(
                _chunk(low.first, bits, low.stored_bytes + piece.stored_bytes, low.serial)
            )
        else:
            united.append(piece)
    return united


def _encode(piece: _Piece) -> bytes:
    return VERSION_BYTE + _PIECE_HEAD.pack(*piece[:5], len(piece.packed)) + piece.packed

"""Represents a machine's state at one applied index as named segments of bytes.

Each table tracks its own changes. A freeze copies only references, because tables replace values
instead of modifying them. Segments are encoded lazily, one per iteration step, so that the caller
can spread a checkpoint over many turns. The bytes depend only on the state, not on its history, so
two replicas at the same index produce equal segments.

Names look like `core`, `dedup/<block>` or `producers/<bucket>`. Numbers in them are fixed-width
hexadecimal, so that names sort numerically. Every segment begins with the format version.
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

from google.protobuf.message import DecodeError, Message

FORMAT_VERSION = 1
VERSION_BYTE = bytes((FORMAT_VERSION,))


# A segment's name and a function that encodes it, or None if the segment is deleted.
FrozenSegment = tuple[bytes, Callable[[], bytes] | None]


class StateTable(Protocol):
    """Is a part of the state whose segments are named `<table>` or `<table>/...`."""

    def freeze(self) -> list[FrozenSegment]:
        """Returns the segments that have changed since the last freeze or restore."""

    def mark_all_changed(self) -> None:
        """Makes the next freeze return all segments."""

    def restore(self, name: bytes, data: bytes) -> None:
        """Loads one segment. Segments arrive sorted by name."""


class SingleSegmentTable(ABC):
    """Is the base of a small StateTable that is stored whole, as the segment `SEGMENT`.

    Subclasses set `_has_changed` with every change. Most partitions never use most tables, so a
    table has no segment while it is empty.
    """

    __slots__ = ("_has_changed", "_is_stored")
    SEGMENT: bytes

    def __init__(self) -> None:
        self._has_changed = False
        self._is_stored = False  # A checkpoint may have the segment.

    @abstractmethod
    def _encode(self) -> bytes:
        """Returns the segment without its version, or nothing if the table is empty."""

    @abstractmethod
    def _decode(self, reader: SegmentReader) -> None:
        """Loads what `_encode` has returned."""

    def mark_all_changed(self) -> None:
        self._has_changed |= self._is_stored

    def freeze(self) -> list[FrozenSegment]:
        if not self._has_changed:
            return []
        self._has_changed = False
        if data := self._encode():
            self._is_stored = True
            return [(self.SEGMENT, lambda: VERSION_BYTE + data)]
        return [(self.SEGMENT, None)] if self._is_stored else []

    def restore(self, name: bytes, data: bytes) -> None:
        self._decode(SegmentReader(name, data))
        self._has_changed = False
        self._is_stored = True


class UnknownFormat(ValueError):
    """A segment was written by a version this code does not know, or is damaged."""


class SegmentReader:
    """Checks a segment's version and reads its fields in order. Methods raise UnknownFormat."""

    def __init__(self, name: bytes, data: bytes) -> None:
        check_version(name, data)
        self._name = name
        self._data = data
        self._at = 1

    @property
    def is_at_end(self) -> bool:
        return self._at == len(self._data)

    def rows(self, head: struct.Struct) -> Iterator[tuple[Any, ...]]:
        """Yields the head of each remaining row. The caller must read the rest of each row."""
        while self._at < len(self._data):
            yield self.numbers(head)

    def rest(self, layout: struct.Struct) -> Iterator[tuple[Any, ...]]:
        """Returns the remaining rows, all of which have this layout. It is faster than `rows`."""
        try:
            return layout.iter_unpack(self.take(len(self._data) - self._at))
        except struct.error as error:
            raise self._damaged(error) from error

    def take(self, size: int) -> bytes:
        begin = self._at
        self._at = end = begin + size
        if end > len(self._data):
            raise self._damaged("it is cut short")
        return self._data[begin:end]

    def numbers(self, layout: struct.Struct) -> tuple[Any, ...]:
        begin = self._at
        self._at = begin + layout.size
        try:
            return layout.unpack_from(self._data, begin)
        except struct.error as error:
            raise self._damaged(error) from error

    def text(self, size: int) -> str:
        try:
            return self.take(size).decode()
        except UnicodeDecodeError as error:
            raise self._damaged(error) from error

    def message[M: Message](self, kind: type[M]) -> M:
        """Parses the rest of the segment as a protobuf message."""
        try:
            return kind.FromString(self.take(len(self._data) - self._at))
        except DecodeError as error:
            raise self._damaged(error) from error

    def _damaged(self, how: object) -> UnknownFormat:
        return UnknownFormat(f"segment {self._name!r} is damaged: {how}")


class FrozenPartition:
    """Implements cluster.interfaces.FrozenState. The owner of the record index must set
    `live_index`."""

    def __init__(self, applied_index: int, segments: Iterable[FrozenSegment]) -> None:
        self.applied_index = applied_index
        self.live_index = 0
        self._segments = sorted(segments, key=lambda segment: segment[0])

    def changed_segments(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yields the segments sorted by name. It can be called only once."""
        segments, self._segments = self._segments, []
        for name, make in segments:
            yield name, make() if make is not None else None


def check_version(name: bytes, data: bytes) -> None:
    """Raises UnknownFormat unless `data` begins with a version this code reads."""
    if not data or data[0] != FORMAT_VERSION:
        raise UnknownFormat(f"segment {name!r} has unknown version {data[:1].hex() or 'none'}")

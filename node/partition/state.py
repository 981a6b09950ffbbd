"""A machine's state frozen at one applied index, as named segments of bytes.

A table keeps its own dirty marks. Freezing copies references (tables replace their values and never
change one in place); bytes are made when the iterator is advanced, one segment a step, so that the
owner can spread a checkpoint over many turns. The bytes depend on the state alone, not on the way
it came about: two replicas at one index give equal segments.

Segment names: `core`, `dedup/<block>`, `positions/<bucket>`, `producers/<bucket>`, numbers in
fixed-width hexadecimal so that names sort like numbers. Every segment begins with the format's
version.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

FORMAT_VERSION = 1
VERSION_BYTE = bytes((FORMAT_VERSION,))

# A name, and what makes its bytes; None instead: the segment is no more.
FrozenSegment = tuple[bytes, Callable[[], bytes] | None]


class StateTable(Protocol):
    """A part of the state whose segments are named `<table>` or `<table>/...`."""

    def freeze(self) -> list[FrozenSegment]:
        """What changed since the freeze or restore before."""

    def mark_all_changed(self) -> None:
        """The next freeze gives everything."""

    def restore(self, name: bytes, data: bytes) -> None:
        """Take in one segment. They come in order of names."""


class UnknownFormat(ValueError):
    """A segment was written by a version this code does not know, or is damaged."""


class SegmentReader:
    """The parts of a segment behind its version, one after the other. Raises UnknownFormat."""

    def __init__(self, name: bytes, data: bytes) -> None:
        check_version(name, data)
        self._name = name
        self._data = data
        self._at = 1

    @property
    def is_at_end(self) -> bool:
        return self._at == len(self._data)

    def rows(self, head: struct.Struct) -> Iterator[tuple[Any, ...]]:
        """The numbers that each row begins with, to the end. The rest of a row is to be taken
        before the next."""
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

    def _damaged(self, how: object) -> UnknownFormat:
        return UnknownFormat(f"segment {self._name!r} is damaged: {how}")


class FrozenPartition:
    """Fulfils cluster.interfaces.FrozenState once its owner, who has the record index, has set
    `live_index`. `changed_segments` can be called once."""

    def __init__(self, applied_index: int, segments: Iterable[FrozenSegment]) -> None:
        self.applied_index = applied_index
        self.live_index = 0
        self._segments = sorted(segments, key=lambda segment: segment[0])

    def changed_segments(self) -> Iterator[tuple[bytes, bytes | None]]:
        """In rising order of names."""
        segments, self._segments = self._segments, []
        for name, make in segments:
            yield name, make() if make is not None else None


def check_version(name: bytes, data: bytes) -> None:
    """Raises UnknownFormat unless `data` begins with a version this code reads."""
    if not data or data[0] != FORMAT_VERSION:
        raise UnknownFormat(f"segment {name!r} has unknown version {data[:1].hex() or 'none'}")

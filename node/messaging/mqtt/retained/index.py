"""Maps the names of retained messages to their offsets, in the order of the names.

The index is a sorted list of small chunks. The order lets a search for a topic filter skip the
ranges of names that cannot match.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import NamedTuple

ENTRY_BYTES = 21  # besides the name

_CHUNK_NAMES_MAX = 64
_SEPARATOR = b"\0"  # No topic name contains it.
_LOWEST_BYTE = b"\0"  # Appended to a name, it gives the next possible name.
_AFTER_SLASH = b"0"  # the byte after "/", so `a0` sorts after all of `a/...`
_AFTER_ALL = b"\xff"  # sorts after any UTF-8 text
_first = attrgetter("first")


class IndexEntry(NamedTuple):
    name: bytes
    offset: int
    expires_at_ms: int  # 0 means never.
    record_bytes: int


@dataclass(slots=True)
class _Chunk:
    """Packs consecutive entries, which as objects would take five times the memory.

    The arrays are parallel to the names. The number of separators before a name's leading
    separator is therefore its index in them.
    """

    first: bytes  # the lower bound of its names
    names: bytes = _SEPARATOR  # Each name has a separator before and after it.
    offsets: array[int] = field(default_factory=lambda: array("q"))
    expiries: array[int] = field(default_factory=lambda: array("q"))
    sizes: array[int] = field(default_factory=lambda: array("I"))

    def listed(self) -> list[bytes]:
        return self.names.split(_SEPARATOR)[1:-1]

    def pack(self, names: list[bytes]) -> None:
        self.names = _SEPARATOR.join((b"", *names, b""))

    def split(self, names: list[bytes]) -> _Chunk:
        """Moves the upper half of the entries, whose names are given, to a new chunk."""
        half = len(names) // 2
        upper = _Chunk(
            first=names[half],
            offsets=self.offsets[half:],
            expiries=self.expiries[half:],
            sizes=self.sizes[half:],
        )
        upper.pack(names[half:])
        del self.offsets[half:], self.expiries[half:], self.sizes[half:]
        self.pack(names[:half])
        return upper


class RetainedIndex:
    """Holds an entry for each name. Names are valid MQTT topics in UTF-8."""

    def __init__(self) -> None:
        self.count = 0
        self.size_bytes = 0
        self._chunks = [_Chunk(b"")]

    def put(self, name: bytes, offset: int, expires_at_ms: int, record_bytes: int) -> None:
        number = self._chunk_number(name)
        chunk = self._chunks[number]
        byte_position = chunk.names.find(_SEPARATOR + name + _SEPARATOR)
        if byte_position >= 0:
            index = chunk.names.count(_SEPARATOR, 0, byte_position)
            chunk.offsets[index] = offset
            chunk.expiries[index] = expires_at_ms
            chunk.sizes[index] = record_bytes
            return
        names = chunk.listed()
        index = bisect_left(names, name)
        names.insert(index, name)
        chunk.offsets.insert(index, offset)
        chunk.expiries.insert(index, expires_at_ms)
        chunk.sizes.insert(index, record_bytes)
        if len(names) > _CHUNK_NAMES_MAX:
            self._chunks.insert(number + 1, chunk.split(names))
        else:
            chunk.pack(names)
        self.count += 1
        self.size_bytes += len(name) + ENTRY_BYTES

    def remove(self, name: bytes) -> None:
        number = self._chunk_number(name)
        chunk = self._chunks[number]
        byte_position = chunk.names.find(_SEPARATOR + name + _SEPARATOR)
        if byte_position < 0:
            return
        index = chunk.names.count(_SEPARATOR, 0, byte_position)
        chunk.names = chunk.names[:byte_position] + chunk.names[byte_position + len(name) + 1 :]
        del chunk.offsets[index], chunk.expiries[index], chunk.sizes[index]
        if number > 0 and not chunk.offsets:  # The first chunk stays, so every name has a chunk.
            del self._chunks[number]
        self.count -= 1
        self.size_bytes -= len(name) + ENTRY_BYTES

    def entries(
        self, first: bytes, following: Callable[[bytes], bytes] = lambda name: name + _LOWEST_BYTE
    ) -> Iterator[IndexEntry]:
        """Yields the entries from this name on. After each, it skips to the higher name that
        `following` returns. The index must not change meanwhile."""
        number = self._chunk_number(first)
        while number < len(self._chunks):
            chunk = self._chunks[number]
            names = chunk.listed()
            while (at := bisect_left(names, first)) < len(names):
                yield IndexEntry(names[at], chunk.offsets[at], chunk.expiries[at], chunk.sizes[at])
                first = following(names[at])
            number = max(number + 1, self._chunk_number(first))

    def candidates(self, topic_filter: bytes, after: bytes) -> Iterator[IndexEntry]:
        """Yields the entries after `after` that may match the filter; the caller checks each."""
        skip = partial(_next_candidate, topic_filter.split(b"/"))
        return self.entries(after + _LOWEST_BYTE, skip)

    def get(self, name: bytes) -> IndexEntry | None:
        entry = next(self.entries(name), None)
        return entry if entry is not None and entry.name == name else None

    def _chunk_number(self, name: bytes) -> int:
        return bisect_right(self._chunks, name, key=_first) - 1


def _next_candidate(patterns: list[bytes], name: bytes) -> bytes:
    """Returns a bound above the name, such that no name between the two matches the filter.

    `patterns` are the levels of the filter. For `+/m`, the search skips from `a/b` to `a/m`, from
    `a/m/x` past all of `a/m/...`, and from `a/z` past all of `a/...`.
    """
    levels = name.split(b"/")
    for depth, level in enumerate(levels):
        if depth == len(patterns):  # The name has more levels than the filter.
            return b"/".join(levels[:depth]) + _AFTER_SLASH
        if patterns[depth] == b"#":
            break
        if patterns[depth] not in (b"+", level):
            wanted = b"/".join((*levels[:depth], patterns[depth]))
            # Names such as `a-b` lie between `a` and `a/`.
            for bound in (wanted, wanted + b"/"):
                if name < bound:
                    return bound
            return b"/".join(levels[:depth]) + _AFTER_SLASH if depth else _AFTER_ALL
    return name + _LOWEST_BYTE

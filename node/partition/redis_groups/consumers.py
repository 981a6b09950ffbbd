"""Holds the named consumers of a Redis group. Unlike a queue's sessions, they never time out."""

from __future__ import annotations

import struct
from collections.abc import Callable, Container, Iterator
from functools import partial
from itertools import filterfalse
from operator import attrgetter
from typing import NamedTuple

from node.partition.commands import SESSIONS_MAX
from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

NEVER = -1

_PER_BLOCK = 64  # consumers in one checkpoint segment
_ROW = struct.Struct("<IQqH")  # number, seen and active times, length of the name


class Consumer(NamedTuple):
    """Has the wall times of a consumer's last attempt and of its last delivery."""

    number: int
    seen_at_ms: int
    active_at_ms: int
    name: bytes


_SILENCE_ORDER = attrgetter("seen_at_ms", "number")


class ConsumerTable:
    """Finds consumers by name and by number. A number is never 0 and never reused."""

    def __init__(self) -> None:
        self.next_number = 1
        self._numbers: dict[bytes, int] = {}
        self._consumers: dict[int, Consumer] = {}
        self._changed: dict[int, None] = {}  # blocks

    def __len__(self) -> int:
        return len(self._consumers)

    def __iter__(self) -> Iterator[Consumer]:
        return iter(self._consumers.values())

    def get(self, name: bytes) -> Consumer | None:
        return self._consumers.get(self._numbers.get(name, 0))

    def name_of(self, number: int) -> bytes:
        """Returns a consumer's name, which is empty for the number 0."""
        return self._consumers[number].name if number else b""

    def see(self, name: bytes, now_ms: int, busy: Callable[[], Container[int]]) -> Consumer | None:
        """Notes an attempt of a consumer, which is created if necessary.

        In a full table it replaces the consumer that has been silent the longest, apart from the
        numbers that `busy` returns. Returns None if there is no such consumer.
        """
        if (known := self.get(name)) is not None:
            return self.put(Consumer(known.number, now_ms, known.active_at_ms, name))
        if len(self) >= SESSIONS_MAX:
            idle = filterfalse(busy().__contains__, self._consumers)
            oldest = min(map(self._consumers.__getitem__, idle), key=_SILENCE_ORDER, default=None)
            if oldest is None:
                return None
            self.remove(oldest)
        self.next_number += 1
        return self.put(Consumer(self.next_number - 1, now_ms, NEVER, name))

    def put(self, consumer: Consumer) -> Consumer:
        self._consumers[consumer.number] = consumer
        self._numbers[consumer.name] = consumer.number
        self._changed[consumer.number // _PER_BLOCK] = None
        return consumer

    def remove(self, consumer: Consumer) -> None:
        del self._consumers[consumer.number], self._numbers[consumer.name]
        self._changed[consumer.number // _PER_BLOCK] = None

    def limit_times(self, now_ms: int) -> None:
        for number, seen_at_ms, active_at_ms, name in list(self):
            self.put(Consumer(number, min(seen_at_ms, now_ms), min(active_at_ms, now_ms), name))

    def mark_all_changed(self) -> None:
        self._changed.update((number // _PER_BLOCK, None) for number in self._consumers)

    def freeze(self, prefix: bytes) -> list[FrozenSegment]:
        frozen: list[FrozenSegment] = []
        for block in self._changed:
            numbers = range(block * _PER_BLOCK, (block + 1) * _PER_BLOCK)
            rows = [self._consumers[n] for n in numbers if n in self._consumers]
            frozen.append((prefix + b"%016x" % block, partial(_encode, rows) if rows else None))
        self._changed = {}
        return frozen

    def restore(self, name: bytes, data: bytes) -> None:
        reader = SegmentReader(name, data)
        for number, seen_at_ms, active_at_ms, size in reader.rows(_ROW):
            self.put(Consumer(number, seen_at_ms, active_at_ms, reader.take(size)))
        self._changed = {}


def _encode(rows: list[Consumer]) -> bytes:
    return VERSION_BYTE + b"".join(_ROW.pack(*row[:3], len(row.name)) + row.name for row in rows)

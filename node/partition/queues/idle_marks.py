"""Records since when queues have been unused, so that a new leader does not start from zero."""

from __future__ import annotations

import struct
from collections.abc import Callable

from node.partition.state import VERSION_BYTE, FrozenSegment, SegmentReader

_SEGMENT = b"idle"
_ROW = struct.Struct("<Qq")


class IdleMarks:
    """Maps the numbers of queues to the log time of their last use."""

    def __init__(self) -> None:
        self._since_ms: dict[int, int] = {}
        self._has_changed = self._was_used = False

    def get(self, number: int) -> int | None:
        return self._since_ms.get(number)

    def put(self, number: int, since_ms: int) -> None:
        self._since_ms[number] = since_ms
        self._has_changed = self._was_used = True

    def remove(self, number: int) -> None:
        self._has_changed |= self._since_ms.pop(number, None) is not None

    def retain(self, exists: Callable[[int], object]) -> None:
        for number in [number for number in self._since_ms if not exists(number)]:
            self.remove(number)

    def mark_all_changed(self) -> None:
        self._has_changed = self._was_used

    def freeze(self) -> list[FrozenSegment]:
        if not self._has_changed:
            return []
        self._has_changed = False
        data = VERSION_BYTE + b"".join(_ROW.pack(*row) for row in sorted(self._since_ms.items()))
        return [(_SEGMENT, (lambda: data) if self._since_ms else None)]

    def restore(self, name: bytes, data: bytes) -> None:
        self._since_ms, self._was_used = dict(SegmentReader(name, data).rest(_ROW)), True

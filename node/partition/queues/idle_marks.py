"""Records since when queues have been unused, so that a new leader does not start from zero."""

from __future__ import annotations

import struct
from collections.abc import Callable

from node.partition.state import SegmentReader, SingleSegmentTable

_ROW = struct.Struct("<Qq")


class IdleMarks(SingleSegmentTable):
    """Maps the numbers of queues to the log time of their last use."""

    SEGMENT = b"idle"

    def __init__(self) -> None:
        super().__init__()
        self._since_ms: dict[int, int] = {}

    def get(self, number: int) -> int | None:
        return self._since_ms.get(number)

    def put(self, number: int, since_ms: int) -> None:
        self._since_ms[number] = since_ms
        self._has_changed = True

    def remove(self, number: int) -> None:
        self._has_changed |= self._since_ms.pop(number, None) is not None

    def retain(self, exists: Callable[[int], object]) -> None:
        for number in [number for number in self._since_ms if not exists(number)]:
            self.remove(number)

    def _encode(self) -> bytes:
        return b"".join(_ROW.pack(*row) for row in sorted(self._since_ms.items()))

    def _decode(self, reader: SegmentReader) -> None:
        self._since_ms = dict(reader.rest(_ROW))

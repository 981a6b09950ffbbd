"""Orders the parked instances of a shared group by the wall time of their next work.

The leader finds those that are due without loading any. The index has two kinds of pages:

    d  wall time u64, topic number u64   empty
    w  topic number u64                  the instance's due time
"""

from __future__ import annotations

from collections.abc import Iterator

from cluster.pages import Pages


class DueIndex:
    """A due time of 0 means that the instance has no work ahead, and takes no page."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages

    def time_ms(self, number: int) -> int:
        """Returns the time with which the instance was last parked, or 0 for none."""
        return int.from_bytes(self._pages.get(b"w" + number.to_bytes(8)) or b"")

    def scan_from(self, time_ms: int, number: int) -> Iterator[tuple[int, int]]:
        """Yields the times and the instances from this pair on, in order."""
        for name, _ in self._pages.scan(due_name(time_ms, number), b"e"):
            yield int.from_bytes(name[1:9]), int.from_bytes(name[9:])

    def set(self, number: int, due_at_ms: int) -> None:
        if (old_ms := self.time_ms(number)) == due_at_ms:
            return
        if old_ms:
            self._pages.put(due_name(old_ms, number), None)
        if due_at_ms:
            self._pages.put(due_name(due_at_ms, number), b"")
        self._pages.put(b"w" + number.to_bytes(8), due_at_ms.to_bytes(8) if due_at_ms else None)


def due_name(time_ms: int, number: int) -> bytes:
    return b"d" + time_ms.to_bytes(8) + number.to_bytes(8)

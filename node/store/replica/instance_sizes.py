"""Adds up the stored bytes of a shared group's instances by namespace, for storage quotas.

The leader logs an instance's size when it unloads (*parks*) it, and later appends add to that size.
The sums therefore need no scan and no loading. They are stored as pages, the on-disk part of the
group's state:

    b  topic number u64   the instance's size u64, and its namespace
    l  topic number u64   the largest backlog of its subscriptions u64, for ranked lists
    u  namespace          the sum of these sizes
"""

from __future__ import annotations

from enum import Enum
from itertools import islice

from cluster.pages import Pages
from node.store.storage.keys import prefix_end


class Figure(Enum):
    """A quantity that is stored for each instance. The value is the prefix of its pages."""

    SIZE = b"b"
    BACKLOG = b"l"


class InstanceSizes:
    """Reads and updates the pages. A size of 0 has no page. Reads raise CorruptRow."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages

    def of(self, number: int) -> tuple[str, int]:
        """Returns the namespace and the size that were last logged for an instance."""
        page: bytes = self._pages.get(b"b" + number.to_bytes(8)) or b""
        return page[8:].decode(), int.from_bytes(page[:8])

    def backlog_of(self, number: int) -> int:
        return int.from_bytes(self._pages.get(Figure.BACKLOG.value + number.to_bytes(8)) or b"")

    def total(self, namespace: str) -> int:
        return int.from_bytes(self._pages.get(b"u" + namespace.encode()) or b"")

    def set(self, number: int, namespace: str = "", size: int = 0) -> None:
        """Replaces the size of an instance. The defaults remove it from the sums."""
        old_namespace, old_size = self.of(number)
        if (old_namespace, old_size) != (namespace if size else "", size):
            page = size.to_bytes(8) + namespace.encode() if size else None
            self._pages.put(b"b" + number.to_bytes(8), page)
            self._add(old_namespace, -old_size)
            self._add(namespace, size)

    def grow(self, number: int, namespace: str, size: int, backlog_records: int) -> None:
        """Adds an append to the figures of an instance."""
        old_namespace, old_size = self.of(number)
        if old_namespace == namespace:
            page = (old_size + size).to_bytes(8) + namespace.encode()
            self._pages.put(b"b" + number.to_bytes(8), page)
            self._add(namespace, size)
        else:
            self.set(number, namespace, old_size + size)
        if backlog_records:
            name = b"l" + number.to_bytes(8)
            backlog_records += int.from_bytes(self._pages.get(name) or b"")
            self._pages.put(name, backlog_records.to_bytes(8))

    def set_backlog(self, number: int, records: int) -> None:
        name = Figure.BACKLOG.value + number.to_bytes(8)
        page = records.to_bytes(8) if records else None
        if self._pages.get(name) != page:
            self._pages.put(name, page)

    def scan(self, figure: Figure, first: int, count: int) -> list[tuple[int, int]]:
        """Returns the figure and the number of up to `count` instances, from the number `first`."""
        pages = self._pages.scan(figure.value + first.to_bytes(8), prefix_end(figure.value))
        return [
            (int.from_bytes(page[:8]), int.from_bytes(name[1:]))
            for name, page in islice(pages, count)
        ]

    def _add(self, namespace: str, size: int) -> None:
        if size:
            total = max(0, self.total(namespace) + size)
            self._pages.put(b"u" + namespace.encode(), total.to_bytes(8) if total else None)

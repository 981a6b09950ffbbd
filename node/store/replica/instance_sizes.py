"""Adds up the stored bytes of a shared group's instances by namespace, for storage quotas.

The leader logs the size of an instance when it parks it, so the sums need no scan and no loading.
They are pages of the group:

    b  topic number u64   the instance's size u64, and its namespace
    u  namespace          the sum of these sizes
"""

from __future__ import annotations

from cluster.pages import Pages


class InstanceSizes:
    """Reads raise CorruptRow. A size of 0 has no page."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages

    def of(self, number: int) -> tuple[str, int]:
        """Returns the namespace and the size that were last logged for an instance."""
        page: bytes = self._pages.get(b"b" + number.to_bytes(8)) or b""
        return page[8:].decode(), int.from_bytes(page[:8])

    def total(self, namespace: str) -> int:
        return int.from_bytes(self._pages.get(b"u" + namespace.encode()) or b"")

    def set(self, number: int, namespace: str = "", size: int = 0) -> None:
        old_namespace, old_size = self.of(number)
        if (old_namespace, old_size) != (namespace if size else "", size):
            page = size.to_bytes(8) + namespace.encode() if size else None
            self._pages.put(b"b" + number.to_bytes(8), page)
            self._add(old_namespace, -old_size)
            self._add(namespace, size)

    def _add(self, namespace: str, size: int) -> None:
        if size:
            total = max(0, self.total(namespace) + size)
            self._pages.put(b"u" + namespace.encode(), total.to_bytes(8) if total else None)

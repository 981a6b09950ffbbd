"""Counts the releases of messages, because no queue stores that apart from failed deliveries."""

from __future__ import annotations

from collections.abc import Hashable, Iterable

_REMEMBERED_MIN = 50_000


class ReleasedMessages:
    """Keeps hashes of the latest ones. Only the header of a delivery depends on them."""

    def __init__(self) -> None:
        self._newer: dict[int, int] = {}
        self._older: dict[int, int] = {}

    def add(self, queue: Hashable, messages: Iterable[Hashable]) -> None:
        if len(self._newer) >= _REMEMBERED_MIN:
            self._older = self._newer
            self._newer = {}
        for message in messages:
            self._newer[hash((queue, message))] = self.count(queue, message) + 1

    def count(self, queue: Hashable, message: Hashable) -> int:
        key = hash((queue, message))
        return self._newer.get(key) or self._older.get(key, 0)

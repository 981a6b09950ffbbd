"""Remembers released messages, which have had their first acquirer although no queue counts it."""

from __future__ import annotations

from collections.abc import Hashable, Iterable

_REMEMBERED_MIN = 50_000


class ReleasedMessages:
    """Keeps hashes of the latest ones. A collision is harmless, because a message that is not
    `first-acquirer` only may have been acquired before."""

    def __init__(self) -> None:
        self.is_empty = True
        self._newer: set[int] = set()
        self._older: set[int] = set()

    def add(self, queue: Hashable, messages: Iterable[Hashable]) -> None:
        self.is_empty = False
        if len(self._newer) >= _REMEMBERED_MIN:
            self._older = self._newer
            self._newer = set()
        self._newer.update(hash((queue, message)) for message in messages)

    def has(self, queue: Hashable, message: Hashable) -> bool:
        key = hash((queue, message))
        return key in self._newer or key in self._older

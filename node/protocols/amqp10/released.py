"""Counts how often clients have released each message.

A queue does not store releases apart from failed deliveries, but the AMQP 1.0 header of a
redelivery must tell them apart.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable

_REMEMBERED_MIN = 50_000


class ReleasedMessages:
    """Keeps the counts of recent messages by hash, in two generations that bound the memory.

    A lost count or a collision affects only the header of a delivery.
    """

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

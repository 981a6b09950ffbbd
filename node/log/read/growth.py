"""Orders the partitions of a Read of a whole topic across additions of partitions."""

from __future__ import annotations

from collections.abc import Mapping

from node.log.read.local import Cursor
from node.store.metadata.topics.model import Topic


class HeldCursors:
    """Holds the cursors of added partitions until the older ones have passed their boundaries."""

    def __init__(self, cursors: Mapping[int, Cursor]) -> None:
        self._cursors = cursors
        # The key is the number of partitions before the growth.
        self._held: dict[int, list[Cursor]] = {}
        self._unreached: dict[int, list[tuple[int, int]]] = {}  # partitions and their boundaries

    def hold(self, topic: Topic, cursor: Cursor) -> bool:
        """Returns whether the cursor has to wait. If so, `release` returns it later."""
        growth = topic.growth_of(cursor.partition)
        if growth is None:
            return False
        key = len(growth.boundary_offsets)
        if key not in self._unreached:
            self._unreached[key] = list(enumerate(growth.boundary_offsets))
        if self._is_reached(key):
            return False
        self._held.setdefault(key, []).append(cursor)
        return True

    def release(self) -> list[Cursor]:
        reached = [key for key in self._held if self._is_reached(key)]
        return [cursor for key in reached for cursor in self._held.pop(key)]

    def _is_reached(self, key: int) -> bool:
        unreached = self._unreached[key]
        while unreached:
            partition, boundary = unreached[-1]
            cursor = self._cursors[partition]
            if cursor.next_offset < boundary and not cursor.has_ended:
                return False
            unreached.pop()
        return True

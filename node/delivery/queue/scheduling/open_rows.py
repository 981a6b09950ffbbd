"""Finds the waiting row that further records can join, so that a backlog needs few rows."""

from __future__ import annotations

from collections.abc import Hashable, Mapping

from node.partition.queues.rows import Waiting

ROW_OFFSETS_MAX = 4_096  # from the first to the last record of a row
_ROWS_PER_BLOCK_MAX = 4  # Delayed records become due in any order, so the newest is not enough.
_STALE_MAX = 1_000  # entries whose rows are gone


class OpenRows:
    """Keeps the newest rows for each key and block of offsets."""

    def __init__(self, waiting: Mapping[int, Waiting]) -> None:
        self._waiting = waiting
        self._row_ids: dict[tuple[Hashable, int], list[int]] = {}  # the newest first

    def add(self, key: Hashable, row_id: int, row: Waiting) -> None:
        exists = self._waiting.__contains__
        slot = key, row.base_offset // ROW_OFFSETS_MAX
        older = filter(exists, self._row_ids.get(slot, ()))
        self._row_ids[slot] = [row_id, *older][:_ROWS_PER_BLOCK_MAX]
        if len(self._row_ids) > 2 * len(self._waiting) + _STALE_MAX:
            self._row_ids = {
                slot: row_ids
                for slot, row_ids in self._row_ids.items()
                if any(map(exists, row_ids))
            }

    def find(self, key: Hashable, first: int, count: int) -> int:
        """Returns a row with this key that can span these offsets, or 0."""
        lowest = first + count - ROW_OFFSETS_MAX
        for block in (first // ROW_OFFSETS_MAX, first // ROW_OFFSETS_MAX - 1):
            for row_id in self._row_ids.get((key, block), ()):
                row = self._waiting.get(row_id)
                if row is not None and lowest <= row.base_offset <= first:
                    return row_id
        return 0

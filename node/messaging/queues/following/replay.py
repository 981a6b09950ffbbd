"""Remembers which records a cursor must deliver again, without keeping their content."""

from __future__ import annotations

from collections import defaultdict
from itertools import zip_longest

# The next offset of each partition. Partitions that are added later begin at 0.
Positions = tuple[int, ...]


class Replay:
    """The state of a cursor that has moved back to redeliver requeued records. Until it reaches
    `passed` again, it skips all other records."""

    def __init__(self) -> None:
        self.passed: Positions = ()  # the furthest that the cursor has been
        # This has the count of the next delivery, by partition and offset.
        self._counts: defaultdict[int, dict[int, int]] = defaultdict(dict)

    @property
    def is_complete(self) -> bool:
        return not self._counts

    def note_passed(self, positions: Positions) -> None:
        self.passed = tuple(map(max, zip_longest(self.passed, positions, fillvalue=0)))

    def add(self, partition: int, offset: int, delivery_count: int) -> None:
        self._counts[partition][offset] = delivery_count

    def take(self, partition: int, offset: int) -> int:
        """Returns the delivery count of the cursor's next record, or 0 if it must be skipped."""
        if partition >= len(self.passed) or offset >= self.passed[partition]:
            self._counts.pop(partition, None)  # Retention has removed those that are left.
            return 1
        counts = self._counts[partition]
        count = counts.pop(offset, 0)
        if not counts:
            del self._counts[partition]
        return count

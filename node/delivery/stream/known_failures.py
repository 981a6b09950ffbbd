"""Holds what a consumer's node knows of the failing and skipped records of one partition."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from node.v1.stream_failures_pb2 import FailuresView


class KnownFailures:
    """Indexes a FailuresView by offset. It is replaced, never modified."""

    __slots__ = ("_offsets", "failing", "letters", "position", "skipped", "version")

    def __init__(self, view: FailuresView) -> None:
        self.version = view.version
        self.position = view.position
        self.failing = {row.offset: row for row in view.failing}
        self.skipped = frozenset(view.skipped)
        self.letters = frozenset(view.letters)
        self._offsets = sorted((*self.failing, *self.skipped))

    def is_done(self, offset: int) -> bool:
        return offset < self.position or offset in self.skipped

    def count_alike(self, offsets: Sequence[int], start: int, count: int) -> int:
        """Returns how many of `count` offsets from the index `start` on can share a delivery. A
        record that has failed is delivered alone, and a skipped one ends a delivery."""
        following = bisect_left(self._offsets, offsets[start])
        if following == len(self._offsets):
            return count
        end = bisect_left(offsets, self._offsets[following], start, start + count)
        return max(1, end - start)

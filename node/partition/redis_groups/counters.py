"""Derives a group's `entries-read` and `lag` by the rules that Redis documents.

Both are unknown, which is None here, where deletions make the position of an id uncertain.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from node.partition.redis_groups.ids import id_of
from node.v1 import pending_pb2 as pb


class StreamCounts(NamedTuple):
    """Describes the visible entries of a stream. `first_id` is 0 if there are none."""

    length: int
    entries_added: int
    first_id: int
    last_id: int
    max_deleted_id: int

    @classmethod
    def of(cls, facts: pb.StreamFacts) -> StreamCounts:
        ids = map(id_of, (facts.first_id, facts.last_id, facts.max_deleted_id))
        return cls(facts.length, facts.entries_added, *ids)

    def after_adding(self, ids: Sequence[int]) -> StreamCounts:
        length = self.length + len(ids)
        added = self.entries_added + len(ids)
        return StreamCounts(length, added, self.first_id or ids[0], ids[-1], self.max_deleted_id)

    def read_after(
        self, entries_read: int | None, last_id: int, delivered: Iterable[int], count: int
    ) -> int | None:
        """Returns the read counter of a group at `last_id` once it has received `count` ids."""
        for done, entry_id in enumerate(delivered):
            if (
                entries_read is not None
                and last_id >= self.first_id
                and not self._has_gaps_from(last_id)
            ):
                return entries_read + count - done
            entries_read = self._entries_up_to(entry_id)
            last_id = entry_id
        return entries_read

    def lag(self, entries_read: int | None, last_id: int) -> int | None:
        """Returns how many entries a group that has read up to `last_id` has yet to read."""
        if not self.entries_added or not self.length:
            return 0
        if max(last_id, self.max_deleted_id) < self.first_id:
            return self.length
        if entries_read is None or self._has_gaps_from(last_id):
            entries_read = self._entries_up_to(last_id)
        return None if entries_read is None else self.entries_added - entries_read

    def _has_gaps_from(self, entry_id: int) -> bool:
        """Returns whether an entry with this or a higher id was deleted."""
        return bool(self.length and self.max_deleted_id) and entry_id <= self.max_deleted_id

    def _entries_up_to(self, entry_id: int) -> int | None:
        """Returns how many entries were ever added up to and including this id. The counters tell
        that only at the two ends of the stream."""
        if not self.entries_added or (not self.length and entry_id <= self.last_id):
            return self.entries_added
        if 0 < entry_id < self.max_deleted_id:
            return None
        if entry_id == self.last_id:
            return self.entries_added
        if entry_id > min(self.first_id, self.last_id) or self.max_deleted_id >= self.first_id:
            return None
        trimmed = self.entries_added - self.length
        return trimmed + 1 if entry_id == self.first_id else trimmed

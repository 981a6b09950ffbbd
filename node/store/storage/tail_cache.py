"""Caches the newest entries of each log, so that replication and apply need no disk read.

One `TailBudget` bounds the memory of all logs on a node. An entry is evicted only once it can be
read from the engine, so the entries of the unwritten batch always stay.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter

from cluster.interfaces import Entry, WriteBatch

# The memory of an Entry and its four objects, excluding its data.
ENTRY_OVERHEAD_BYTES = 200
_data_size: Callable[[Entry], int] = attrgetter("size")


class TailBudget:
    """Limits all caches together to `bytes_max`, plus at most the current write batch.

    If the limit is exceeded when a new batch begins, entries are evicted down to three quarters of
    it, starting with the log that grew least recently. This requires that a batch is written before
    any log appends to the next, which holds because each turn ends by writing its single batch.
    """

    def __init__(self, bytes_max: int = 32 << 20) -> None:
        assert bytes_max > 0, f"bytes_max {bytes_max}"
        self.bytes_max = bytes_max
        self.bytes = 0
        self.batch_number = 0  # counts the write batches
        self._batch: WriteBatch | None = None
        self._caches: dict[TailCache, None] = {}  # the least recently grown first

    def admit(self, batch: WriteBatch, cache: TailCache, size: int) -> None:
        """Counts entries that a cache is about to add. If their `batch` is new, all earlier ones
        are written."""
        if batch is not self._batch:
            self._batch = batch
            self.batch_number += 1
            if self.bytes > self.bytes_max:
                self.shrink(self.bytes_max * 3 // 4)
        self.bytes += size
        self._caches.pop(cache, None)
        self._caches[cache] = None

    def forget(self, cache: TailCache) -> None:
        self._caches.pop(cache, None)

    def shrink(self, goal: int) -> None:
        """Evicts entries, which must all have been written, until `goal` bytes are left. Caches
        that keep all of theirs are not visited, and so cost nothing."""
        while self.bytes > goal:
            cache = next(iter(self._caches))
            cache.evict(self.bytes - goal)
            if not cache.bytes:
                del self._caches[cache]


class TailCache:
    """Holds the entries [first_index, next_index) at the end of one log. The range may be empty."""

    def __init__(self, budget: TailBudget, next_index: int) -> None:
        self.first_index = self.next_index = next_index
        self.bytes = 0
        self._entries: list[Entry] = []
        self._budget = budget
        self._batch_number = 0  # the write batch that holds the entries from _batch_from on
        self._batch_from = next_index

    def append(self, batch: WriteBatch, entries: Sequence[Entry]) -> None:
        """Appends the entries, replacing any from `entries[0].index` on."""
        first = entries[0].index
        budget = self._budget
        if first != self.next_index:
            self.truncate(first)
            assert first == self.next_index, f"cache ends at {self.next_index}, got {first}"
        size = sum(map(_data_size, entries)) + len(entries) * ENTRY_OVERHEAD_BYTES
        budget.admit(batch, self, size)
        if self._batch_number != budget.batch_number:
            self._batch_number = budget.batch_number
            self._batch_from = first
        self._batch_from = min(self._batch_from, first)
        self._entries.extend(entries)
        self.next_index += len(entries)
        self.bytes += size

    def get(self, index: int) -> Entry | None:
        at = index - self.first_index
        return self._entries[at] if 0 <= at < len(self._entries) else None

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Returns the prefix of [low, high] that fits in `bytes_max`, which may be empty."""
        assert low >= self.first_index, f"{low} is below the cache's {self.first_index}"
        found = self._entries[low - self.first_index : high + 1 - self.first_index]
        left_bytes = bytes_max
        for at, entry in enumerate(found):
            left_bytes -= entry.size
            if left_bytes < 0:
                return found[:at]
        return found

    def truncate(self, index: int) -> None:
        """Discards the entries from `index` on."""
        if index < self.first_index:
            self.restart(index)
        else:
            self._drop(index - self.first_index, len(self._entries))
            self.next_index = min(self.next_index, index)

    def drop_below(self, index: int) -> None:
        """Evicts the entries below `index` that can be read from the engine."""
        if self._batch_number == self._budget.batch_number:
            index = min(index, self._batch_from)
        self._drop_first(min(max(0, index - self.first_index), len(self._entries)))

    def evict(self, size: int) -> None:
        """Evicts about `size` bytes, oldest first. All entries must be in the engine."""
        count = 0
        freed = 0
        for entry in self._entries:
            if freed >= size:
                break
            freed += entry.size + ENTRY_OVERHEAD_BYTES
            count += 1
        self._drop_first(count)

    def restart(self, next_index: int) -> None:
        """Empties the cache, for a log that ends before `next_index`."""
        self._drop(0, len(self._entries))
        self.first_index = self.next_index = self._batch_from = next_index
        self._budget.forget(self)

    def _drop_first(self, count: int) -> None:
        self._drop(0, count)
        self.first_index += count

    def _drop(self, begin: int, end: int) -> None:
        size = _size(self._entries[begin:end])
        del self._entries[begin:end]
        self.bytes -= size
        self._budget.bytes -= size


def _size(entries: Sequence[Entry]) -> int:
    return sum(map(_data_size, entries)) + len(entries) * ENTRY_OVERHEAD_BYTES

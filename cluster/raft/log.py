"""A group's log as the core sees it: the stored entries, followed by the unstable entries that have
been appended in memory but not yet passed to the store.

    first_index ......... store.last_index | unstable ......... last_index
                ^applied   ^durable_index          ^commit_index may be anywhere <= last_index

Invariants:

- applied_index <= min(commit_index, durable_index).
- Completing a write never marks an index as durable whose entry was replaced after the write began
  (an ABA problem). Truncation therefore lowers the last index of every pending write.
"""

from __future__ import annotations

from typing import Protocol

from cluster.raft.messages import Entry, data_bytes


class LogReader(Protocol):
    """The read methods of cluster.interfaces.LogStore, which documents them."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    def term(self, index: int) -> int: ...
    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]: ...


class Log:
    def __init__(self, store: LogReader, *, commit_index: int, applied_index: int) -> None:
        self.store = store
        self.unstable: list[Entry] = []
        self.unstable_first = store.last_index + 1  # index of unstable[0], or where it would be
        self.last_index = store.last_index
        self._last_term = 0  # the term of the last entry, or 0 if only the store knows it
        self.durable_index = store.last_index
        self.commit_index = max(commit_index, applied_index)
        self.applied_index = applied_index
        # [Ready number, last index] of each write that is not durable yet.
        self._pending_writes: list[list[int]] = []
        assert applied_index <= store.last_index, f"applied {applied_index} > {store.last_index}"
        assert self.commit_index <= store.last_index or not store.last_index, (
            f"commit {self.commit_index} beyond last {store.last_index}"
        )

    @property
    def first_index(self) -> int:
        return self.store.first_index

    @property
    def last_term(self) -> int:
        return self.term(self.last_index)

    def term(self, index: int) -> int:
        """Returns an entry's term. Raises Compacted below first_index - 1 and IndexError above
        last_index."""
        if index == self.last_index and self._last_term:
            return self._last_term
        at = index - self.unstable_first
        if at >= 0:
            return self.unstable[at].term
        return self.store.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Returns whether the log has an entry, or its compaction point, at (index, term)."""
        if index != self.last_index and not self.first_index - 1 <= index < self.last_index:
            return False
        return self.term(index) == term

    def is_up_to_date(self, *, last_log_index: int, last_log_term: int) -> bool:
        """Returns whether a candidate's log is at least as up to date as this one (Raft §5.4.1)."""
        mine = self.last_term
        return last_log_term > mine or (last_log_term == mine and last_log_index >= self.last_index)

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Returns the entries in [low, high] that fit in `bytes_max`, but at least one. Raises
        Compacted."""
        first, bytes_left = self.unstable_first, bytes_max
        found: list[Entry] = []
        if low < first:
            found = self.store.entries(low, min(high, first - 1), bytes_max)
            if high < first or found[-1].index < first - 1:
                return found
            bytes_left, low = bytes_max - data_bytes(found), first
        for entry in self.unstable[low - first : high + 1 - first]:
            bytes_left -= entry.size
            if bytes_left < 0 and found:
                break
            found.append(entry)
        return found

    def append(self, entries: list[Entry]) -> None:
        """Appends contiguous entries, discarding existing ones from the first new index on. That
        index must be above commit_index."""
        first = entries[0].index
        assert first > self.commit_index, f"truncating committed: {first} <= {self.commit_index}"
        assert first <= self.last_index + 1, f"gap: {first} after {self.last_index}"
        if first <= self.last_index:
            self._truncate(first)
        self.unstable.extend(entries)
        self.last_index, self._last_term = entries[-1].index, entries[-1].term

    def _truncate(self, first: int) -> None:
        if first >= self.unstable_first:
            del self.unstable[first - self.unstable_first :]
        else:
            self.unstable.clear()
            self.unstable_first = first
        self.last_index = first - 1
        self.durable_index = min(self.durable_index, first - 1)
        for write in self._pending_writes:
            write[1] = min(write[1], first - 1)

    def find_conflict(self, entries: list[Entry]) -> int:
        """Returns the position of the first of `entries` that the log lacks, or len(entries)."""
        for at, entry in enumerate(entries):
            if not self.matches(entry.index, entry.term):
                return at
        return len(entries)

    def find_last_at_most(self, index: int, term: int) -> tuple[int, int]:
        """Returns (i, term(i)) for the largest i <= index with term(i) <= term, or (0, 0).

        i may be the compaction point. This lets a leader skip a whole divergent term in one round
        trip (Raft §5.3).
        """
        index = min(index, self.last_index)
        while index >= self.first_index - 1 and index > 0:
            found = self.term(index)
            if found <= term:
                return index, found
            index -= 1
        return 0, 0

    def hand_over(self, number: int) -> list[Entry]:
        """Removes and returns the unstable entries, which the caller passes to the store. `number`
        identifies the write in `synced`."""
        handed, self.unstable = self.unstable, []
        self.unstable_first += len(handed)
        if handed:
            self._pending_writes.append([number, handed[-1].index])
        return handed

    def synced(self, number: int) -> None:
        """Records that all writes up to `number` are durable."""
        while self._pending_writes and self._pending_writes[0][0] <= number:
            self.durable_index = max(self.durable_index, self._pending_writes.pop(0)[1])

    def reset_to(self, index: int) -> None:
        """Resets the log to a checkpoint at `index`, to which the store has already switched."""
        assert self.store.last_index == index, f"store at {self.store.last_index}, not {index}"
        self.unstable.clear()
        self.unstable_first = index + 1
        self._pending_writes.clear()
        self._last_term = 0
        self.last_index = self.commit_index = self.applied_index = self.durable_index = index

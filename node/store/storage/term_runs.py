"""Stores the terms of a log's tail with run-length encoding. Terms never decrease and change only
with the leader, so a tail of any length has few runs."""

from __future__ import annotations

from bisect import bisect_right


class TermRuns:
    def __init__(self) -> None:
        self._starts: list[int] = []  # the first index of each run, ascending
        self._terms: list[int] = []

    def append(self, index: int, term: int) -> None:
        """Records the term of a new last entry."""
        terms = self._terms
        if not terms or terms[-1] != term:
            assert not terms or terms[-1] < term, f"term {term} after {terms[-1]} at {index}"
            self._starts.append(index)
            terms.append(term)

    def at(self, index: int) -> int:
        """Returns the term of an entry that was appended and has not been dropped."""
        if index >= self._starts[-1]:
            return self._terms[-1]
        return self._terms[bisect_right(self._starts, index) - 1]

    def truncate(self, index: int) -> None:
        """Discards the terms from `index` on."""
        while self._starts and self._starts[-1] >= index:
            self._starts.pop()
            self._terms.pop()

    def drop_below(self, index: int) -> None:
        """Discards the runs that end below `index`."""
        runs = bisect_right(self._starts, index) - 1
        if runs > 0:
            del self._starts[:runs]
            del self._terms[:runs]

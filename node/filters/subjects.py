"""Matches subjects against the subject filters of many subscriptions at once."""

from __future__ import annotations

from node.filters.wildcards import WildcardTrie, advance, words_of


class SubjectTrie:
    """Holds a multiset of wildcard patterns.

    `generation` rises with each new pattern, so callers can tell whether a cached result covers it.
    """

    def __init__(self) -> None:
        self.generation = 0
        self._trie: WildcardTrie[str, None] = WildcardTrie()
        self._counts: dict[str, int] = {}
        self._generations: dict[str, int] = {}

    def generation_of(self, pattern: str) -> int:
        return self._generations[pattern]

    def add(self, pattern: str) -> None:
        self._counts[pattern] = self._counts.get(pattern, 0) + 1
        if self._counts[pattern] == 1:
            self.generation += 1
            self._generations[pattern] = self.generation
            self._trie.add(pattern, pattern, None)

    def remove(self, pattern: str) -> None:
        self._counts[pattern] -= 1
        if not self._counts[pattern]:
            del self._counts[pattern], self._generations[pattern]
            self._trie.remove(pattern, pattern)

    def match(self, subject: str) -> tuple[list[str], int]:
        """Returns the matching patterns and the number of nodes visited."""
        nodes, steps = self._trie.start(), 0
        for word in words_of(subject):
            steps += len(nodes)
            if not (nodes := advance(nodes, word)):
                break
        return [pattern for node in nodes for pattern in node.values], steps

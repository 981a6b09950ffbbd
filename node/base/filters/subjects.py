"""Matches subjects against the subject filters of many subscriptions at once.

A subject is a dotted name such as `orders.eu.paid`. In a filter, `*` matches one word and `#` any
number of words; see wildcards.py.
"""

from __future__ import annotations

from functools import lru_cache

from node.base.filters.wildcards import WildcardTrie, advance, pattern_words, words_of

STEPS_MAX = 10_000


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

    def match(self, subject: str) -> tuple[list[str] | None, int]:
        """Returns the matching patterns and the number of nodes visited.

        It gives up and returns None beyond STEPS_MAX. Use `matches_subject` in that case.
        """
        nodes = self._trie.start()
        steps = 0
        for word in words_of(subject):
            steps += len(nodes)
            if steps > STEPS_MAX:
                return None, steps
            nodes = advance(nodes, word)
            if not nodes:
                break
        return [pattern for node in nodes for pattern in node.values], steps


def matches_subject(pattern: str, subject: str) -> bool:
    """Matches one pattern in one step per word, by the shift-and algorithm.

    Bit n of `reached` is set if the first n words of the pattern match the subject so far.
    """
    by_word, hashes, length = _bits_of(pattern)
    any_word = by_word.get("*", 0)
    reached = 0b1 | (0b10 & hashes)  # A leading `#` matches before the first word.
    for word in words_of(subject):
        advanced = (reached << 1) & (by_word.get(word, 0) | any_word)
        reached = advanced | (reached & hashes)  # A `#` can absorb this word.
        reached |= (reached << 1) & hashes  # A following `#` can match no word.
    return bool(reached >> length)


@lru_cache(maxsize=128)
def _bits_of(pattern: str) -> tuple[dict[str, int], int, int]:
    """Returns bit masks of the positions (from 1) of each word and of `#`, and the word count."""
    words = pattern_words(pattern)
    by_word = dict[str, int]()
    for index, word in enumerate(words, 1):
        by_word[word] = by_word.get(word, 0) | 1 << index
    hashes = by_word.pop("#", 0)
    return by_word, hashes, len(words)

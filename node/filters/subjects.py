"""Matches subjects against the patterns of many subscriptions at once.

As in AMQP topic exchanges, dots separate words, `*` matches one word and `#` matches zero or more.
The trie is walked without backtracking, so each word visits a node at most once, however many `#`
a pattern has.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field


@dataclass(slots=True, eq=False)
class _TrieNode:
    """Represents a prefix of patterns. It `repeats` if its last word is `#`."""

    repeats: bool = False
    pattern: str = ""  # the pattern that ends here
    children: dict[str, _TrieNode] = field(default_factory=dict)


class SubjectTrie:
    """Holds a multiset of non-empty patterns.

    `generation` rises with each new pattern, so callers can tell whether a cached result covers it.
    """

    def __init__(self) -> None:
        self.generation = 0
        self._root = _TrieNode()
        self._counts: dict[str, int] = {}
        self._generations: dict[str, int] = {}

    def generation_of(self, pattern: str) -> int:
        return self._generations[pattern]

    def add(self, pattern: str) -> None:
        self._counts[pattern] = self._counts.get(pattern, 0) + 1
        if self._counts[pattern] > 1:
            return
        self.generation += 1
        self._generations[pattern] = self.generation
        node = self._root
        for word in pattern.split("."):
            node = node.children.setdefault(word, _TrieNode(repeats=word == "#"))
        node.pattern = pattern

    def remove(self, pattern: str) -> None:
        self._counts[pattern] -= 1
        if self._counts[pattern]:
            return
        del self._counts[pattern], self._generations[pattern]
        words, path = pattern.split("."), [self._root]
        for word in words:
            path.append(path[-1].children[word])
        path[-1].pattern = ""
        while words and not path[-1].pattern and not path[-1].children:
            path.pop()
            del path[-1].children[words.pop()]

    def match(self, subject: str) -> tuple[list[str], int]:
        """Returns the matching patterns and the number of nodes visited.

        An empty subject has no words.
        """
        nodes, steps = _closure([self._root]), 0
        for word in subject.split(".") if subject else ():
            steps += len(nodes)
            reached: list[_TrieNode | None] = []
            for node in nodes:
                reached += node.children.get(word), node.children.get("*")
                if node.repeats:
                    reached.append(node)
            if not (nodes := _closure(reached)):
                break
        return [node.pattern for node in nodes if node.pattern], steps


def _closure(starts: Iterable[_TrieNode | None]) -> dict[_TrieNode, None]:
    """Returns the nodes, and those that follow them by a `#` that matches no word."""
    nodes: dict[_TrieNode, None] = {}
    for start in starts:
        node = start
        while node is not None and node not in nodes:
            nodes[node] = None
            node = node.children.get("#")
    return nodes

"""Matches a dotted name against many wildcard patterns at once.

As in AMQP topic exchanges, dots separate words, `*` matches one word and `#` matches zero or more.
The empty string has no words. A match follows all paths of the trie at once, so each word visits a
node at most once, however many `#` a pattern has.
"""

from __future__ import annotations

from typing import Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class TrieNode(Generic[K, V]):
    """Represents a prefix of patterns. `values` belong to the patterns that end here."""

    __slots__ = ("children", "is_hash", "values")

    def __init__(self, *, is_hash: bool) -> None:
        self.is_hash = is_hash
        self.children: dict[str, TrieNode[K, V]] = {}
        self.values: dict[K, V] = {}


NodeSet = dict[TrieNode[K, V], None]  # A dict keeps the order deterministic.


class WildcardTrie(Generic[K, V]):
    """Stores values under patterns. A key distinguishes the values of equivalent patterns.

    To match a name, call `start` and then `advance` for each word; the resulting nodes hold the
    matching values. The caller owns this loop, so that it can count the work and pause.
    """

    def __init__(self) -> None:
        self.root: TrieNode[K, V] = TrieNode(is_hash=False)

    def add(self, pattern: str, key: K, value: V) -> None:
        node = self.root
        for word in pattern_words(pattern):
            if word not in node.children:
                node.children[word] = TrieNode(is_hash=word == "#")
            node = node.children[word]
        node.values[key] = value

    def remove(self, pattern: str, key: K) -> None:
        words, path = pattern_words(pattern), [self.root]
        for word in words:
            path.append(path[-1].children[word])
        del path[-1].values[key]
        while words and not (path[-1].values or path[-1].children):
            path.pop()
            del path[-1].children[words.pop()]

    def start(self) -> NodeSet[K, V]:
        """Returns the nodes that match a name without words."""
        hash_node = self.root.children.get("#")
        return {self.root: None} if hash_node is None else {self.root: None, hash_node: None}


def advance(nodes: NodeSet[K, V], word: str) -> NodeSet[K, V]:
    """Returns the nodes that match after one more word, including any `#` that follows them."""
    reached: NodeSet[K, V] = {}
    for node in nodes:
        if node.is_hash:
            reached[node] = None
        # Both cases are written out, because a loop or a call here slows down every match.
        if (child := node.children.get(word)) is not None:
            reached[child] = None
            if "#" in child.children:
                reached[child.children["#"]] = None
        if (child := node.children.get("*")) is not None:
            reached[child] = None
            if "#" in child.children:
                reached[child.children["#"]] = None
    return reached


def words_of(name: str) -> list[str]:
    return name.split(".") if name else []


def pattern_words(pattern: str) -> list[str]:
    """Merges adjacent `#`, so that a `#` node never has a `#` child."""
    words: list[str] = []
    for word in words_of(pattern):
        if word != "#" or words[-1:] != ["#"]:
            words.append(word)
    return words

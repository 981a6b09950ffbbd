"""Matches a dotted name against many wildcard patterns at once.

As in AMQP topic exchanges, dots separate words, `*` matches one word and `#` matches zero or more.
The empty string has no words. A match follows all paths of the trie at once, so each word visits a
node at most once, however many `#` a pattern has.

MQTT's filters (topic_filters.py) are stored in the same trie. Each syntax has its own loop for
matching, because MQTT allows `#` only at the end, and so needs no set of visited nodes.
"""

from __future__ import annotations

from collections.abc import Callable


class TrieNode[K, V]:
    """Represents a prefix of patterns. `values` belong to the patterns that end here."""

    __slots__ = ("children", "is_hash", "values")

    def __init__(self, *, is_hash: bool) -> None:
        self.is_hash = is_hash
        self.children: dict[str, TrieNode[K, V]] = {}
        self.values: dict[K, V] = {}


type NodeSet[K, V] = dict[TrieNode[K, V], None]  # A dict keeps the order deterministic.


class PatternTrie[K, V]:
    """Stores values under patterns. A key distinguishes the values of equivalent patterns.

    `split` divides a pattern into the words that form its path.
    """

    __slots__ = ("_count", "_split", "root")

    def __init__(self, split: Callable[[str], list[str]]) -> None:
        self.root: TrieNode[K, V] = TrieNode(is_hash=False)
        self._split = split
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, pattern: str, key: K, value: V) -> None:
        """Stores a value, in place of any that the pattern has under this key."""
        node = self.root
        for word in self._split(pattern):
            if word not in node.children:
                node.children[word] = TrieNode(is_hash=word == "#")
            node = node.children[word]
        self._count += key not in node.values
        node.values[key] = value

    def remove(self, pattern: str, key: K) -> bool:
        """Removes a value and the nodes that only it needed. Returns whether it existed."""
        words = self._split(pattern)
        path = [self.root]
        for word in words:
            if word not in path[-1].children:
                return False
            path.append(path[-1].children[word])
        if key not in path[-1].values:
            return False
        del path[-1].values[key]
        self._count -= 1
        while words and not (path[-1].values or path[-1].children):
            path.pop()
            del path[-1].children[words.pop()]
        return True


class WildcardTrie[K, V](PatternTrie[K, V]):
    """Stores values under dotted patterns.

    To match a name, call `start` and then `advance` for each word; the resulting nodes hold the
    matching values. The caller owns this loop, so that it can count the work and pause.
    """

    def __init__(self) -> None:
        super().__init__(pattern_words)

    def start(self) -> NodeSet[K, V]:
        """Returns the nodes that match a name without words."""
        hash_node = self.root.children.get("#")
        return {self.root: None} if hash_node is None else {self.root: None, hash_node: None}


def advance[K, V](nodes: NodeSet[K, V], word: str) -> NodeSet[K, V]:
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

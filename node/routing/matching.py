"""Finds the bindings of one exchange that match a message, without a scan of all of them.

Each matcher is a `BindingIndex`, which the catalog updates with every bind and unbind.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

from node.metadata.routing_model import StoredBinding
from node.routing.arguments import HeaderCondition, Pair, condition_of

K = TypeVar("K", bound=Hashable)
_Bindings = dict[int, StoredBinding]  # by number


class TooManySteps(Exception):
    """Matching a message has used up its budget."""


class StepBudget:
    """Bounds the work for one message. A step is a key, or a trie node that a word reaches."""

    __slots__ = ("_left",)

    def __init__(self, steps: float = math.inf) -> None:
        self._left = steps

    def spend(self, steps: int) -> None:
        self._left -= steps
        if self._left < 0:
            raise TooManySteps


class DirectMatcher:
    def __init__(self) -> None:
        self._by_key: dict[str, _Bindings] = {}

    def add(self, binding: StoredBinding) -> None:
        self._by_key.setdefault(binding.routing_key, {})[binding.number] = binding

    def remove(self, binding: StoredBinding) -> None:
        _remove(self._by_key, binding.routing_key, binding)

    def match(self, keys: Sequence[str], budget: StepBudget) -> list[StoredBinding]:
        budget.spend(len(keys))
        by_key = self._by_key
        return [row for key in keys if key in by_key for row in by_key[key].values()]


class _TrieNode:
    __slots__ = ("bindings", "children", "is_hash")

    def __init__(self, *, is_hash: bool) -> None:
        self.is_hash = is_hash
        self.children: dict[str, _TrieNode] = {}
        self.bindings: _Bindings = {}


class TopicMatcher:
    """Keeps the patterns in a trie, and follows all of its matching paths at once.

    Each word of a key visits a node at most once, so patterns with many `#` need no backtracking.
    """

    def __init__(self) -> None:
        self._root = _TrieNode(is_hash=False)

    def add(self, binding: StoredBinding) -> None:
        node = self._root
        for word in _pattern(binding.routing_key):
            if word not in node.children:
                node.children[word] = _TrieNode(is_hash=word == "#")
            node = node.children[word]
        node.bindings[binding.number] = binding

    def remove(self, binding: StoredBinding) -> None:
        words, path = _pattern(binding.routing_key), [self._root]
        for word in words:
            path.append(path[-1].children[word])
        del path[-1].bindings[binding.number]
        while words and not (path[-1].bindings or path[-1].children):
            path.pop()
            del path[-1].children[words.pop()]

    def match(self, keys: Sequence[str], budget: StepBudget) -> list[StoredBinding]:
        budget.spend(len(keys))
        ends = {node: None for key in keys for node in self._ends(key, budget)}
        return [row for node in ends for row in node.bindings.values()]

    def _ends(self, key: str, budget: StepBudget) -> Iterable[_TrieNode]:
        nodes: dict[_TrieNode, None] = {}
        _enter(nodes, self._root)
        for word in _words(key):
            before, nodes = nodes, {}
            for node in before:
                if node.is_hash:
                    nodes[node] = None
                if (child := node.children.get(word)) is not None:
                    _enter(nodes, child)
                if (child := node.children.get("*")) is not None:
                    _enter(nodes, child)
            if not nodes:
                break
            budget.spend(len(nodes))
        return nodes


class HeadersMatcher:
    """Files a binding under each pair that suffices for it, or under one of those that it needs."""

    def __init__(self) -> None:
        self._conditions: dict[int, tuple[HeaderCondition, Sequence[Pair | None]]] = {}
        self._by_pair: dict[Pair | None, _Bindings] = {}  # None: those that match every message

    def add(self, binding: StoredBinding) -> None:
        condition = condition_of(binding.arguments)
        places: Sequence[Pair | None] = condition.pairs
        if condition.needs_all:
            places = [min(places, key=lambda pair: len(self._by_pair.get(pair, ())), default=None)]
        self._conditions[binding.number] = condition, places
        for place in places:
            self._by_pair.setdefault(place, {})[binding.number] = binding

    def remove(self, binding: StoredBinding) -> None:
        for place in self._conditions.pop(binding.number)[1]:
            _remove(self._by_pair, place, binding)

    def match(self, pairs: Mapping[Pair, None]) -> list[StoredBinding]:
        return [row for row in self._candidates(pairs) if self._holds(row, pairs)]

    def _candidates(self, pairs: Iterable[Pair]) -> Iterator[StoredBinding]:
        for pair in (None, *pairs):
            if pair in self._by_pair:
                yield from self._by_pair[pair].values()

    def _holds(self, binding: StoredBinding, pairs: Mapping[Pair, None]) -> bool:
        condition, _ = self._conditions[binding.number]
        return not condition.needs_all or all(pair in pairs for pair in condition.pairs)


def _enter(nodes: dict[_TrieNode, None], node: _TrieNode) -> None:
    """Also enters a following `#`, which may stand for no word."""
    nodes[node] = None
    if (child := node.children.get("#")) is not None:
        nodes[child] = None


def _words(key: str) -> list[str]:
    return key.split(".") if key else []


def _pattern(key: str) -> list[str]:
    """Merges adjacent `#`, so that a `#` node never has a `#` child."""
    words: list[str] = []
    for word in _words(key):
        if word != "#" or words[-1:] != ["#"]:
            words.append(word)
    return words


def _remove(groups: dict[K, _Bindings], key: K, binding: StoredBinding) -> None:
    del groups[key][binding.number]
    if not groups[key]:
        del groups[key]

"""Finds the bindings of one exchange that match a message, without a scan of all of them.

There is a matcher for each kind of exchange that needs one. Its `match` is a generator of steps,
so that a costly match does not block the event loop.

The catalog updates an exchange's `ExchangeIndex` with every bind and unbind. It may do so between
the steps of a match, which then finds at least the bindings that exist throughout.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping, Sequence

from node.base.filters.sns_policy import FilteredMessage
from node.base.filters.wildcards import NodeSet, WildcardTrie, advance, words_of
from node.base.work.steps import Steps
from node.messaging.routing.arguments import Pair, condition_of
from node.messaging.routing.hashing import HashMatcher
from node.messaging.routing.sns.model import Subscription, is_subscription
from node.store.metadata.routing.model import StoredBinding

_Bindings = dict[int, StoredBinding]  # by number

BINDINGS_PER_STEP = 200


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

    def match(self, keys: Sequence[str], budget: StepBudget) -> Steps[list[StoredBinding]]:
        budget.spend(len(keys))
        yield
        by_key = self._by_key
        return [row for key in keys if key in by_key for row in by_key[key].values()]


class TopicMatcher:
    def __init__(self) -> None:
        self._trie: WildcardTrie[int, StoredBinding] = WildcardTrie()

    def add(self, binding: StoredBinding) -> None:
        self._trie.add(binding.routing_key, binding.number, binding)

    def remove(self, binding: StoredBinding) -> None:
        self._trie.remove(binding.routing_key, binding.number)

    def match(self, keys: Sequence[str], budget: StepBudget) -> Steps[list[StoredBinding]]:
        budget.spend(len(keys))
        ends: NodeSet[int, StoredBinding] = {}
        for key in keys:
            nodes = self._trie.start()
            for word in words_of(key):
                nodes = advance(nodes, word)
                budget.spend(len(nodes))
                yield
                if not nodes:
                    break
            ends.update(nodes)
        return [row for node in ends for row in node.values.values()]


class HeadersMatcher:
    """Indexes bindings by (header name, value) pairs.

    A binding that any one pair satisfies is filed under each of its pairs. One that needs several
    is a *candidate* under the least used of them, and a match checks the others.
    """

    def __init__(self) -> None:
        self._by_pair: dict[Pair | None, _Bindings] = {}  # None: those that match every message
        self._candidates: dict[Pair | None, _Bindings] = {}  # These need further pairs.
        self._filed_under: dict[int, Sequence[Pair | None]] = {}  # by the binding's number
        self._needed: dict[int, tuple[Pair, ...]] = {}  # all pairs of each candidate

    def add(self, binding: StoredBinding) -> None:
        condition = condition_of(binding.arguments)
        table = self._by_pair
        keys: Sequence[Pair | None] = condition.pairs
        if condition.needs_all:
            if len(keys) > 1:
                table = self._candidates
                self._needed[binding.number] = condition.pairs
            # Without pairs, the binding needs nothing, and is filed under None.
            least_used = min(keys, key=lambda pair: len(table.get(pair, ())), default=None)
            keys = [least_used]
        self._filed_under[binding.number] = keys
        for key in keys:
            table.setdefault(key, {})[binding.number] = binding

    def remove(self, binding: StoredBinding) -> None:
        was_candidate = self._needed.pop(binding.number, None) is not None
        table = self._candidates if was_candidate else self._by_pair
        for key in self._filed_under.pop(binding.number):
            _remove(table, key, binding)

    def match(self, pairs: Mapping[Pair, None]) -> Steps[list[StoredBinding]]:
        """Returns the bindings that match a message's headers, given as an ordered set."""
        found: _Bindings = {}
        is_present = pairs.__contains__
        for key in (None, *pairs):
            if matching := self._by_pair.get(key):
                found.update(matching)
                yield
            if key not in self._candidates:
                continue
            for row in list(self._candidates[key].values()):
                needed = self._needed.get(row.number, ())  # empty if it was unbound meanwhile
                if needed and all(map(is_present, needed)):
                    found[row.number] = row
                yield
        return list(found.values())


class FanoutMatcher:
    """Parses the SNS subscriptions among the bindings. Other fanout exchanges need no matcher."""

    def __init__(self) -> None:
        self.subscriptions: dict[int, Subscription] = {}  # by the binding's number
        self._bindings: _Bindings = {}

    def add(self, binding: StoredBinding) -> None:
        if is_subscription(binding):
            self.subscriptions[binding.number] = Subscription.of(binding)
        elif binding.sns_attributes:
            return  # It leads to a dead-letter queue.
        self._bindings[binding.number] = binding

    def remove(self, binding: StoredBinding) -> None:
        self.subscriptions.pop(binding.number, None)
        self._bindings.pop(binding.number, None)

    def match(
        self, message: Callable[[], FilteredMessage], found: dict[int, Subscription]
    ) -> Steps[list[StoredBinding]]:
        """Also adds the matching subscriptions to `found`. Only a filter calls `message`."""
        matching = []
        subscriptions = dict(self.subscriptions)
        for binding in list(self._bindings.values()):
            if (subscription := subscriptions.get(binding.number)) is not None:
                policy = subscription.policy
                if policy is not None and not (yield from policy.matching(message())):
                    continue
                found[binding.number] = subscription
            matching.append(binding)
        return matching


Matcher = DirectMatcher | TopicMatcher | HeadersMatcher | HashMatcher | FanoutMatcher


class ExchangeIndex:
    """Implements `BindingIndex`. New bindings are indexed lazily, when a message needs them."""

    def __init__(self, matcher: Matcher, bindings: Mapping[int, StoredBinding]) -> None:
        self._matcher = matcher
        self._unindexed = OrderedDict(bindings)

    def add(self, binding: StoredBinding) -> None:
        self._unindexed[binding.number] = binding

    def remove(self, binding: StoredBinding) -> None:
        if self._unindexed.pop(binding.number, None) is None:
            self._matcher.remove(binding)

    def completed(self) -> Steps[Matcher]:
        """Returns the matcher once it has all bindings. An abandoned call keeps its progress."""
        while self._unindexed:
            _, binding = self._unindexed.popitem(last=False)
            self._matcher.add(binding)
            yield
        return self._matcher


def _remove[K: Hashable](groups: dict[K, _Bindings], key: K, binding: StoredBinding) -> None:
    del groups[key][binding.number]
    if not groups[key]:
        del groups[key]

"""Follows a message through exchanges to its queues, by this node's catalog."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from node.metadata.catalog import TopicCatalog
from node.metadata.names import escape
from node.metadata.routing_model import (
    DEFAULT_EXCHANGE,
    ExchangeKind,
    StoredBinding,
    StoredExchange,
)
from node.queues.replicated.directory import NamedQueue, QueueDirectory
from node.queues.transient.directory import TransientDirectory, TransientTarget, reply_target
from node.routing.arguments import Pair, pairs_of
from node.routing.matching import DirectMatcher, HeadersMatcher, StepBudget, TopicMatcher
from node.routing.origin import exchange_field
from node.rpc.errors import RequestRefused
from quorumq.v1.records_pb2 import Header

KEYS_MAX = 1_000  # of one message
STEPS_MAX = 250_000  # of one published message; see StepBudget
# Counts the keys and the queues of the cached routes.
CACHED_ITEMS_MAX = 50_000

Headers = Callable[[], Iterable[Header]]

_Pairs = Callable[[], dict[Pair, None]]
_Matcher = DirectMatcher | TopicMatcher | HeadersMatcher
_MATCHERS: dict[ExchangeKind, Callable[[], _Matcher]] = {
    ExchangeKind.DIRECT: DirectMatcher,
    ExchangeKind.TOPIC: TopicMatcher,
    ExchangeKind.HEADERS: HeadersMatcher,
}


@dataclass(frozen=True, slots=True)
class RoutedQueue:
    """Describes a replicated queue by `topic_id`, or a queue in a node's memory by `target`."""

    name: str
    # ACL entries refer to this topic name. It is empty for a reply address.
    resource: str
    subscription: str | None = None
    topic_id: str = ""
    target: TransientTarget | None = None


class Route:
    """Lists the queues that receive a message. Instances are shared and must not be changed."""

    __slots__ = (
        "destinations",
        "exchange",
        "extra_copies",
        "field",
        "is_routed",
        "targets",
        "topic_ids",
    )

    def __init__(self, exchange: StoredExchange, destinations: Sequence[RoutedQueue]) -> None:
        self.exchange = exchange
        self.destinations = destinations
        self.is_routed = bool(destinations)
        # Queues that share a topic all see the one copy in it.
        self.topic_ids = tuple({one.topic_id: None for one in destinations if one.topic_id})
        self.targets = tuple(one.target for one in destinations if one.target is not None)
        self.extra_copies = max(0, len(self.topic_ids) + len(self.targets) - 1)
        self.field = exchange_field(exchange.name)

    @property
    def names(self) -> list[str]:
        return [destination.name for destination in self.destinations]


class ExchangeRouter:
    """Caches the routes that do not depend on headers, until the catalog changes."""

    def __init__(
        self, catalog: TopicCatalog, queues: QueueDirectory, transient: TransientDirectory
    ) -> None:
        self._catalog = catalog
        self._queues = queues
        self._transient = transient
        self._version = 0
        self._routes: dict[tuple[str, str, tuple[str, ...]], Route] = {}
        self._cached_items = 0

    def cached(self, namespace: str, exchange: str, keys: tuple[str, ...]) -> Route | None:
        if self._version != self._catalog.version:
            self._forget()
        return self._routes.get((namespace, exchange, keys))

    def route(
        self,
        namespace: str,
        exchange: str,
        keys: tuple[str, ...],
        headers: Headers,
        steps_max: float = math.inf,
    ) -> Route | None:
        """Returns None if the exchange is missing. Only a headers exchange calls `headers`.

        Raises TooManySteps.
        """
        if (route := self.cached(namespace, exchange, keys)) is not None:
            return route
        if (first := self._catalog.exchange(namespace, exchange)) is None:
            return None
        pairs: dict[Pair, None] | None = None

        def header_pairs() -> dict[Pair, None]:
            nonlocal pairs
            if pairs is None:
                pairs = pairs_of(headers())
            return pairs

        distinct = tuple(dict.fromkeys(keys))
        route = Route(first, self._walk(first, distinct, header_pairs, StepBudget(steps_max)))
        # A reply address may never be used again.
        if pairs is None and not any(target.is_mailbox for target in route.targets):
            items = len(keys) + len(route.destinations)
            if self._cached_items + items > CACHED_ITEMS_MAX:
                self._forget()
            self._cached_items += items
            self._routes[namespace, exchange, keys] = route
        return route

    def queue(self, key: str) -> RoutedQueue | None:
        """Returns the replicated or in-memory queue that has this key."""
        if (replicated := self._queues.get(key)) is not None:
            return _replicated(replicated)
        if (transient := self._transient.get(key)) is not None:
            return RoutedQueue(transient.name, key, target=transient)
        return None

    def _forget(self) -> None:
        self._version, self._cached_items = self._catalog.version, 0
        self._routes.clear()

    def _walk(
        self, first: StoredExchange, keys: Sequence[str], pairs: _Pairs, budget: StepBudget
    ) -> list[RoutedQueue]:
        """Visits each exchange once, which ends cycles, and lists each queue once."""
        namespace, found = first.namespace, dict[str, RoutedQueue | None]()
        exchanges, seen = [first], {first.name}
        for exchange in exchanges:  # The list grows.
            if exchange.name == DEFAULT_EXCHANGE:
                found.update(self._named(namespace, key) for key in keys)
                continue
            bindings = self._matching(exchange, keys, pairs, budget)
            following = [] if bindings else [*(exchange.alternate or exchange.default_alternate)]
            for binding in bindings:
                if not binding.queue_key:
                    following.append(binding.destination)
                elif binding.queue_key not in found:
                    found[binding.queue_key] = self.queue(binding.queue_key)
            for name in following:
                if name not in seen and (row := self._catalog.exchange(namespace, name)):
                    seen.add(name)
                    exchanges.append(row)
        return [destination for destination in found.values() if destination is not None]

    def _named(self, namespace: str, name: str) -> tuple[str, RoutedQueue | None]:
        if (target := reply_target(name)) is not None:
            return name, RoutedQueue(name, "", target=target)
        try:
            key = resource_of(namespace, name)
        except RequestRefused:  # No queue can have this name.
            return "", None
        return key, self.queue(key)

    def _matching(
        self, exchange: StoredExchange, keys: Sequence[str], pairs: _Pairs, budget: StepBudget
    ) -> Sequence[StoredBinding]:
        source = exchange.namespace, exchange.name
        bindings = self._catalog.bindings_from(*source)
        if not bindings or exchange.kind is ExchangeKind.FANOUT:
            return list(bindings.values())
        matcher = self._catalog.binding_indexes.get(source)
        if matcher is None:
            matcher = self._catalog.binding_indexes[source] = _MATCHERS[exchange.kind]()
            for binding in bindings.values():
                matcher.add(binding)
        if isinstance(matcher, HeadersMatcher):
            return matcher.match(pairs())
        assert isinstance(matcher, DirectMatcher | TopicMatcher)
        return matcher.match(keys, budget)


def resource_of(namespace: str, name: str) -> str:
    """Returns a queue's key, or the topic name that stands for an exchange in ACL entries.

    Raises RequestRefused BAD_NAME.
    """
    return f"{namespace}/{escape(name)}"


def _replicated(queue: NamedQueue) -> RoutedQueue:
    return RoutedQueue(queue.name, queue.topic, queue.subscription, queue.topic_id)

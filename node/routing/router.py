"""Follows a message through exchanges to its queues, by this node's catalog."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from node.metadata.catalog import TopicCatalog
from node.metadata.routing.model import (
    DEFAULT_EXCHANGE,
    ExchangeKind,
    StoredBinding,
    StoredExchange,
)
from node.metadata.topics.names import escape
from node.queues.replicated.directory import NamedQueue, QueueDirectory
from node.queues.transient.directory import TransientDirectory, TransientTarget, reply_target
from node.routing.arguments import Pair, pairs_of
from node.routing.matching import (
    BINDINGS_PER_STEP,
    DirectMatcher,
    ExchangeIndex,
    HeadersMatcher,
    Matcher,
    StepBudget,
    TopicMatcher,
)
from node.routing.origin import exchange_field
from node.routing.paced_work import PacedWork, Steps
from node.rpc.errors import RequestRefused
from quorumq.v1.records_pb2 import Header

KEYS_MAX = 1_000  # of one message
STEPS_MAX = 250_000  # of one published message; see StepBudget
# Counts the keys and the queues of the cached routes.
CACHED_ITEMS_MAX = 50_000
# These are the estimated costs of visiting an exchange and of looking up a queue.
_EXCHANGE_US = 5
_QUEUE_US = 8

Headers = Callable[[], Iterable[Header]]

_Pairs = Callable[[], dict[Pair, None]]
_MATCHERS: dict[ExchangeKind, Callable[[], Matcher]] = {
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

    @property
    def storage_id(self) -> str:
        return self.topic_id if self.target is None else self.target.storage_id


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


class ExchangeRouter:
    """Caches the routes that do not depend on headers, until the catalog changes."""

    def __init__(
        self,
        catalog: TopicCatalog,
        queues: QueueDirectory,
        transient: TransientDirectory,
        work: PacedWork,
    ) -> None:
        self._work = work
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
        self, namespace: str, exchange: str, keys: tuple[str, ...], headers: Headers
    ) -> Route | None:
        """Returns None if the exchange is missing. Only a headers exchange calls `headers`.

        Raises NotQuick if the route takes more work than may be done at once.
        """
        return self.cached(namespace, exchange, keys) or self._work.quickly(
            self._route(namespace, exchange, keys, headers, math.inf)
        )

    async def resolve(
        self,
        namespace: str,
        exchange: str,
        keys: tuple[str, ...],
        headers: Headers,
        steps_max: float = math.inf,
    ) -> Route | None:
        """Does the same for any route, as the work budget allows. Raises TooManySteps."""
        return self.cached(namespace, exchange, keys) or await self._work.run(
            self._route(namespace, exchange, keys, headers, steps_max)
        )

    def _route(
        self,
        namespace: str,
        exchange: str,
        keys: tuple[str, ...],
        headers: Headers,
        steps_max: float,
    ) -> Steps[Route | None]:
        version = self._catalog.version
        if (first := self._catalog.exchange(namespace, exchange)) is None:
            return None
        pairs: dict[Pair, None] | None = None

        def header_pairs() -> dict[Pair, None]:
            nonlocal pairs
            if pairs is None:
                pairs = pairs_of(headers())
            return pairs

        distinct = tuple(dict.fromkeys(keys))
        queues = yield from self._walk(first, distinct, header_pairs, StepBudget(steps_max))
        route = Route(first, queues)
        if version != self._catalog.version:
            return route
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
    ) -> Steps[list[RoutedQueue]]:
        """Visits each exchange once, which ends cycles, and lists each queue once."""
        namespace, found = first.namespace, dict[str, RoutedQueue | None]()
        exchanges, seen = [first], {first.name}
        for exchange in exchanges:  # The list grows.
            yield _EXCHANGE_US
            if exchange.name == DEFAULT_EXCHANGE:
                for name in keys:
                    key, queue = self._named(namespace, name)
                    found[key] = queue
                    yield _QUEUE_US
                continue
            bindings = yield from self._matching(exchange, keys, pairs, budget)
            following = [] if bindings else [*(exchange.alternate or exchange.default_alternate)]
            for number, binding in enumerate(bindings, 1):
                if not binding.queue_key:
                    following.append(binding.destination)
                elif binding.queue_key not in found:
                    found[binding.queue_key] = self.queue(binding.queue_key)
                    yield _QUEUE_US
                if not number % BINDINGS_PER_STEP:
                    yield BINDINGS_PER_STEP // 5
            for name in following:
                if name not in seen and (row := self._catalog.exchange(namespace, name)):
                    seen.add(name)
                    exchanges.append(row)
                    yield 1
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
    ) -> Steps[Sequence[StoredBinding]]:
        source = exchange.namespace, exchange.name
        bindings = self._catalog.bindings_from(*source)
        if not bindings or exchange.kind is ExchangeKind.FANOUT:
            return list(bindings.values())
        index = self._catalog.binding_indexes.get(source)
        if index is None:
            index = ExchangeIndex(_MATCHERS[exchange.kind](), bindings)
            self._catalog.binding_indexes[source] = index
        assert isinstance(index, ExchangeIndex)
        matcher = yield from index.completed()
        if isinstance(matcher, HeadersMatcher):
            return (yield from matcher.match(pairs()))
        return (yield from matcher.match(keys, budget))


def resource_of(namespace: str, name: str) -> str:
    """Returns a queue's key, or the topic name that stands for an exchange in ACL entries.

    Raises RequestRefused BAD_NAME.
    """
    return f"{namespace}/{escape(name)}"


def _replicated(queue: NamedQueue) -> RoutedQueue:
    return RoutedQueue(queue.name, queue.topic, queue.subscription, queue.topic_id)

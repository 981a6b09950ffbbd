"""Follows a message through exchanges to its queues, by this node's catalog.

The methods that return `Steps` are generators, so that a costly route does not block the
event loop.

While a route is searched, `seen` collects the names of the visited exchanges. `found` collects the
queues by their keys, with None for a queue that does not exist.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice

from node.base.filters.sns_policy import FilteredMessage
from node.base.records.extra_keys import KEYS_MAX as KEYS_MAX
from node.base.records.headers import exchange_field
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.queues.transient.directory import (
    TEMPORARY_SCHEMES,
    TransientDirectory,
    TransientTarget,
    reply_target,
)
from node.messaging.routing.arguments import Pair, pairs_of
from node.messaging.routing.dead_letter_headers import matched_headers
from node.messaging.routing.forms import CopyForm
from node.messaging.routing.hashing import HashMatcher, hashed_value
from node.messaging.routing.matching import (
    BINDINGS_PER_STEP,
    DirectMatcher,
    ExchangeIndex,
    FanoutMatcher,
    HeadersMatcher,
    Matcher,
    StepBudget,
    TopicMatcher,
)
from node.messaging.routing.sns.forms import SubscriptionForm, filtered_message, form_of
from node.messaging.routing.sns.model import Subscription
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import awaits_promotion, is_standing_by
from node.store.metadata.objects.mqtt_mappings import MappingDirectory
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.routing.model import (
    DEFAULT_EXCHANGE,
    ExchangeKind,
    StoredBinding,
    StoredExchange,
)
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import escape
from node.store.metadata.topics.topic_settings import settings_of
from quorumq.v1.records_pb2 import Header, Record

STEPS_MAX = 250_000  # of one published message; see StepBudget
# Counts the keys and the queues of the cached routes.
CACHED_ITEMS_MAX = 50_000
_ITEMS_PER_ROUTE = 3  # for the route itself

Headers = Callable[[], Iterable[Header]]
LazyRecord = Callable[[], Record]
_CacheKey = tuple[str, str, tuple[str, ...]]  # namespace, exchange and routing keys

_MATCHERS: dict[ExchangeKind, Callable[[], Matcher]] = {
    ExchangeKind.DIRECT: DirectMatcher,
    ExchangeKind.FANOUT: FanoutMatcher,
    ExchangeKind.TOPIC: TopicMatcher,
    ExchangeKind.HEADERS: HeadersMatcher,
    ExchangeKind.CONSISTENT_HASH: HashMatcher,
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
    is_delayed: bool = False  # Every path to it passes a delayed exchange.
    partition: int | None = None  # This overrides the key, in a route without other queues.
    sns: SubscriptionForm | None = None  # is set if an SNS subscription leads to the queue
    redrive: RoutedQueue | None = None  # takes the copy of that subscription if it is refused

    @property
    def storage_id(self) -> str:
        return self.topic_id if self.target is None else self.target.storage_id

    @property
    def form(self) -> CopyForm:
        return CopyForm(self.is_delayed, self.sns)

    def delayed(self) -> RoutedQueue:
        return replace(self, is_delayed=True, redrive=self.redrive and self.redrive.delayed())


class Route:
    """Lists the queues that receive a message. Instances are shared and must not be changed.

    A route `is_provisional` if it was found without the lease of barrier.py. Its queue may have
    been replaced by another of that name, so a deleted queue fails the message.
    """

    __slots__ = (
        "_by_form",
        "delayed",
        "destinations",
        "exchange",
        "exchange_header",
        "exchanges",
        "extra_copies",
        "has_subscribers",
        "is_plain",
        "is_provisional",
        "is_routed",
        "is_single_topic",
        "key",
        "missing_subscribers",
        "partition",
        "sample_topics",
        "sampled_at",
        "subscribers",
        "topic_ids",
        "transient_queues",
    )

    def __init__(
        self,
        exchange: StoredExchange,
        destinations: Sequence[RoutedQueue],
        *,
        is_provisional: bool = False,
        exchanges: Iterable[str] = (),
        keys: Sequence[str] = (),
        missing_subscribers: Sequence[tuple[StoredExchange, StoredBinding]] = (),
        is_filtered: bool = False,
    ) -> None:
        self.exchange = exchange
        self.key = keys[0] if keys else ""
        self.exchanges = tuple(exchanges)  # The message passes these.
        self.is_provisional = is_provisional
        self.destinations = destinations
        # These SNS subscriptions match, but have neither their queue nor a dead-letter queue.
        self.missing_subscribers = missing_subscribers
        self.subscribers = {one.topic_id: one for one in destinations if one.sns}
        # A message that filter policies reject has subscribers too, and is not unroutable.
        self.has_subscribers = is_filtered or bool(missing_subscribers or self.subscribers)
        self.partition = destinations[0].partition if destinations else None
        self.is_routed = bool(destinations)
        # Queues that share a topic all see the one copy in it.
        self.topic_ids = tuple({one.topic_id: None for one in destinations if one.topic_id})
        self.transient_queues = tuple(one.target for one in destinations if one.target is not None)
        self.is_single_topic = len(self.topic_ids) == 1 and not self.transient_queues
        # The number of copies beyond the first, which memory limits charge in addition.
        self.extra_copies = max(0, len(self.topic_ids) + len(self.transient_queues) - 1)
        self.exchange_header = exchange_field(exchange.name)  # It is appended to each copy.
        # These are the storage ids of the copies that get the delay of the message's header.
        self.delayed = {one.storage_id for one in destinations if one.is_delayed}
        if self.delayed:
            self.delayed -= {one.storage_id for one in destinations if not one.is_delayed}
        # Every queue gets the record as it is, with `exchange_header` appended.
        self.is_plain = not (self.delayed or self.has_subscribers)
        self._by_form: Mapping[CopyForm, Route] | None = None
        # A cache for copy_checks.py, and the catalog's `alterations` when it was filled.
        self.sample_topics: Sequence[Topic] = ()
        self.sampled_at = -1

    def by_form(self) -> Mapping[CopyForm, Route]:
        """Divides the queues by the form of their copies."""
        if self._by_form is None:
            queues: dict[CopyForm, list[RoutedQueue]] = {}
            for queue in self.destinations:
                form = CopyForm(queue.storage_id in self.delayed, queue.sns)
                queues.setdefault(form, []).append(queue)
            self._by_form = {form: Route(self.exchange, some) for form, some in queues.items()}
        return self._by_form

    def redriven(self, subscribers: Iterable[RoutedQueue]) -> Route:
        """Returns the route to the dead-letter queues of some of its SNS subscriptions."""
        return Route(self.exchange, [one.redrive for one in subscribers if one.redrive])


_HEADERS_PER_STEP = 100


@dataclass(slots=True)
class _Message:
    """Gives exchanges the parts of a message, and notes whether they read more than its keys."""

    keys: tuple[str, ...]  # without repeats
    _headers: Headers
    _record: LazyRecord
    budget: StepBudget
    is_cacheable: bool = True
    misses_queue: bool = False  # Its route names a queue that does not exist.
    is_skipped: Callable[[StoredBinding], bool] | None = None  # selects the bindings to ignore
    subscriptions: dict[int, Subscription] = field(default_factory=dict)  # by binding, if matching
    missing_subscribers: list[tuple[StoredExchange, StoredBinding]] = field(default_factory=list)
    _pairs: dict[Pair, None] | None = None
    _filtered: FilteredMessage | None = None

    @property
    def is_filtered(self) -> bool:
        return self._filtered is not None

    def filtered(self) -> FilteredMessage:
        """Returns the message as the filter policies of SNS see it."""
        if self._filtered is None:
            self.is_cacheable = False
            self._filtered = filtered_message(self._record())
        return self._filtered

    def pairs(self) -> Steps[dict[Pair, None]]:
        """Returns the headers as a headers exchange compares them, and converts them only once."""
        if self._pairs is None:
            self.is_cacheable = False
            headers = iter(self._headers())
            pairs = dict[Pair, None]()
            while part := list(islice(headers, _HEADERS_PER_STEP)):
                pairs.update(pairs_of(part))
                if len(part) == _HEADERS_PER_STEP:
                    yield
            self._pairs = pairs
        return self._pairs

    def hashed_by(self, exchange: StoredExchange) -> bytes:
        if exchange.hash_header or exchange.hash_property:
            self.is_cacheable = False
        return hashed_value(exchange, self.keys[0], self._headers, self._record)


class ExchangeRouter:
    """Finds routes, and caches those that do not depend on headers until the catalog changes.

    A new shared queue changes the catalog's `version` but not its `alterations`. That drops only
    the routes that name a missing queue, which are `_incomplete`.
    """

    def __init__(
        self,
        catalog: TopicCatalog,
        queues: QueueDirectory,
        transient: TransientDirectory,
        work: WorkBudget,
        *,
        reaches_mqtt: bool = True,
    ) -> None:
        self._work = work
        self._catalog = catalog
        self._queues = queues
        self._transient = transient
        self._mappings = MappingDirectory(catalog) if reaches_mqtt else None
        self._version = 0
        self._alterations = 0
        self._incomplete: dict[_CacheKey, None] = {}  # among the routes
        self._routes: dict[_CacheKey, Route] = {}
        self._cached_items = 0

    def cached(self, namespace: str, exchange: str, keys: tuple[str, ...]) -> Route | None:
        if self._version != self._catalog.version:
            if self._alterations != self._catalog.alterations:
                self._clear_cache()
            self._version = self._catalog.version
            while self._incomplete:
                key, _ = self._incomplete.popitem()
                del self._routes[key]
        return self._routes.get((namespace, exchange, keys))

    def route(
        self,
        namespace: str,
        exchange: str,
        keys: tuple[str, ...],
        headers: Headers,
        record: LazyRecord = Record,
    ) -> Route | None:
        """Returns None if the exchange is missing. The last two arguments are called on demand.

        Raises NotQuick if the route takes more work than may be done at once.
        """
        return self.cached(namespace, exchange, keys) or self._work.quickly(
            self._route(namespace, exchange, keys, headers, record, math.inf)
        )

    async def resolve(
        self,
        namespace: str,
        exchange: str,
        keys: tuple[str, ...],
        headers: Headers,
        steps_max: float = math.inf,
        record: LazyRecord = Record,
    ) -> Route | None:
        """Returns a route of any cost, at the pace of the work budget. Raises TooManySteps."""
        return self.cached(namespace, exchange, keys) or await self._work.run(
            self._route(namespace, exchange, keys, headers, record, steps_max)
        )

    async def route_letter(
        self, namespace: str, exchange: str, keys: tuple[str, ...], record: Record
    ) -> Sequence[RoutedQueue]:
        """Returns the queues of a dead letter, and none if the exchange is missing."""
        route = await self.resolve(
            namespace, exchange, keys, lambda: matched_headers(record), record=lambda: record
        )
        return () if route is None else route.destinations

    def _route(
        self,
        namespace: str,
        exchange: str,
        keys: tuple[str, ...],
        headers: Headers,
        record: LazyRecord,
        steps_max: float,
    ) -> Steps[Route | None]:
        message = _Message(tuple(dict.fromkeys(keys)), headers, record, StepBudget(steps_max))
        version = self._catalog.version
        if (first := self._catalog.exchange(namespace, exchange)) is None:
            return None
        seen = {first.name}
        walk = self._walk_on_standby if self._catalog.is_standby else self._walk
        queues = yield from walk(first, message, seen)
        missing = message.missing_subscribers
        route = Route(
            first,
            queues,
            exchanges=seen,
            keys=keys,
            missing_subscribers=missing,
            is_filtered=message.is_filtered,
        )
        if version != self._catalog.version:
            return route  # The catalog has changed between two steps, so it must not be cached.
        if any(key.startswith(TEMPORARY_SCHEMES) for key in keys):
            return route  # Such a queue can come and go without a change of the catalog.
        # A reply address may never be used again.
        if message.is_cacheable and not any(target.is_mailbox for target in route.transient_queues):
            items = _ITEMS_PER_ROUTE + len(keys) + len(queues) + len(missing) + len(seen) - 1
            if self._cached_items + items > CACHED_ITEMS_MAX:
                self._clear_cache()
            self._cached_items += items
            self._routes[namespace, exchange, keys] = route
            if message.misses_queue:
                self._incomplete[namespace, exchange, keys] = None
        return route

    def queue(self, key: str) -> RoutedQueue | None:
        """Returns the replicated or in-memory queue that has this key."""
        if (queue := self._queues.get(key)) is not None:
            return RoutedQueue(queue.name, queue.topic, queue.subscription, queue.topic_id)
        if (transient := self._transient.get(key)) is not None:
            return RoutedQueue(transient.name, key, target=transient)
        return None

    def _clear_cache(self) -> None:
        self._version = self._catalog.version
        self._cached_items = 0
        self._alterations = self._catalog.alterations
        self._routes.clear()
        self._incomplete.clear()

    def _walk_on_standby(
        self, first: StoredExchange, message: _Message, seen: set[str]
    ) -> Steps[list[RoutedQueue]]:
        """Routes as if the mirrored bindings did not exist. A message that only mirrored queues
        would get is meant for the source. Those queues are then returned, so that they refuse the
        message and it is not silently lost."""
        catalog = self._catalog
        message.is_skipped = partial(awaits_promotion, catalog)
        local_queues = yield from self._walk(first, message, seen)
        # A message that a local mapping brings is meant for this cluster's MQTT subscribers too.
        is_from_mqtt = self._mappings is None
        if local_queues or is_from_mqtt:
            return local_queues
        message.is_skipped = None
        missing_count = len(message.missing_subscribers)
        queues = yield from self._walk(first, message, {first.name})
        del message.missing_subscribers[missing_count:]  # Mirrored subscriptions lose nothing here.
        mirrored_queues = []
        for queue in queues:
            if is_standing_by(catalog, catalog.topic_by_id(queue.topic_id)):
                mirrored_queues.append(queue)
            yield
        return mirrored_queues

    def _walk(
        self, first: StoredExchange, message: _Message, seen: set[str]
    ) -> Steps[list[RoutedQueue]]:
        """Visits each exchange once, which ends cycles, and lists each queue once.

        Delayed exchanges are left for last, so that a path without a delay takes precedence.
        """
        found: dict[str, RoutedQueue | None] = {}
        postponed: list[StoredExchange] = []
        yield from self._follow([first], message, found, seen, postponed)
        undelayed_count = len(found)
        yield from self._follow(postponed, message, found, seen, None)
        message.misses_queue = None in found.values()
        return [
            queue if index < undelayed_count else queue.delayed()
            for index, queue in enumerate(found.values())
            if queue is not None
        ]

    def _follow(
        self,
        exchanges: list[StoredExchange],
        message: _Message,
        found: dict[str, RoutedQueue | None],
        seen: set[str],
        postponed: list[StoredExchange] | None,
    ) -> Steps[None]:
        """Adds the queues behind the exchanges to `found`. Delayed exchanges are not followed but
        added to `postponed`, unless that is None."""
        for exchange in exchanges:  # The list grows.
            if exchange.is_delayed and postponed is not None:
                postponed.append(exchange)
                continue
            namespace = exchange.namespace
            yield
            if exchange.name == DEFAULT_EXCHANGE:
                for name in message.keys:
                    key, queue = self._named(namespace, name)
                    found[key] = queue
                    yield
                continue
            outbox = None  # the topic through which an MQTT mapping publishes the message
            if self._mappings is not None:
                outbox = yield from self._mappings.outbox(namespace, exchange.name, message.keys)
            if outbox is not None:
                found[outbox.name] = RoutedQueue(outbox.name, outbox.name, topic_id=outbox.topic_id)
            bindings = yield from self._matching(exchange, message)
            if message.is_skipped is not None:
                bindings = yield from _without(bindings, message.is_skipped)
            next_names = [] if bindings or outbox else alternates_of(self._catalog, exchange)
            for number, binding in enumerate(bindings, 1):
                if not binding.queue_key:
                    next_names.append(binding.destination)
                elif binding.number in message.subscriptions:
                    self._add_subscriber(exchange, binding, message, found)
                    yield
                elif binding.queue_key not in found:
                    found[binding.queue_key] = self.queue(binding.queue_key)
                    yield
                if not number % BINDINGS_PER_STEP:
                    yield
            for name in next_names:
                if name in seen:
                    continue
                if row := self._catalog.exchange(namespace, name):
                    seen.add(name)
                    exchanges.append(row)
                    yield

    def _add_subscriber(
        self,
        topic: StoredExchange,
        binding: StoredBinding,
        message: _Message,
        found: dict[str, RoutedQueue | None],
    ) -> None:
        """Adds the queue of an SNS subscription to `found`, or else its dead-letter queue."""
        subscription = message.subscriptions[binding.number]

        def subscribed(key: str, redrive: RoutedQueue | None) -> RoutedQueue | None:
            if (queue := self._queues.get(key)) is None:
                found[f"missing {key}"] = None
                return None
            storage = self._catalog.topic_by_id(queue.topic_id)
            assert storage is not None, "the directory has just found the queue in it"
            bytes_max = settings_of(storage).limits.record_bytes_max
            form = form_of(topic, queue, bytes_max, is_raw=subscription.is_raw)
            ids = queue.topic, queue.subscription, queue.topic_id
            return RoutedQueue(queue.name, *ids, sns=form, redrive=redrive)

        # Its own binding proves that the subscriber has had the right to the dead-letter queue.
        link = subscription.redrive
        is_linked = link is not None and link.identity in self._catalog.binding_by_identity
        redrive = subscribed(link.queue_key, None) if link and is_linked else None
        if (queue := subscribed(binding.queue_key, redrive)) is not None:
            found.setdefault(binding.queue_key, queue)
        elif redrive is not None:
            found[f"instead of {binding.queue_key}"] = redrive
        else:
            message.missing_subscribers.append((topic, binding))

    def _named(self, namespace: str, name: str) -> tuple[str, RoutedQueue | None]:
        """Returns the key and the queue, or reply address, for a name at the default exchange."""
        try:
            key = resource_of(namespace, name)
        except RequestRefused:  # No queue can have this name.
            return "", None
        queue = self.queue(key)
        target = reply_target(name) if queue is None else None
        if target is not None:
            return name, RoutedQueue(name, "", target=target)
        return key, queue

    def _matching(
        self, exchange: StoredExchange, message: _Message
    ) -> Steps[Sequence[StoredBinding]]:
        source = exchange.namespace, exchange.name
        bindings = self._catalog.bindings_from(*source)
        is_fanout = exchange.kind is ExchangeKind.FANOUT
        if not bindings or (is_fanout and not any(row.sns_attributes for row in bindings.values())):
            return list(bindings.values())
        index = self._catalog.binding_indexes.get(source)
        if index is None:
            index = ExchangeIndex(_MATCHERS[exchange.kind](), bindings)
            self._catalog.binding_indexes[source] = index
        assert isinstance(index, ExchangeIndex)
        matcher = yield from index.completed()
        if isinstance(matcher, FanoutMatcher):
            return (yield from matcher.match(message.filtered, message.subscriptions))
        if isinstance(matcher, HeadersMatcher):
            pairs = yield from message.pairs()
            return (yield from matcher.match(pairs))
        if isinstance(matcher, HashMatcher):
            return (yield from matcher.match(message.hashed_by(exchange), message.is_skipped))
        return (yield from matcher.match(message.keys, message.budget))


def _without(
    bindings: Sequence[StoredBinding], is_skipped: Callable[[StoredBinding], bool]
) -> Steps[list[StoredBinding]]:
    kept = []
    for binding in bindings:
        if not is_skipped(binding):
            kept.append(binding)
        yield
    return kept


def resource_of(namespace: str, name: str) -> str:
    """Returns a queue's key, or the topic name that stands for an exchange in ACL entries.

    Raises RequestRefused BAD_NAME.
    """
    return f"{namespace}/{escape(name)}"

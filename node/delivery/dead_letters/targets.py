"""Looks up in the catalog where a queue's dead letters can go, and where they have come from."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

from node.base.filters.subjects import matches_subject
from node.base.rpc.errors import RequestRefused
from node.partition.queues.update import LetterRoute
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import awaits_promotion
from node.store.metadata.holding_queues import held_for
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import alternates_of
from node.store.metadata.routing.model import (
    DEFAULT_EXCHANGE,
    ExchangeKind,
    StoredBinding,
    StoredExchange,
)
from node.store.metadata.subscription_names import named_subscription
from node.store.metadata.topics.model import (
    Subscription,
    SubscriptionKind,
    Topic,
    namespace_of,
)
from node.store.metadata.topics.names import DEAD_LETTER_QUEUE, escape, full_name
from node.store.metadata.topics.subscription_settings import QueueSettings, queue_settings

ACTIVEMQ_ROUTE = LetterRoute(DEFAULT_EXCHANGE, DEAD_LETTER_QUEUE)

_OWN_SUBSCRIPTION = "queue"  # A queue without an object is this subscription of its topic.

# Returns the binding of a consistent-hash exchange that a routing key takes.
HashChoice = Callable[[list[StoredBinding], str], list[StoredBinding]]


class QueueAddress(NamedTuple):
    """Names a queue by its topic and subscription, which need not exist."""

    topic: str
    subscription: str


def address_of(catalog: TopicCatalog, namespace: str, queue: str, topic: str = "") -> QueueAddress:
    """Returns the address of a named queue, or the one that it would have if it were declared.

    A name of the form TOPIC::SUBSCRIPTION can mean that subscription, or an ordinary queue with
    this name. If both exist, it means the queue, unless `topic` names the subscription's topic. The
    namespace of `topic` is ignored.
    """
    try:
        key = f"{namespace}/{escape(queue)}"
        if (named := named_subscription(catalog, namespace, queue)) is not None:
            named_topic, subscription = named
            has_queue = catalog.object_by_name(QUEUE_KIND, key) is not None
            _, _, short_name = topic.partition("/")
            if not has_queue or named_topic.name == f"{namespace}/{short_name}":
                return QueueAddress(named_topic.name, subscription.name)
        return _address_of_key(catalog, key)
    except RequestRefused:  # A producer may have written the name into a header.
        return QueueAddress("", "")


def _address_of_key(catalog: TopicCatalog, key: str) -> QueueAddress:
    stored = catalog.object_by_name(QUEUE_KIND, key)
    row = None if stored is None else catalog.subscription_by_id(stored.subscription_id)
    topic = None if row is None else catalog.topic(row.topic)
    if row is None or topic is None:
        return QueueAddress(key, _OWN_SUBSCRIPTION)
    return QueueAddress(topic.name, row.name)


def subscription_id_of(catalog: TopicCatalog, namespace: str, queue: str) -> str:
    """Returns the id of a replicated queue, which is empty if there is none with this name."""
    address = address_of(catalog, namespace, queue)
    topic = catalog.topic_by_name(address.topic)
    row = catalog.subscription_by_name(topic.number, address.subscription) if topic else None
    return "" if row is None else row.subscription_id


class RouteDigest(NamedTuple):
    """Tells whether the exchanges of a route, or their bindings, have changed. Only `exchanges` is
    the same in every process."""

    exchanges: str
    bindings: int


def digest_of(catalog: TopicCatalog, namespace: str, route: LetterRoute) -> RouteDigest:
    if route.exchange == DEFAULT_EXCHANGE:
        return RouteDigest(
            "", hash(subscription_id_of(catalog, namespace, route.routing_key or ""))
        )
    exchanges = []
    bindings_hash = 0
    for name, exchange, bindings in _exchanges_behind(catalog, namespace, route.exchange, None):
        if exchange is not None:
            exchanges.append(f"{exchange.number} {name}")
            bindings_hash = hash((bindings_hash, *(one.number for one in bindings)))
    checksum = zlib.crc32("\n".join(sorted(exchanges)).encode())
    return RouteDigest(f"{checksum:x}", bindings_hash)


def _exchanges_behind(
    catalog: TopicCatalog,
    namespace: str,
    first: str,
    key: str | None,
    by_hash: HashChoice | None = None,
) -> Iterator[tuple[str, StoredExchange | None, list[StoredBinding]]]:
    """Yields each exchange that a message to `first` might pass, and the bindings it might take."""
    names = [first]
    seen = {first}
    for name in names:  # The list grows.
        if (exchange := catalog.exchange(namespace, name)) is None:
            yield name, None, []
            continue
        bindings = list(catalog.bindings_from(namespace, name).values())
        following = alternates_of(catalog, exchange)
        taken = None if key is None else _taken_with(key, exchange, bindings, by_hash)
        if taken is not None:
            bindings = taken
            if any(not awaits_promotion(catalog, one) for one in taken):
                following = []  # An alternate exchange gets only what takes no binding.
        yield name, exchange, bindings
        following += [one.destination for one in bindings if not one.queue_key]
        names += [one for one in dict.fromkeys(following) if one not in seen]
        seen.update(following)


def _taken_with(
    key: str, exchange: StoredExchange, bindings: list[StoredBinding], by_hash: HashChoice | None
) -> list[StoredBinding] | None:
    """Returns the bindings that a routing key takes, or None if that depends on the message."""
    match exchange.kind:
        case ExchangeKind.DIRECT:
            return [one for one in bindings if one.routing_key == key]
        case ExchangeKind.TOPIC:
            return [one for one in bindings if matches_subject(one.routing_key, key)]
        case ExchangeKind.FANOUT if not any(one.sns_attributes for one in bindings):
            return bindings
        case ExchangeKind.CONSISTENT_HASH if not (exchange.hash_header or exchange.hash_property):
            return None if by_hash is None else by_hash(bindings, key)
    return None


def named_subscriptions(catalog: TopicCatalog, topic: Topic) -> list[Subscription]:
    """Returns the subscriptions of the topic that are named queues."""
    objects = catalog.objects_of_topic(topic.topic_id)
    ids = {stored.subscription_id for stored in objects if stored.kind == QUEUE_KIND}
    return [
        row
        for row in catalog.queues_of(topic.number)
        if row.name == _OWN_SUBSCRIPTION or row.subscription_id in ids
    ]


def senders_in(catalog: TopicCatalog, topic: Topic) -> list[Subscription]:
    """Returns the subscriptions that can have dead letters: all queues, and some streams."""
    return [*catalog.queues_of(topic.number), *sending_streams(catalog, topic)]


def sending_streams(catalog: TopicCatalog, topic: Topic) -> list[Subscription]:
    """Returns the existing streams with a dead-letter topic, as a planned catalog leaves them."""
    listed = catalog.consuming_subscriptions(topic.number)
    numbers = [row.number for row in listed if row.kind is SubscriptionKind.STREAM]
    rows = filter(None, map(catalog.subscription, numbers))
    return [row for row in rows if queue_settings(row.settings).dead_letter_topic]


def lacks_target(catalog: TopicCatalog, source: Topic, settings: QueueSettings) -> bool:
    """Returns whether a queue names a dead-letter topic or exchange that does not exist."""
    exchange = None if settings.rules is None else settings.rules.dead_letter_exchange
    if exchange is None:
        name = settings.dead_letter_topic
        return bool(name) and catalog.topic_by_name(full_name(name)) is None
    # The due records of a holding queue go straight to the topic that it serves.
    if exchange == DEFAULT_EXCHANGE or held_for(catalog, source.name) is not None:
        return False
    return catalog.exchange(namespace_of(source.name), exchange) is None


class TargetFinder:
    """Finds the topics that can receive a subscription's dead letters.

    It remembers the exchanges that it has visited, so use a new one when the catalog has changed.
    Without `by_hash`, it assumes that a consistent-hash exchange may take any binding.
    """

    def __init__(self, catalog: TopicCatalog, by_hash: HashChoice | None = None) -> None:
        self._catalog = catalog
        self._by_hash = by_hash
        self._reachable: dict[tuple[str, str, str | None], list[str]] = {}

    def targets_of(self, row: Subscription) -> list[str]:
        """Returns full topic names. A dead-letter topic is listed even if it does not exist."""
        source = self._catalog.topic(row.topic)
        if row.is_placeholder or source is None:
            return []
        settings = settings_with_policies(self._catalog, row)
        rules = settings.rules
        namespace = namespace_of(source.name)
        if rules is None or rules.dead_letter_exchange is None:
            return [full_name(settings.dead_letter_topic)] if settings.dead_letter_topic else []
        route = namespace, rules.dead_letter_exchange, rules.dead_letter_routing_key
        if route not in self._reachable:
            names = dict.fromkeys(one.topic for one in self.queues_behind(*route))
            self._reachable[route] = [name for name in names if self._catalog.topic_by_name(name)]
        return self._reachable[route]

    def topics_behind(self, route: StoredBinding | StoredExchange) -> list[str]:
        """Returns the topics that a binding, or the alternate of an exchange, can lead to."""
        if isinstance(route, StoredExchange):
            exchanges = alternates_of(self._catalog, route)
        elif route.queue_key:
            return [_address_of_key(self._catalog, route.queue_key).topic]
        else:
            exchanges = [route.destination]
        behind = (self.queues_behind(route.namespace, name, None) for name in exchanges)
        return [queue.topic for queues in behind for queue in queues]

    def queues_behind(self, namespace: str, first: str, key: str | None) -> list[QueueAddress]:
        """Returns the queues that a message to the exchange `first` might reach.

        Without a fixed routing key, the default exchange is skipped. It could lead to any queue,
        but in practice returns a message to the queue that it came from.
        """
        catalog = self._catalog
        queues = list[QueueAddress]()
        for name, _, bindings in _exchanges_behind(catalog, namespace, first, key, self._by_hash):
            if name == DEFAULT_EXCHANGE and key:
                queues.append(address_of(catalog, namespace, key))
            queues += [_address_of_key(catalog, one.queue_key) for one in bindings if one.queue_key]
        return queues

"""Follows a deny of `consume` through bindings, dead letters, alternate exchanges and mappings.

A principal that may not consume a resource must not read its messages elsewhere. Routes belong to
no user and serve other consumers too, so they keep running, and the principal is denied their
destinations instead. The search goes backwards from the resource being read. Routes that no longer
exist are covered by the *denied sources* that source_recorder.py has stored in the topics.

An *inbound* mapping passes MQTT messages to a topic or exchange, and an *outbound* mapping
publishes records to MQTT. A *forward* is a route that is not a binding, such as that of a queue's
dead letters or to an alternate exchange (forwards/).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice, zip_longest
from typing import NamedTuple

from node.api.auth import server_named
from node.api.auth.deny_rules import FORWARDING_BINDINGS_MAX, DenyRules
from node.api.auth.forwards.endpoints import (
    Arrival,
    Endpoint,
    Forward,
    all_queues,
    destination_of,
    exchange_endpoint,
    exclusive_queues,
    topic_endpoint,
)
from node.api.auth.forwards.index import forwards_of
from node.api.auth.permissions import Action, Channel, Permission
from node.base.filters.topic_filters import overlaps
from node.base.work.steps import Steps
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import awaits_promotion, former_names, is_standing_by
from node.store.metadata.denied_sources import ANY_SOURCE, MAPPING_SEPARATOR
from node.store.metadata.objects.model import MQTT_INBOUND_KIND, QUEUE_KIND
from node.store.metadata.objects.mqtt_mappings import MappingDirectory, TargetMappings, translated
from node.store.metadata.routing.model import ExchangeKind, StoredBinding
from node.store.metadata.security.model import MQTT_TOPIC_PREFIX
from node.store.metadata.topics import model
from node.v1.mqtt_topics_pb2 import MappedFilter

_RESULTS_MAX = 10_000
_NAMES_PER_LISTING = 256


class _Inbound(NamedTuple):
    """A filter of an inbound mapping, through which messages of denied MQTT topics can enter."""

    target: TargetMappings
    mapped: MappedFilter
    denied_filter: str  # of a deny entry; it overlaps `mapped`


class _Step(NamedTuple):
    """Names an endpoint that feeds the resource, and the route by which its messages leave it."""

    endpoint: Endpoint
    route: StoredBinding | Forward | None = None
    # Whether the messages are read through MQTT. Those that came from MQTT then have their original
    # MQTT topic, so a deny entry on it applies directly and need not be followed.
    is_outbound: bool = False


class RoutedDenies:
    """Searches the routes for denied sources, and caches the results until the catalog changes."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._mappings = MappingDirectory(catalog)
        self._version: object = None  # the state of the catalog for which both caches are valid
        self._results: dict[tuple[DenyRules, str, bool], bool] = {}  # by the arguments of `reach`
        # The results of `_inbound`, by rules and namespace.
        self._denied: dict[tuple[DenyRules, str], dict[Endpoint, list[_Inbound]]] = {}

    def reach(self, rules: DenyRules, resource: str, *, is_outbound: bool = False) -> bool:
        """Returns whether a route brings the resource messages that the entries withhold."""
        if not rules.unreadable:
            return False
        forwards = forwards_of(self._catalog)
        forwards.refresh()
        # A session would lose what it is refused, so MQTT holds its deliveries back instead.
        if forwards.is_loading(rules) and not is_outbound:
            return True
        self._drop_stale_results()
        key = rules, resource, is_outbound
        if key not in self._results:
            self._results[key] = self._search(*key)
        return self._results[key]

    def outbound_filters(self, rules: DenyRules, channel: Channel) -> Iterator[str]:
        """Yields the filters of the mappings that publish withheld messages at all the MQTT topics
        of the channel, or at any of a shared one. For a queue, deleted mappings count too."""
        if not rules.unreadable or channel.prefix != MQTT_TOPIC_PREFIX:
            return
        find = self._mappings.overlapping if channel.is_shared else self._mappings.covering
        for target, topic_filter in find(channel.namespace, channel.name):
            topic = self._catalog.topic_by_id(target.row.topic_id)
            if topic is not None and self.reach(rules, topic.name, is_outbound=True):
                yield topic_filter
        queue = self._catalog.topic_by_name(channel.queue) if channel.queue else None
        for source in queue.denied_sources if queue else ():
            former = source.partition(MAPPING_SEPARATOR)[2]
            if former and overlaps(former, channel.name) and rules.refuses_source(source):
                yield former

    def denied_sources(self, rules: DenyRules, endpoint: Endpoint) -> Steps[set[str]]:
        """Returns the resources of the entries that reach the endpoint, and those that did
        before."""
        self._drop_stale_results()
        found = set[str]()
        for step, sources in self._upstream(rules, [_Step(endpoint)]):
            found.update(sources, rules.sources_of(_reading(step)))
        yield
        return found

    def inherited_sources(self, rules: DenyRules, endpoint: Endpoint) -> Steps[set[str]]:
        """Returns the denied sources to record. The entries on the endpoint itself apply anyway."""
        direct_sources = set(rules.sources_of(Permission(Action.CONSUME, endpoint.resource)))
        all_sources = yield from self.denied_sources(rules, endpoint)
        return all_sources - direct_sources

    def following(self, arrival: Arrival) -> Steps[list[Arrival]]:
        """Returns where messages can go next."""
        endpoint, key = arrival
        if endpoint == all_queues(endpoint.namespace):
            return (yield from self._queues_in(endpoint.namespace))
        forwards = forwards_of(self._catalog).table.leaving(endpoint)
        found = [Arrival(one.target, one.routing_key) for one in forwards]
        if endpoint.is_exchange:
            for binding in list(
                self._catalog.bindings_from(endpoint.namespace, endpoint.name).values()
            ):
                if not (key and self._is_keyed(binding)) or _may_match(binding, key):
                    found.append(Arrival(destination_of(binding)))
                yield
        return found

    def _queues_in(self, namespace: str) -> Steps[list[Arrival]]:
        prefix = f"{namespace}/"
        names = [row.name for row in self._catalog.objects_of(QUEUE_KIND)]
        after = ""
        while page := list(
            islice(self._catalog.shared.queue_keys(prefix, after), _NAMES_PER_LISTING)
        ):
            names += page
            after = page[-1]
            yield
        return [Arrival(topic_endpoint(name)) for name in names if name.startswith(prefix)]

    def _drop_stale_results(self) -> None:
        forwards = forwards_of(self._catalog)
        version = self._catalog.alterations, forwards, forwards.changes
        if self._version != version or len(self._results) >= _RESULTS_MAX:
            self._version = version
            self._results.clear()
            self._denied.clear()

    def _search(self, rules: DenyRules, resource: str, is_outbound: bool) -> bool:
        forwards = forwards_of(self._catalog)
        first = [_Step(topic_endpoint(resource), is_outbound=is_outbound)]
        if not is_outbound:
            # Exchanges count too, or the principal could bind a queue to one.
            first.append(_Step(exchange_endpoint(resource)))
        checked = set[str]()
        for step, sources in self._upstream(rules, first):
            # The caller checks the resource itself, unless it is read through a mapping.
            is_indirect = is_outbound or step not in first
            if is_indirect and rules.refuses(_reading(step)):
                return True
            if forwards.may_lack_sources(rules, step.endpoint):
                return True
            if any(map(rules.refuses_source, sources - checked)):
                return True
            checked |= sources
        return False

    def _upstream(self, rules: DenyRules, first: list[_Step]) -> Iterator[tuple[_Step, set[str]]]:
        """Searches breadth-first back along the routes. Yields each step with the denied sources
        that enter there, and gives up with ANY_SOURCE after FORWARDING_BINDINGS_MAX steps."""
        catalog = self._catalog
        forwards = forwards_of(self._catalog)
        # Mirrored routes feed nothing but copies.
        is_copy = is_standing_by(catalog, catalog.topic_by_name(first[0].endpoint.resource))
        pending: list[Iterable[_Step]] = [first]
        seen: set[tuple[Endpoint, bool]] = set()  # with `is_outbound`; their feeders are pending
        seen_keys: set[object] = set()  # the forwards that `_forwarded` has followed
        cost = -len(first)  # The starting points are free.
        for step in chain.from_iterable(pending):  # The list grows.
            endpoint = step.endpoint
            route = step.route
            binding = route if isinstance(route, StoredBinding) else None
            inbound = () if step.is_outbound else self._inbound(rules, endpoint)
            is_new = (endpoint, step.is_outbound) not in seen
            # An endpoint is visited again through another binding, which may let other forwards or
            # mappings pass. Without those, there is nothing more to find.
            if binding and not (is_new or inbound or forwards.table.leading_to(endpoint)):
                continue
            keys = self._routing_keys(endpoint, binding)
            cost += max(1, len(inbound) + len(keys))
            if cost > FORWARDING_BINDINGS_MAX:
                yield step, {ANY_SOURCE}
                return
            if binding and not is_copy and awaits_promotion(catalog, binding):
                continue
            sources = self._recorded(step)
            for mapping in inbound:
                if self._lets_in(mapping, binding, is_copy):
                    namespace = mapping.target.namespace
                    sources.add(f"{MQTT_TOPIC_PREFIX}{namespace}/{mapping.denied_filter}")
            yield step, sources
            pending.append(self._forwarded(step, keys, seen_keys))
            if is_new:
                seen.add((endpoint, step.is_outbound))
                pending.append(self._feeders(step))

    def _recorded(self, step: _Step) -> set[str]:
        """Returns the denied sources that are stored for the step's endpoint."""
        if step.endpoint.is_exchange:
            return set()
        sources = forwards_of(self._catalog).denied_sources(step.endpoint.resource)
        if step.is_outbound:
            return {one for one in sources if not one.startswith(MQTT_TOPIC_PREFIX)}
        return set(sources)

    def _routing_keys(
        self, endpoint: Endpoint, binding: StoredBinding | None
    ) -> Collection[str | None]:
        """Returns the keys of the forwards to an endpoint that the binding might take."""
        by_key = forwards_of(self._catalog).table.leading_to(endpoint)
        if not by_key or binding is None or not self._is_keyed(binding):
            return by_key.keys()
        if "*" in binding.routing_key or "#" in binding.routing_key:
            return by_key.keys()
        return [key for key in (None, binding.routing_key) if key in by_key]

    def _forwarded(
        self, step: _Step, keys: Iterable[str | None], seen: set[object]
    ) -> Iterator[_Step]:
        """Yields the queues and exchanges that forward to an endpoint with one of these keys."""
        by_key = forwards_of(self._catalog).table.leading_to(step.endpoint)
        binding = step.route if isinstance(step.route, StoredBinding) else None
        for key in keys:
            if key and binding and self._is_keyed(binding) and not _may_match(binding, key):
                continue
            group = step.endpoint, step.is_outbound, key
            if group not in seen:
                seen.add(group)
                yield from (_Step(one.source, one, step.is_outbound) for one in by_key[key])

    def _feeders(self, step: _Step) -> Iterator[_Step]:
        """Yields what feeds an endpoint through bindings and outbound mappings, or as its
        original."""
        catalog = self._catalog
        endpoint = step.endpoint
        topic = None if endpoint.is_exchange else catalog.topic_by_name(endpoint.resource)
        for binding in self._bindings_to(endpoint, topic):
            exchange = Endpoint(binding.namespace, binding.source, is_exchange=True)
            yield _Step(exchange, binding, step.is_outbound)
        if not endpoint.is_exchange:
            for forward in self._keyless_forwards(endpoint, topic):
                yield _Step(forward.source, forward, step.is_outbound)
        if topic is None:
            return
        for name in former_names(topic.name, topic.former_names):
            yield _Step(topic_endpoint(name), None, step.is_outbound)
        forwards = forwards_of(catalog)
        outbound = self._mappings.outbound()
        # Forwards name a queue, whose topic can have another name.
        for row in catalog.objects_of_topic(topic.topic_id):
            is_alias = row.kind == QUEUE_KIND and row.name != topic.name
            if is_alias and forwards.table.leading_to(alias := topic_endpoint(row.name)):
                yield _Step(alias, None, step.is_outbound)
        # A mapping out of an exchange collects its messages in a topic.
        mapping = outbound.get(topic.topic_id)
        if mapping is not None and mapping.exchange:
            exchange = Endpoint(mapping.namespace, mapping.exchange, is_exchange=True)
            yield _Step(exchange, None, step.is_outbound)
        # The queues of MQTT can receive from every outbound mapping of their namespace.
        if endpoint.name.startswith((model.SESSION_QUEUE_PREFIX, model.SHARE_QUEUE_PREFIX)):
            for topic_id, target in outbound.items():
                if target.namespace == endpoint.namespace and (
                    read := catalog.topic_by_id(topic_id)
                ):
                    yield _Step(topic_endpoint(read.name), is_outbound=True)

    def _keyless_forwards(self, endpoint: Endpoint, topic: model.Topic | None) -> Iterator[Forward]:
        """Yields the forwards through the default exchange whose messages may name a queue."""
        table = forwards_of(self._catalog).table
        to_all = table.leading_to(all_queues(endpoint.namespace)).get(None, ())
        to_exclusive = table.leading_to(exclusive_queues(endpoint.namespace)).get(None, ())
        if not (to_all or to_exclusive):
            return
        queue = self._catalog.object_by_name(QUEUE_KIND, endpoint.resource)
        stored = self._catalog.objects_of_topic(topic.topic_id) if topic else ()
        if queue is not None or any(row.kind == QUEUE_KIND for row in stored):
            yield from to_all
        # A generated name is a reply address, which a publisher knows only from the queue's owner.
        if queue is not None and not queue.topic_id and not server_named.has_owner(queue.name):
            yield from to_exclusive

    def _inbound(self, rules: DenyRules, endpoint: Endpoint) -> Sequence[_Inbound]:
        """Returns the mappings that bring denied MQTT topics to an endpoint."""
        if (by_endpoint := self._denied.get((rules, endpoint.namespace))) is None:
            by_endpoint = {}
            for inbound in self._denied_mappings(rules, endpoint.namespace):
                target = inbound.target
                topic = self._catalog.topic_by_id(target.row.topic_id)
                exchange = Endpoint(target.namespace, target.exchange, is_exchange=True)
                destination = topic_endpoint(topic.name) if topic else exchange
                by_endpoint.setdefault(destination, []).append(inbound)
            self._denied[rules, endpoint.namespace] = by_endpoint
        return by_endpoint.get(endpoint, ())

    def _lets_in(self, inbound: _Inbound, binding: StoredBinding | None, is_copy: bool) -> bool:
        """Returns whether a denied MQTT topic passes both the mapping and the binding."""
        target, mapped, denied = inbound
        if target.exchange and not is_copy and awaits_promotion(self._catalog, target.row):
            return False
        return binding is None or overlaps(denied, self._filter_of(binding, mapped))

    def _denied_mappings(self, rules: DenyRules, namespace: str) -> Iterator[_Inbound]:
        for denied in rules.unreadable_filters(namespace):
            for target in self._mappings.all():
                if target.namespace == namespace and target.row.kind == MQTT_INBOUND_KIND:
                    for mapped in target.filters:
                        if overlaps(denied, mapped.topic_filter):
                            yield _Inbound(target, mapped, denied)

    def _bindings_to(
        self, endpoint: Endpoint, topic: model.Topic | None
    ) -> Iterable[StoredBinding]:
        catalog = self._catalog
        if endpoint.is_exchange:
            return catalog.bindings_to_exchange(endpoint.namespace, endpoint.name).values()
        if topic is None:  # An exclusive queue has none.
            return catalog.bindings_to_queue(endpoint.resource).values()
        queues = catalog.bindable_subscriptions(topic.number)
        bound = (one for row in queues for one in catalog.bindings_to(row).values())
        # A binding that outlives its queue knows it only by name.
        objects = catalog.objects_of_topic(topic.topic_id)
        keys = dict.fromkeys((topic.name, *(row.name for row in objects if row.kind == QUEUE_KIND)))
        named = (one for key in keys for one in catalog.bindings_to_queue(key).values())
        return chain(bound, (one for one in named if one.outlives_queue))

    def _is_keyed(self, binding: StoredBinding) -> bool:
        """Returns whether the binding's exchange routes by the routing key."""
        exchange = self._catalog.exchange(binding.namespace, binding.source)
        return exchange is not None and exchange.kind in (ExchangeKind.DIRECT, ExchangeKind.TOPIC)

    def _filter_of(self, binding: StoredBinding, mapped: MappedFilter) -> str:
        """Returns a filter that covers the MQTT topics which the binding takes from a mapping."""
        if not self._is_keyed(binding):
            return mapped.topic_filter
        name = translated(binding.routing_key, mapped)
        if "*" not in name and "#" not in name:
            return name
        # Unlike those of a filter, a binding's wildcards also match a leading `$`.
        if not mapped.swaps_dots or mapped.topic_filter.startswith("$"):
            return mapped.topic_filter
        levels = ["+" if level == "*" else level for level in name.split("/")]
        if "#" in levels:  # A binding can continue after `#`, but a filter cannot.
            levels = levels[: levels.index("#") + 1]
        return "/".join(levels)


def _reading(step: _Step) -> Permission:
    """Returns the permission needed to read the step's messages at their source."""
    route = step.route
    if isinstance(route, Forward):
        return Permission(
            Action.CONSUME, step.endpoint.resource, route.subscription, alias=route.alias
        )
    return Permission(Action.CONSUME, step.endpoint.resource)


def _may_match(binding: StoredBinding, key: str) -> bool:
    """Compares the words before the binding's first `#`."""
    for wanted, word in zip_longest(binding.routing_key.split("."), key.split(".")):
        if wanted == "#":
            return True
        if word is None or wanted not in ("*", word):
            return False
    return True

"""Follows a deny of `consume` through bindings and inbound MQTT mappings.

Routes belong to no user and serve other consumers too, so they keep running. It is the denied
principal that may not read where they lead.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.api.auth.deny_rules import FORWARDING_BINDINGS_MAX, DenyRules
from node.api.auth.permissions import Action, Permission
from node.base.filters.topic_filters import overlaps
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import awaits_promotion, is_standing_by
from node.store.metadata.objects.model import MQTT_INBOUND_KIND
from node.store.metadata.objects.mqtt_mappings import MappingDirectory, TargetMappings, translated
from node.store.metadata.routing.model import ExchangeKind, StoredBinding
from node.store.metadata.topics.model import Topic, namespace_of
from node.store.metadata.topics.names import escape, unescape
from node.v1.mqtt_topics_pb2 import MappedFilter

_RESULTS_MAX = 10_000

_Overlap = tuple[MappedFilter, str]  # The second part is a denied filter.


class RoutedDenies:
    """Remembers its results until the catalog changes."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._mappings = MappingDirectory(catalog)
        self._alterations = -1
        self._results: dict[tuple[DenyRules, str], bool] = {}
        self._denied: dict[tuple[DenyRules, str], list[tuple[TargetMappings, _Overlap]]] = {}

    def reach(self, rules: DenyRules, resource: str) -> bool:
        """Returns whether a route brings the resource messages that the entries withhold."""
        if not rules.limits_consuming:
            return False
        if self._alterations != self._catalog.alterations or len(self._results) >= _RESULTS_MAX:
            self._alterations = self._catalog.alterations
            self._results.clear()
            self._denied.clear()
        if (rules, resource) not in self._results:
            self._results[rules, resource] = self._search(rules, resource)
        return self._results[rules, resource]

    def _search(self, rules: DenyRules, resource: str) -> bool:
        """Walks against the bindings. It assumes the worst of too many exchanges."""
        catalog = self._catalog
        namespace = namespace_of(resource)
        topic = catalog.topic_by_name(resource)
        is_copy = is_standing_by(catalog, topic)  # Mirrored routes feed nothing else.
        by_exchange: dict[str, list[_Overlap]] = {}
        if (rules, namespace) not in self._denied:
            self._denied[rules, namespace] = list(self._denied_mappings(rules, namespace))
        for target, overlap in self._denied[rules, namespace]:
            if topic is not None and target.row.topic_id == topic.topic_id:
                return True
            if target.exchange and (is_copy or not awaits_promotion(catalog, target.row)):
                by_exchange.setdefault(target.exchange, []).append(overlap)

        # Exchanges count too, or the principal could bind a queue, unbind it and then read it.
        stored_name = resource.partition("/")[2]
        name = unescape(stored_name) or stored_name
        if name in by_exchange:
            return True
        bindings = self._bindings_to(resource, topic)
        bindings += catalog.bindings_to_exchange(namespace, name).values()
        seen: set[str] = set()
        steps = 0
        for binding in bindings:  # The list grows.
            found = by_exchange.get(binding.source, ())
            if binding.source in seen and not found:
                continue
            steps += len(found) or 1
            if steps > FORWARDING_BINDINGS_MAX:
                return True
            if not is_copy and awaits_promotion(catalog, binding):
                continue
            if any(overlaps(denied, self._filter_of(binding, one)) for one, denied in found):
                return True
            if binding.source not in seen:
                seen.add(binding.source)
                exchange = f"{namespace}/{escape(binding.source)}"
                if rules.refuses(Permission(Action.CONSUME, exchange)):
                    return True
                bindings += catalog.bindings_to_exchange(namespace, binding.source).values()
        return False

    def _denied_mappings(
        self, rules: DenyRules, namespace: str
    ) -> Iterator[tuple[TargetMappings, _Overlap]]:
        for denied in rules.unreadable_filters(namespace):
            for target in self._mappings.all():
                if target.namespace == namespace and target.row.kind == MQTT_INBOUND_KIND:
                    matching = (one for one in target.filters if overlaps(denied, one.topic_filter))
                    yield from ((target, (one, denied)) for one in matching)

    def _bindings_to(self, resource: str, topic: Topic | None) -> list[StoredBinding]:
        catalog = self._catalog
        if topic is None:  # An exclusive queue has none.
            return list(catalog.bindings_to_queue(resource).values())
        queues = catalog.queues_of(topic.number)
        return [one for row in queues for one in catalog.bindings_to(row).values()]

    def _filter_of(self, binding: StoredBinding, mapped: MappedFilter) -> str:
        """Returns a filter that covers the MQTT topics which the binding takes from a mapping."""
        exchange = self._catalog.exchange(binding.namespace, binding.source)
        if exchange is None or exchange.kind not in (ExchangeKind.DIRECT, ExchangeKind.TOPIC):
            return mapped.topic_filter
        name = translated(binding.routing_key, mapped)
        if "*" not in name and "#" not in name:
            return name
        # Unlike those of a filter, a binding's wildcards also match a leading `$`.
        if not mapped.swaps_dots or mapped.topic_filter.startswith("$"):
            return mapped.topic_filter
        levels = ["+" if level == "*" else level for level in name.split("/")]
        return "/".join(levels[: levels.index("#") + 1] if "#" in levels else levels)

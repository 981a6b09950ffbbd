"""Holds the catalog's exchanges and bindings, and finds the bindings that depend on a row.

MQTT has no bindings. The topic filters of a session or of a *share* (a shared subscription) are
stored in the object of its queue, and `filters` indexes them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol

from cluster import features
from cluster.controller.table import Table
from node.store.metadata.objects.model import (
    MQTT_INBOUND_KIND,
    MQTT_OUTBOUND_KIND,
    QUEUE_KIND,
    StoredObject,
)
from node.store.metadata.routing.filter_index import FilterIndex
from node.store.metadata.routing.model import (
    PREDECLARED,
    BindingIdentity,
    RoutingCounters,
    StoredBinding,
    StoredExchange,
)
from node.store.metadata.security.tables import SecurityTables
from node.store.metadata.topics.model import Subscription

_NONE: Mapping[int, StoredBinding] = {}
_MAPPING_KINDS = MQTT_INBOUND_KIND, MQTT_OUTBOUND_KIND


class BindingIndex(Protocol):
    """Indexes the bindings of one exchange. The catalog reports each change to it."""

    def add(self, binding: StoredBinding) -> None: ...

    def remove(self, binding: StoredBinding) -> None: ...


class RouteIndex(Protocol):
    """Learns of each row before the catalog stores or drops it."""

    def note(self, row: object) -> None: ...


class RoutingTables(SecurityTables):
    """Adds exchanges, bindings and the index of MQTT filters to the catalog."""

    def _clear(self) -> None:
        """Creates the empty tables, and the indexes that each table keeps up to date."""
        super()._clear()
        self._add(Table("routing_numbers", RoutingCounters, lambda _: 0, block_rows=1))
        exchanges = self._add(Table("routing_exchanges", StoredExchange, block_rows=64))
        bindings = self._add(Table("routing_bindings", StoredBinding, block_rows=64))
        self.exchanges: Mapping[int, StoredExchange] = exchanges.rows
        self.bindings: Mapping[int, StoredBinding] = bindings.rows
        self.binding_by_identity: Mapping[BindingIdentity, StoredBinding] = bindings.unique(
            lambda row: row.identity
        )
        self._exchange_by_name = exchanges.unique(lambda row: (row.namespace, row.name))
        self._by_source = bindings.grouped(lambda row: (row.namespace, row.source))
        self._by_destination = bindings.grouped(
            lambda row: row.queue_key or (row.namespace, row.destination)
        )
        self._by_subscription = bindings.grouped(lambda row: row.subscription_id)
        self.binding_bytes = 0
        # By namespace and exchange. The message router adds an index on first use, and the catalog
        # keeps it up to date until the exchange has no bindings left.
        self.binding_indexes: dict[tuple[str, str], BindingIndex] = {}
        bindings.follow(self._binding_changed)
        exchanges.follow(self._exchange_changed)
        self.route_index: RouteIndex | None = None  # set by api/auth/forwards/ on first use
        self.filters = FilterIndex(self.pages)

    def _exchange_changed(self, old: StoredExchange | None, new: StoredExchange | None) -> None:
        self.binding_bytes += (new.extra_bytes if new else 0) - (old.extra_bytes if old else 0)

    def _binding_changed(self, old: StoredBinding | None, new: StoredBinding | None) -> None:
        row = old or new
        assert row is not None
        assert old is None or new is None, "bindings are never replaced"
        self.binding_bytes += row.size_bytes if new else -row.size_bytes
        source = row.namespace, row.source
        if source not in self._by_source:
            self.binding_indexes.pop(source, None)
        elif (index := self.binding_indexes.get(source)) is not None:
            if new:
                index.add(row)
            else:
                index.remove(row)

    def exchange(self, namespace: str, name: str) -> StoredExchange | None:
        """Returns a stored or predeclared exchange."""
        if (kind := PREDECLARED.get(name)) is not None:
            return StoredExchange(namespace=namespace, name=name, kind=kind, is_durable=True)
        return self._exchange_by_name.get((namespace, name))

    def bindings_from(self, namespace: str, exchange: str) -> Mapping[int, StoredBinding]:
        return self._by_source.get((namespace, exchange), _NONE)

    def bindings_to_exchange(self, namespace: str, exchange: str) -> Mapping[int, StoredBinding]:
        return self._by_destination.get((namespace, exchange), _NONE)

    def bindings_to_queue(self, key: str) -> Mapping[int, StoredBinding]:
        return self._by_destination.get(key, _NONE)

    def bindings_dropped_with(self, key: str) -> Iterator[StoredBinding]:
        """Yields the bindings to a queue that do not outlive it."""
        return (row for row in self.bindings_to_queue(key).values() if not row.outlives_queue)

    def bindings_to(self, row: Subscription) -> Mapping[int, StoredBinding]:
        return self._by_subscription.get(row.subscription_id, _NONE)

    def routing_namespaces(self) -> list[str]:
        """Returns the namespaces that have a stored exchange or a binding, in order."""
        return sorted({name for name, _ in (*self._exchange_by_name, *self._by_source)})

    def has_persistent_members(self, row: Subscription) -> bool:
        """Returns whether this is the queue of an MQTT share that a persistent session is in."""
        stored = self.queue_object_of(row.subscription_id)
        return stored is not None and self.filters.has_members(stored.name)

    def note_new_route(self, row: object) -> None:
        """Has access checked again if the row is a route, along which deny entries extend."""
        is_mapping = isinstance(row, StoredObject) and row.kind in _MAPPING_KINDS
        if (is_mapping or isinstance(row, StoredBinding)) and self.has_denies:
            self.access_changes += 1

    def update_filters(self, old: StoredObject | None, new: StoredObject | None) -> None:
        """Updates `filters` after the object of a queue has changed, and stores the subscription
        of each affected share again."""
        if self.counters.machine_version < features.MQTT:
            return
        for key in self.filters.replace(old, new):
            share = self.objects.get((QUEUE_KIND, key))
            if share is not None and (row := self.subscription_by_id(share.subscription_id)):
                self.put(row)  # It is unchanged, but its leader now reviews whether it may expire.

    def dependents_of(self, row: object) -> Iterable[object]:
        """Returns the rows to drop with `row`. Their order does not affect the outcome."""
        match row:
            case Subscription():
                return self.bindings_to(row).values()
            case StoredObject() if row.kind == QUEUE_KIND:
                return self.bindings_dropped_with(row.name)
            case StoredExchange():
                name = row.namespace, row.name
                return {**self.bindings_from(*name), **self.bindings_to_exchange(*name)}.values()
            case StoredBinding() if not self.bindings_from(row.namespace, row.source):
                source = self._exchange_by_name.get((row.namespace, row.source))
                return (source,) if source is not None and source.is_auto_delete else ()
        return ()

"""Finds the MQTT mappings in this node's catalog.

An *inbound* mapping stores the MQTT messages that match a filter in a topic or an exchange, its
*target*. An *outbound* mapping publishes the messages of its target to MQTT subscribers.

One catalog object holds all filters of a target in one direction, so a message is forwarded once
however many of them match. An outbound object belongs to the subscription that feeds it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter

from google.protobuf.message import DecodeError

from node.base.filters.topic_filters import (
    SHARE_PREFIX,
    FilterTrie,
    covers,
    filter_fault,
    matches_topic,
    name_fault,
    overlaps,
)
from node.base.work.steps import Steps
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.copies import awaits_promotion
from node.store.metadata.objects.model import MQTT_INBOUND_KIND, MQTT_OUTBOUND_KIND, StoredObject
from node.store.metadata.topics.model import Topic, namespace_of
from node.v1.mqtt_topics_pb2 import MappedFilter, StoredMappings

_SWAP = str.maketrans("/.", "./")


def translated(name: str, mapped: MappedFilter) -> str:
    """Turns an MQTT topic into a subject, or a subject into an MQTT topic."""
    return name.translate(_SWAP) if mapped.swaps_dots else name


def mapped_filter_fault(topic_filter: str) -> str:
    """Returns why a mapping cannot have this filter, or an empty string."""
    if topic_filter.startswith(SHARE_PREFIX):
        return "a mapping cannot have a shared filter"
    return filter_fault(topic_filter)


@dataclass(frozen=True, slots=True, eq=False)
class TargetMappings:
    """The decoded mappings of one target in one direction. It is shared, and must not be
    modified."""

    row: StoredObject
    namespace: str
    exchange: str  # It is empty if the target is the row's topic.
    filters: Sequence[MappedFilter]  # oldest first

    def outgoing(self, subject: str) -> tuple[str, MappedFilter] | None:
        """Returns the MQTT topic for a subject, and the oldest filter that matches it."""
        if name_fault(subject):
            return None
        for mapped in self.filters:
            name = translated(subject, mapped)
            if matches_topic(mapped.topic_filter, name) and not name_fault(name):
                return name, mapped
        return None

    def outgoing_key(self, key: bytes) -> tuple[str, MappedFilter] | None:
        """Returns a record's key as an MQTT topic, untranslated, and the oldest filter that
        matches."""
        try:
            name = key.decode()
        except UnicodeDecodeError:
            return None
        if name_fault(name):
            return None
        for mapped in self.filters:
            if matches_topic(mapped.topic_filter, name):
                return name, mapped
        return None


InboundMatch = tuple[TargetMappings, int]  # with the index of the matching filter
OutboundMatch = tuple[TargetMappings, str]  # with the matching filter


class MappingDirectory:
    """Indexes of all mappings. A lookup rebuilds them if a mapping has changed."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        # What the indexes were built from. `alterations` is a counter of changes to the catalog.
        self._checked_alterations = -1
        self._rows: list[StoredObject] = []
        self._waiting: set[int] = set()  # the rows that are inactive until their mirror is promoted

        self._all: list[TargetMappings] = []
        # The tries are by namespace, and their entries by row number.
        self._inbound_filters: dict[str, FilterTrie[int, InboundMatch]] = {}
        self._outbound_filters: dict[str, FilterTrie[int, OutboundMatch]] = {}
        self._outbound_by_topic: dict[str, TargetMappings] = {}  # by topic id
        self._outbound_by_exchange: dict[tuple[str, str], TargetMappings] = {}  # (namespace, name)

    def all(self) -> Sequence[TargetMappings]:
        self._update()
        return self._all

    def inbound(self, namespace: str) -> FilterTrie[int, InboundMatch] | None:
        self._update()
        return self._inbound_filters.get(namespace)

    def outbound(self) -> Mapping[str, TargetMappings]:
        """Returns the mappings by the id of the topic that they read."""
        self._update()
        return self._outbound_by_topic

    def covering(self, namespace: str, topic_filter: str) -> Iterator[OutboundMatch]:
        """Yields the outbound filters that match every topic of this filter or name."""
        self._update()
        if (trie := self._outbound_filters.get(namespace)) is not None:
            # No filter contains a NUL, so only a wildcard matches a level that was a wildcard.
            as_name = topic_filter.replace("+", "\0").replace("#", "\0")
            for target, mapped_filter in trie.match(as_name):
                if covers(mapped_filter, topic_filter):
                    yield target, mapped_filter

    def overlapping(self, namespace: str, topic_filter: str) -> Iterator[OutboundMatch]:
        """Yields the outbound filters that match any topic of this filter."""
        for target in self.outbound().values():
            if target.namespace != namespace:
                continue
            for mapped in target.filters:
                if overlaps(mapped.topic_filter, topic_filter):
                    yield target, mapped.topic_filter

    def outbox(self, namespace: str, exchange: str, keys: Iterable[str]) -> Steps[Topic | None]:
        """Returns the topic that takes a message from an exchange to MQTT, if one of its routing
        `keys` is mapped."""
        self._update()
        if (target := self._outbound_by_exchange.get((namespace, exchange))) is not None:
            for key in keys:
                if target.outgoing(key):
                    return self._catalog.topic_by_id(target.row.topic_id)
                yield
        return None

    def _update(self) -> None:
        catalog = self._catalog
        if self._checked_alterations == catalog.alterations:
            return
        self._checked_alterations = catalog.alterations
        rows = catalog.objects_of(MQTT_INBOUND_KIND) + catalog.objects_of(MQTT_OUTBOUND_KIND)
        waiting = {row.number for row in rows if awaits_promotion(catalog, row)}
        if (rows, waiting) == (self._rows, self._waiting):
            return
        self._rows = rows
        self._waiting = waiting
        self._inbound_filters = {}
        self._outbound_filters = {}
        self._outbound_by_topic = {}
        self._outbound_by_exchange = {}
        oldest_first = sorted(rows, key=attrgetter("number"))
        self._all = list(filter(None, map(_decoded, oldest_first)))
        for target in self._all:
            if target.row.number not in waiting:
                self._index(target)

    def _index(self, target: TargetMappings) -> None:
        if target.row.kind == MQTT_INBOUND_KIND:
            trie = self._inbound_filters.setdefault(target.namespace, FilterTrie())
            for index, mapped in enumerate(target.filters):
                trie.add(mapped.topic_filter, target.row.number, (target, index))
        elif target.row.subscription_id:
            self._outbound_by_topic[target.row.topic_id] = target
            published = self._outbound_filters.setdefault(target.namespace, FilterTrie())
            for mapped in target.filters:
                published.add(mapped.topic_filter, target.row.number, (target, mapped.topic_filter))
            if target.exchange:
                self._outbound_by_exchange[target.namespace, target.exchange] = target


def _decoded(row: StoredObject) -> TargetMappings | None:
    """Returns None for a malformed object, which only a restore can store."""
    try:
        stored = StoredMappings.FromString(row.value)
    except DecodeError:
        return None
    filters = [mapped for mapped in stored.filters if not mapped_filter_fault(mapped.topic_filter)]
    return TargetMappings(row, namespace_of(row.name), stored.exchange, filters)

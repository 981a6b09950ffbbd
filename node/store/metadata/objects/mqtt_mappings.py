"""Finds the MQTT mappings in this node's catalog.

An *inbound* mapping stores the MQTT messages that match a filter in a topic or an exchange, its
*target*. An *outbound* mapping publishes the messages of its target to MQTT subscribers.

One object holds all filters of a topic or an exchange in one direction, so a message crosses once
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

_MATCH_US = 3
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
    """Holds one revision of an object. Instances are shared, and must not be modified."""

    row: StoredObject
    namespace: str
    exchange: str  # It is empty if the target is the row's topic.
    filters: Sequence[MappedFilter]  # oldest first

    def outgoing(self, subject: str) -> tuple[str, MappedFilter] | None:
        """Returns the MQTT topic for a subject, and the oldest filter that matches it."""
        for mapped in self.filters if not name_fault(subject) else ():
            name = translated(subject, mapped)
            if matches_topic(mapped.topic_filter, name) and not name_fault(name):
                return name, mapped
        return None

    def outgoing_key(self, key: bytes) -> tuple[str, MappedFilter] | None:
        """Does the same for a key, which is never translated."""
        try:
            name = key.decode()
        except UnicodeDecodeError:
            return None
        filters = self.filters if not name_fault(name) else ()
        return next(((name, one) for one in filters if matches_topic(one.topic_filter, name)), None)


InboundMatch = tuple[TargetMappings, int]  # with the place of a filter
OutboundMatch = tuple[TargetMappings, str]  # with a filter


class MappingDirectory:
    """Decodes the objects again only after one of them has changed."""

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._edits = -1
        self._rows: list[StoredObject] = []
        self._waiting: set[int] = set()  # the numbers of those that await a promotion
        self._all: list[TargetMappings] = []
        self._inbound: dict[str, FilterTrie[int, InboundMatch]] = {}  # by namespace
        self._outbound: dict[str, TargetMappings] = {}  # by topic id
        self._exchanges: dict[tuple[str, str], TargetMappings] = {}  # outbound ones
        self._published: dict[str, FilterTrie[int, OutboundMatch]] = {}  # by namespace

    def all(self) -> Sequence[TargetMappings]:
        self._update()
        return self._all

    def inbound(self, namespace: str) -> FilterTrie[int, InboundMatch] | None:
        self._update()
        return self._inbound.get(namespace)

    def outbound(self) -> Mapping[str, TargetMappings]:
        """Returns the mappings by the id of the topic that they read."""
        self._update()
        return self._outbound

    def covering(self, namespace: str, topic_filter: str) -> Iterator[OutboundMatch]:
        """Yields the outbound filters that match every topic of this filter or name."""
        self._update()
        if (trie := self._published.get(namespace)) is not None:
            found = trie.match(topic_filter.replace("+", "\0").replace("#", "\0"))
            yield from ((target, own) for target, own in found if covers(own, topic_filter))

    def overlapping(self, namespace: str, topic_filter: str) -> Iterator[OutboundMatch]:
        """Yields the outbound filters that match any topic of this filter."""
        for target in self.outbound().values():
            for mapped in target.filters if target.namespace == namespace else ():
                if overlaps(mapped.topic_filter, topic_filter):
                    yield target, mapped.topic_filter

    def outbox(self, namespace: str, exchange: str, keys: Iterable[str]) -> Steps[Topic | None]:
        """Returns the topic that takes a message from an exchange to MQTT, if any."""
        self._update()
        if (target := self._exchanges.get((namespace, exchange))) is not None:
            for key in keys:
                if target.outgoing(key):
                    return self._catalog.topic_by_id(target.row.topic_id)
                yield _MATCH_US * len(target.filters)
        return None

    def _update(self) -> None:
        catalog = self._catalog
        if self._edits == catalog.alterations:
            return
        self._edits = catalog.alterations
        rows = catalog.objects_of(MQTT_INBOUND_KIND) + catalog.objects_of(MQTT_OUTBOUND_KIND)
        waiting = {row.number for row in rows if awaits_promotion(catalog, row)}
        if (rows, waiting) == (self._rows, self._waiting):
            return
        self._waiting = waiting
        self._published = {}
        self._rows = rows
        self._inbound = {}
        self._outbound = {}
        self._exchanges = {}
        self._all = list(filter(None, map(_decoded, sorted(rows, key=attrgetter("number")))))
        for target in self._all:
            if target.row.number in waiting:
                continue
            if target.row.kind == MQTT_INBOUND_KIND:
                trie = self._inbound.setdefault(target.namespace, FilterTrie())
                for place, mapped in enumerate(target.filters):
                    trie.add(mapped.topic_filter, target.row.number, (target, place))
            elif target.row.subscription_id:
                self._outbound[target.row.topic_id] = target
                published = self._published.setdefault(target.namespace, FilterTrie())
                for one in target.filters:
                    published.add(one.topic_filter, target.row.number, (target, one.topic_filter))
                if target.exchange:
                    self._exchanges[target.namespace, target.exchange] = target


def _decoded(row: StoredObject) -> TargetMappings | None:
    """Returns None for a malformed object, which only a restore can store."""
    try:
        stored = StoredMappings.FromString(row.value)
    except DecodeError:
        return None
    filters = [one for one in stored.filters if not mapped_filter_fault(one.topic_filter)]
    return TargetMappings(row, namespace_of(row.name), stored.exchange, filters)

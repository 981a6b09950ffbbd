"""Repairs the *pages*, the on-disk values in which the catalog stores shared topics.

A topic's own page has all its rows. The other pages are indexes, which are derived from it again,
as are the counters. A topic whose own page is lost keeps its name and its number, so that its
records can still be read, and later commands allocate the same numbers as before.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf

from cluster.controller.model import identity
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.model import ObjectCounters
from node.store.metadata.shared.model import SharedRows, instance_id
from node.store.metadata.topics.model import Topic, TopicCounters, namespace_of
from node.store.salvage.mirrors import drop_stale_pages, listing_page, without_lost_mirror
from node.store.salvage.pages import StoredPages
from quorumq.v1 import admin_pb2

# The first byte of each kind of page; see node/store/metadata/shared/rows.py.
_TOPIC = b"t"  # topic name -> all its rows
_NAME_BY_NUMBER = b"#"  # topic number -> topic name
_SUBSCRIPTION = b"s"  # subscription number -> topic number
_QUEUE = b"q"  # queue key -> topic number, unless the key is the topic's name
_NAMESPACE = b"c"  # namespace -> the count of its shared topics
_NOTICE = b"n"  # slot (which shared group), notice number -> the number of a changed topic


def plain_settings(catalog: TopicCatalog) -> bytes:
    config = admin_pb2.TopicConfig(feature_level=catalog.counters.feature_level or 1)
    return config.SerializeToString()


def bare_topic(catalog: TopicCatalog, number: int, name: str, slot: int) -> Topic:
    """Returns a shared topic with the default settings."""
    return Topic(
        number=number,
        topic_id=identity("t", cluster_id=catalog.cluster_id, number=number),
        name=name,
        partitions=1,
        replication_factor=catalog.shared.factor or 1,
        settings=plain_settings(catalog),
        settings_version=1,
        created_at_ms=catalog.counters.wall_ms,
        group_ids=(instance_id(number, slot),),
        is_shared=True,
    )


def raise_counter(catalog: TopicCatalog, counter: str, least: int, *, of: type) -> None:
    """Raises a counter of the row type `of` to at least `least`."""
    missing = least - catalog.take_number(counter, 0, of=of)  # Taking 0 numbers only reads it.
    if missing > 0:
        catalog.take_number(counter, missing, of=of)


@dataclass(eq=False, repr=False)
class CatalogPages:
    """Makes the pages agree with each other, and with the rows that `catalog` has in memory.

    Unless both come from the `same_checkpoint`, the pages may be newer. `report` receives a topic's
    name and a description of its loss.
    """

    _catalog: TopicCatalog
    _pages: StoredPages
    _report: Callable[[str, str], None]
    same_checkpoint: bool

    def __post_init__(self) -> None:
        # No topic can have this number or a higher one.
        self._number_limit = self._catalog.numbers.next_topic if self.same_checkpoint else inf
        self._dedicated = {topic.number for topic in self._catalog.owners()}
        # These count or list what the surviving topics have.
        self._namespaces = Counter[bytes]()
        self._subscriptions = 0
        self._queue_keys = 0
        self._listed_copies: set[bytes] = set()  # the pages by which mirrors list their topics

    def mend(self) -> bool:
        """Repairs all pages and the counters. Returns whether the counters were right."""
        for key, name in self._pages.starting_with(_NAME_BY_NUMBER):
            self._mend_name(int.from_bytes(key), name)
        for name, _ in self._pages.starting_with(_TOPIC):
            self._mend_topic(name)
        drop_stale_pages(self._catalog, self._pages, self._listed_copies)
        self._drop_references(_SUBSCRIPTION, self._subscriptions)
        self._drop_references(_QUEUE, self._queue_keys)
        self._mend_namespaces()
        self._mend_notices()
        return self._mend_counters()

    def _mend_namespaces(self) -> None:
        for namespace in {*self._namespaces, *dict(self._pages.starting_with(_NAMESPACE))}:
            count = self._namespaces[namespace]
            self._pages.ensure(_NAMESPACE + namespace, count.to_bytes(8) if count else None)

    def _mend_notices(self) -> None:
        """Fills the gaps among the notices of changed topics, which leaders read in sequence."""
        counters = self._catalog.shared.counters
        for slot, first in enumerate(counters.first_notices):
            for number in range(first, counters.next_notices[slot]):
                name = _NOTICE + slot.to_bytes() + number.to_bytes(8)
                if self._pages.page(name) is None:
                    self._pages.put(name, bytes(8))  # No topic has the number 0.

    def _mend_counters(self) -> bool:
        stored = self._catalog.shared.counters
        actual = replace(stored, topics=self._namespaces.total(), subscriptions=self._subscriptions)
        if actual.topics < stored.topics:
            self._report(
                "", f"the names of {stored.topics - actual.topics:,} shared topics are lost"
            )
        if actual != stored:
            self._catalog.put(actual)
        return actual == stored

    def _rows(self, name: bytes) -> SharedRows | None:
        data = self._pages.page(_TOPIC + name)
        return None if data is None else self._catalog.decode_page(data)

    def _is_outdated(self, number: int, name: str) -> bool:
        """Returns whether the catalog rules out a shared topic with this number and name."""
        catalog = self._catalog
        if (
            number >= self._number_limit
            or number in self._dedicated
            or catalog.dedicated_topic(name)
        ):
            return True
        return catalog.was_deleted(identity("t", cluster_id=catalog.cluster_id, number=number))

    def _mend_name(self, number: int, name: bytes) -> None:
        """Checks a page that maps a number to a name. If two topics claim the name, the newer one
        wins. If the topic's own page is lost, it gets one with the default settings."""
        rows = self._rows(name)
        if self._is_outdated(number, name.decode()) or (rows and rows.topic.number > number):
            self._pages.put(_NAME_BY_NUMBER + number.to_bytes(8), None)
        elif rows is None or rows.topic.number < number:
            if rows is not None:
                self._pages.put(_NAME_BY_NUMBER + rows.topic.number.to_bytes(8), None)
            # The slot is corrected when the topic's partition is found in a shared group.
            topic = bare_topic(self._catalog, number, name.decode(), slot=0)
            bare = SharedRows(topic=topic, subscriptions=(), objects=(), idle_marks=())
            self._pages.put(_TOPIC + name, self._catalog.pages.encode(bare))
            self._report(topic.name, "its settings, subscriptions and queue declarations are lost")

    def _mend_topic(self, name: bytes) -> None:
        """Deletes the page of an outdated topic, or else counts it and restores its index pages."""
        rows = self._rows(name)
        pages = self._pages
        assert rows is not None
        topic = rows.topic
        number = rows.topic.number.to_bytes(8)
        is_renamed = pages.page(_NAME_BY_NUMBER + number) not in (None, name)
        if is_renamed or self._is_outdated(topic.number, topic.name):
            pages.put(_TOPIC + name, None)
            return
        pages.ensure(_NAME_BY_NUMBER + number, name)
        self._mend_mirror_link(name, rows)
        self._namespaces[namespace_of(topic.name).encode()] += 1
        references = _references(rows)
        for reference in references:
            pages.ensure(reference, number)
        self._subscriptions += len(rows.subscriptions)
        self._queue_keys += len(references) - len(rows.subscriptions)
        if not self.same_checkpoint:
            self._skip_numbers(rows)

    def _mend_mirror_link(self, name: bytes, rows: SharedRows) -> None:
        """Lists a mirrored topic under its mirror, or detaches it if that mirror is lost."""
        topic = rows.topic
        ordinary = without_lost_mirror(self._catalog, topic)
        if ordinary is not topic:
            self._pages.put(
                _TOPIC + name, self._catalog.pages.encode(replace(rows, topic=ordinary))
            )
            self._report(topic.name, "its mirror is lost, so it is an ordinary topic now")
        elif topic.mirror:
            listing = listing_page(topic)
            self._listed_copies.add(listing)
            self._pages.ensure(listing, b"")

    def _skip_numbers(self, rows: SharedRows) -> None:
        """Raises the catalog's counters above all numbers that these rows use."""
        catalog = self._catalog
        raise_counter(catalog, "next_topic", rows.topic.number + 1, of=TopicCounters)
        for subscription in rows.subscriptions:
            raise_counter(catalog, "next_subscription", subscription.number + 1, of=TopicCounters)
        for row in rows.objects:
            raise_counter(catalog, "next_object", row.number + 1, of=ObjectCounters)
            raise_counter(catalog, "next_revision", row.revision + 1, of=ObjectCounters)

    def _drop_references(self, kind: bytes, expected: int) -> None:
        """Deletes the pages of a kind that refer to rows that no topic has."""
        if sum(1 for _ in self._pages.starting_with(kind)) == expected:
            return  # All needed pages exist by now, so an equal count leaves no stray one.
        for key, number in self._pages.starting_with(kind):
            name = self._pages.page(_NAME_BY_NUMBER + number)
            rows = None if name is None else self._rows(name)
            if rows is None or kind + key not in _references(rows):
                self._pages.put(kind + key, None)


def _references(rows: SharedRows) -> list[bytes]:
    """Returns the names of the index pages of a topic's subscriptions and queues."""
    names = [_SUBSCRIPTION + row.number.to_bytes(8) for row in rows.subscriptions]
    return names + [
        _QUEUE + row.name.encode() for row in rows.objects if row.name != rows.topic.name
    ]

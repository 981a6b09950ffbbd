"""Decides which topics a view of the whole cluster covers, if it cannot be paged.

Statistics, metrics and Kafka's metadata cover the shared topics only while there are at most
SURVEYED_MAX of them, and always cover the dedicated ones.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from node.store.metadata.listing import scan_topics
from node.store.metadata.shared.model import SharedRows
from node.store.metadata.shared.rows import SharedTopics
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

SURVEYED_MAX = 10_000

_KNOWN: WeakKeyDictionary[SharedTopics, tuple[int, list[SharedRows]]] = WeakKeyDictionary()


def is_surveyed(catalog: TopicTables, namespace: str | None = None) -> bool:
    """Returns whether the cluster, or one namespace, has few enough shared topics."""
    shared = catalog.shared
    count = shared.counters.topics if namespace is None else shared.count_in(namespace)
    return count <= SURVEYED_MAX


async def surveyed_shared(catalog: TopicTables) -> list[SharedRows]:
    """Returns all visible shared topics by number, or none. Callers must not change the list."""
    shared = catalog.shared
    changes = catalog.shared.changes
    if not (shared.counters.topics and is_surveyed(catalog)):
        _KNOWN.pop(shared, None)
        return []
    if (known := _KNOWN.get(shared)) is None or known[0] != changes:
        found = [rows async for rows in scan_topics(catalog) if rows.topic.is_shared]
        known = _KNOWN[shared] = changes, sorted(found, key=lambda rows: rows.topic.number)
    return known[1]


async def surveyed_topics(catalog: TopicTables) -> list[Topic]:
    """Returns the dedicated topics and those of `surveyed_shared`, by number."""
    shared = await surveyed_shared(catalog)
    topics = {topic.name: topic for topic in (*(one.topic for one in shared), *catalog.topics())}
    return sorted(topics.values(), key=lambda topic: topic.number)

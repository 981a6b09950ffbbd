"""Limits the topics in a *survey*: a view of the whole cluster that cannot be paginated.

Statistics, metrics and Kafka's metadata cover all shared topics only while there are at most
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

# For each catalog, the last result of `surveyed_shared` and the change counter at that time.
_CACHE: WeakKeyDictionary[SharedTopics, tuple[int, list[SharedRows]]] = WeakKeyDictionary()


def is_surveyed(catalog: TopicTables, namespace: str | None = None) -> bool:
    """Returns whether the cluster, or one namespace, has few enough shared topics."""
    shared = catalog.shared
    count = shared.counters.topics if namespace is None else shared.count_in(namespace)
    return count <= SURVEYED_MAX


async def surveyed_shared(catalog: TopicTables) -> list[SharedRows]:
    """Returns the visible shared topics by number, or none if there are too many. Callers must not
    change the list."""
    shared = catalog.shared
    changes = catalog.shared.changes
    if not (shared.counters.topics and is_surveyed(catalog)):
        _CACHE.pop(shared, None)
        return []
    cached_changes, topics = _CACHE.get(shared, (-1, []))
    if cached_changes != changes:
        topics = [rows async for rows in scan_topics(catalog) if rows.topic.is_shared]
        topics.sort(key=lambda rows: rows.topic.number)
        _CACHE[shared] = changes, topics
    return topics


async def surveyed_topics(catalog: TopicTables) -> list[Topic]:
    """Returns the dedicated topics and those of `surveyed_shared`, by number."""
    shared = await surveyed_shared(catalog)
    topics = {rows.topic.name: rows.topic for rows in shared}
    # A topic may have become dedicated during the scan.
    topics |= {topic.name: topic for topic in catalog.topics()}
    return sorted(topics.values(), key=lambda topic: topic.number)

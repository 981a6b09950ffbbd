"""Lists dedicated and shared topics together, in the order of their full names.

Each function yields what has `prefix` and sorts above `after`. It reads pages from disk and leaves
the catalog's cache alone. Its iterator must not be used after the event loop has run, so a
coroutine goes through a `Scan`.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from heapq import merge
from itertools import groupby, islice, takewhile
from typing import Generic, TypeVar

from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.shared.model import SharedRows
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

T = TypeVar("T")

ROWS_PER_TURN = 128
NAMES_PER_TURN = 512


def topic_names(catalog: TopicTables, prefix: str = "", after: str = "") -> Iterator[str]:
    """Decodes no rows, and therefore includes the shared topics that are being restored."""
    dedicated = _within([topic.name for topic in catalog.topics()], prefix, after)
    return merge(dedicated, catalog.shared.names(prefix, after))


def topic_rows(catalog: TopicTables, prefix: str = "", after: str = "") -> Iterator[SharedRows]:
    """Yields each visible topic with its subscriptions and the objects of its queues."""
    names = _within([topic.name for topic in catalog.topics()], prefix, after)
    topics = filter(None, map(catalog.topic_by_name, names))
    shared = (rows for rows in catalog.shared.rows(prefix, after) if not rows.topic.is_hidden)
    return merge((rows_of(catalog, topic) for topic in topics), shared, key=_name_of)


def queue_keys(catalog: TopicTables, prefix: str = "", after: str = "") -> Iterator[str]:
    """Yields each key under which a queue may exist. Some name only a topic."""
    keys = [row.name for row in catalog.objects_of(QUEUE_KIND)]
    dedicated = _within(keys + [topic.name for topic in catalog.topics()], prefix, after)
    return (key for key, _ in groupby(merge(dedicated, catalog.shared.queue_keys(prefix, after))))


def rows_of(catalog: TopicTables, topic: Topic) -> SharedRows:
    subscriptions = tuple(catalog.subscriptions_of(topic.number))
    objects = catalog.objects_of_topic(topic.topic_id)
    return SharedRows(
        topic=topic,
        subscriptions=subscriptions,
        objects=tuple(row for row in objects if row.kind == QUEUE_KIND),
        idle_marks=tuple(filter(None, (catalog.idle_mark(row.number) for row in subscriptions))),
    )


class Scan(AsyncIterator[T], Generic[T]):
    """Reads a listing a few items at a time, and suspends for `pause_s` between the reads.

    Whatever exists throughout is yielded exactly once. An item may have changed since it was read
    if the caller awaits. `after` is the key of the last item yielded, from which a new scan can
    resume.
    """

    def __init__(
        self,
        read: Callable[[str], Iterator[T]],
        key: Callable[[T], str],
        after: str,
        per_turn: int,
        pause_s: float,
    ) -> None:
        self.after = after
        self._read = read
        self._key = key
        self._per_turn = per_turn
        self._pause_s = pause_s
        self._items: deque[T] | None = None
        self._has_more = True

    async def __anext__(self) -> T:
        if not self._items and self._has_more:
            if self._items is not None:
                await asyncio.sleep(self._pause_s)
            self._items = deque(islice(self._read(self.after), self._per_turn))
            self._has_more = len(self._items) == self._per_turn
        if not self._items:
            raise StopAsyncIteration
        item = self._items.popleft()
        self.after = self._key(item)
        return item


def scan_topics(
    catalog: TopicTables, prefix: str = "", after: str = "", *, pause_s: float = 0
) -> Scan[SharedRows]:
    return Scan(lambda at: topic_rows(catalog, prefix, at), _name_of, after, ROWS_PER_TURN, pause_s)


def scan_names(
    catalog: TopicTables, prefix: str = "", after: str = "", *, pause_s: float = 0
) -> Scan[str]:
    return Scan(lambda at: topic_names(catalog, prefix, at), str, after, NAMES_PER_TURN, pause_s)


def scan_queue_keys(
    catalog: TopicTables, prefix: str = "", after: str = "", *, pause_s: float = 0
) -> Scan[str]:
    return Scan(lambda at: queue_keys(catalog, prefix, at), str, after, ROWS_PER_TURN, pause_s)


def _name_of(rows: SharedRows) -> str:
    return rows.topic.name


def _within(names: list[str], prefix: str, after: str) -> Iterator[str]:
    names.sort()
    first = max(bisect_left(names, prefix), bisect_right(names, after))
    return takewhile(lambda name: name.startswith(prefix), islice(names, first, None))

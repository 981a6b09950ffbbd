"""Lists dedicated and shared topics together, in the order of their full names.

Each function yields what has `prefix` and sorts above `after`. It reads pages from disk and leaves
the catalog's cache alone. Its iterator must not be used after the event loop has run, so a
coroutine goes through a `Scan`, which also takes several prefixes.
"""

from __future__ import annotations

import asyncio
import re
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from heapq import merge
from itertools import groupby, islice, takewhile
from typing import Generic, TypeVar

from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.shared.model import SharedRows
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

T = TypeVar("T")
Prefixes = str | Sequence[str]

ROWS_PER_TURN = 128
NAMES_PER_TURN = 512
_ESCAPED_BYTE = re.compile(rb"\A_|[^A-Za-z0-9_-]")
_UNHASHED_MAX = 131  # A hashed name keeps so many characters of its escaped form.


def escaped_prefix(start: str) -> str:
    """Returns how the names that `escape` changes begin, if they began with `start`."""
    data = start.encode(errors="replace")
    return _ESCAPED_BYTE.sub(lambda byte: b".%02X" % ord(byte[0]), data).decode()[:_UNHASHED_MAX]


def key_prefixes(namespace: str, start: str) -> list[str]:
    """Returns the beginnings that `escape` can give the clients' names that begin with `start`."""
    forms = [escaped_prefix(start), *([start] if start.isascii() else [])]
    return disjoint([f"{namespace}/{form}" for form in forms])


def disjoint(prefixes: Prefixes) -> list[str]:
    """Sorts prefixes, and drops those that another one covers."""
    kept: list[str] = []
    for prefix in [prefixes] if isinstance(prefixes, str) else sorted(prefixes):
        if not (kept and prefix.startswith(kept[-1])):
            kept.append(prefix)
    return kept


def topic_names(
    catalog: TopicTables, prefix: str = "", after: str = "", *, with_shared: bool = True
) -> Iterator[str]:
    """Decodes no rows, and therefore includes the shared topics that are being restored."""
    dedicated = (topic.name for topic in _dedicated(catalog, prefix, after))
    return merge(dedicated, catalog.shared.names(prefix, after) if with_shared else ())


def topic_rows(catalog: TopicTables, prefix: str = "", after: str = "") -> Iterator[SharedRows]:
    """Yields each visible topic with its subscriptions and the objects of its queues."""
    dedicated = (rows_of(catalog, topic) for topic in _dedicated(catalog, prefix, after))
    shared = (rows for rows in catalog.shared.rows(prefix, after) if not rows.topic.is_hidden)
    return merge(dedicated, shared, key=_name_of)


def queue_keys(
    catalog: TopicTables, prefix: str = "", after: str = "", others: Sequence[str] = ()
) -> Iterator[str]:
    """Yields each key under which a queue may exist, and the sorted `others`. Some keys name only
    a topic."""
    in_memory = (_within(keys, prefix, after) for keys in (catalog.sorted_names(), others))
    return (key for key, _ in groupby(merge(*in_memory, catalog.shared.queue_keys(prefix, after))))


def rows_of(catalog: TopicTables, topic: Topic) -> SharedRows:
    subscriptions = tuple(catalog.subscriptions_of(topic.number))
    objects = catalog.objects_of_topic(topic.topic_id)
    return SharedRows(
        topic=topic,
        subscriptions=subscriptions,
        objects=tuple(row for row in objects if row.kind == QUEUE_KIND),
        idle_marks=tuple(filter(None, (catalog.idle_mark(row.number) for row in subscriptions))),
    )


@dataclass(eq=False, repr=False)
class Scan(AsyncIterator[T], Generic[T]):
    """Reads a listing a few items at a time, and yields to the event loop between the reads.

    Whatever exists throughout is yielded exactly once. An item may have changed since it was read
    if the caller awaits. `after` is the key of the last item yielded, from which a new scan can
    resume.
    """

    _read: Callable[[str], Iterator[T]]
    _key: Callable[[T], str]
    after: str
    _per_turn: int
    _items: deque[T] | None = None
    _has_more: bool = True

    async def __anext__(self) -> T:
        if not self._items and self._has_more:
            if self._items is not None:
                await asyncio.sleep(0)
            self._items = deque(islice(self._read(self.after), self._per_turn))
            self._has_more = len(self._items) == self._per_turn
        if not self._items:
            raise StopAsyncIteration
        item = self._items.popleft()
        self.after = self._key(item)
        return item


def scan_topics(catalog: TopicTables, prefix: Prefixes = "", after: str = "") -> Scan[SharedRows]:
    read = _of_each(partial(topic_rows, catalog), prefix)
    return Scan(read, _name_of, after, ROWS_PER_TURN)


def scan_names(
    catalog: TopicTables, prefix: Prefixes = "", after: str = "", *, with_shared: bool = True
) -> Scan[str]:
    read = _of_each(partial(topic_names, catalog, with_shared=with_shared), prefix)
    return Scan(read, str, after, NAMES_PER_TURN)


def scan_queue_keys(
    catalog: TopicTables,
    prefix: Prefixes = "",
    after: str = "",
    *,
    others: Sequence[str] = (),
    per_turn: int = ROWS_PER_TURN,
) -> Scan[str]:
    read = _of_each(partial(queue_keys, catalog, others=others), prefix)
    return Scan(read, str, after, per_turn)


def _of_each(
    read: Callable[[str, str], Iterator[T]], prefixes: Prefixes
) -> Callable[[str], Iterator[T]]:
    ordered = disjoint(prefixes)
    return lambda after: (item for prefix in ordered for item in read(prefix, after))


def _name_of(rows: SharedRows) -> str:
    return rows.topic.name


def _dedicated(catalog: TopicTables, prefix: str, after: str) -> Iterator[Topic]:
    topics = map(catalog.dedicated_topic, _within(catalog.sorted_names(), prefix, after))
    return (topic for topic in topics if topic is not None and not topic.is_hidden)


def _within(names: Sequence[str], prefix: str, after: str) -> Iterator[str]:
    first = max(bisect_left(names, prefix), bisect_right(names, after))
    return takewhile(lambda name: name.startswith(prefix), islice(names, first, None))

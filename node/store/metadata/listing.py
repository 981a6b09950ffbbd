"""Lists dedicated and shared topics together, in the order of their full names.

Each listing yields the items whose names begin with `prefix` and sort after `after`. It reads
shared topics from disk, bypassing the catalog's cache. Its iterator must not be used across an
`await`, so coroutines use a `Scan`, which also takes several prefixes.

The catalog stores clients' names in the form that `escape` of topics/names.py gives them.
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

from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.shared.model import SharedRows
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

Prefixes = str | Sequence[str]

ROWS_PER_TURN = 128
NAMES_PER_TURN = 512
_ESCAPED_BYTE = re.compile(rb"\A_|[^A-Za-z0-9_-]")
_UNHASHED_MAX = 131  # A hashed name keeps so many characters of its escaped form.


def escaped_prefix(start: str) -> str:
    """Returns the prefix of every escaped name whose original begins with `start`."""
    data = start.encode(errors="replace")
    return _ESCAPED_BYTE.sub(lambda byte: b".%02X" % ord(byte[0]), data).decode()[:_UNHASHED_MAX]


def key_prefixes(namespace: str, start: str) -> list[str]:
    """Returns the prefixes of the catalog keys for all clients' names that begin with `start`."""
    forms = [escaped_prefix(start)]
    if start.isascii():
        forms.append(start)  # A name that is already valid is stored unescaped.
    return disjoint([f"{namespace}/{form}" for form in forms])


def disjoint(prefixes: Prefixes) -> list[str]:
    """Sorts prefixes, and drops those that another one covers."""
    if isinstance(prefixes, str):
        return [prefixes]
    kept: list[str] = []
    for prefix in sorted(prefixes):
        if not (kept and prefix.startswith(kept[-1])):
            kept.append(prefix)
    return kept


def topic_names(
    catalog: TopicTables, prefix: str = "", after: str = "", *, with_shared: bool = True
) -> Iterator[str]:
    """Yields topic names. It decodes no rows, so it includes shared topics that are being
    restored."""
    dedicated = (topic.name for topic in _dedicated(catalog, prefix, after))
    return merge(dedicated, catalog.shared.names(prefix, after) if with_shared else ())


def topic_rows(catalog: TopicTables, prefix: str = "", after: str = "") -> Iterator[SharedRows]:
    """Yields the rows of the topics that `topic_names` yields."""
    dedicated = (rows_of(catalog, topic) for topic in _dedicated(catalog, prefix, after))
    return merge(dedicated, catalog.shared.rows(prefix, after), key=_name_of)


def queue_keys(
    catalog: TopicTables, prefix: str = "", after: str = "", others: Sequence[str] = ()
) -> Iterator[str]:
    """Yields each key under which a queue may exist, and the sorted `others`. Some keys name only
    a topic."""
    in_memory = (_within(keys, prefix, after) for keys in (catalog.sorted_names(), others))
    merged = merge(*in_memory, catalog.shared.queue_keys(prefix, after))
    return (key for key, _ in groupby(merged))  # without duplicates


def rows_of(catalog: TopicTables, topic: Topic) -> SharedRows:
    """Collects the rows of any topic in the form in which a shared topic stores them."""
    subscriptions = tuple(catalog.subscriptions_of(topic.number))
    objects = catalog.objects_of_topic(topic.topic_id)
    return SharedRows(
        topic=topic,
        subscriptions=subscriptions,
        objects=tuple(row for row in objects if row.kind == QUEUE_KIND),
        idle_marks=tuple(filter(None, (catalog.idle_mark(row.number) for row in subscriptions))),
    )


@dataclass(eq=False, repr=False)
class Scan[T](AsyncIterator[T]):
    """Reads a listing a few items at a time, and yields to the event loop between the reads.

    An item that exists throughout the scan is yielded exactly once. It may have changed since it
    was read if the caller awaits. `after` is the key of the last item yielded or skipped, from
    which a new scan can resume.
    """

    _read: Callable[[str], Iterator[T]]  # lists the items after a key
    _key: Callable[[T], str]
    after: str
    _per_turn: int
    # A filter inside `_read` could pass over any number of items without a pause.
    _is_skipped: Callable[[T], bool] | None = None
    _items: deque[T] | None = None  # read but not yet yielded; None before the first read
    _has_more: bool = True

    async def __anext__(self) -> T:
        while True:
            if not self._items and self._has_more:
                if self._items is not None:
                    await asyncio.sleep(0)
                self._items = deque(islice(self._read(self.after), self._per_turn))
                self._has_more = len(self._items) == self._per_turn
            if not self._items:
                raise StopAsyncIteration
            item = self._items.popleft()
            self.after = self._key(item)
            if self._is_skipped is None or not self._is_skipped(item):
                return item


def scan_topics(catalog: TopicTables, prefix: Prefixes = "", after: str = "") -> Scan[SharedRows]:
    """Scans the visible topics, with their subscriptions and the objects of their queues."""
    read = _of_each(partial(topic_rows, catalog), prefix)
    return Scan(read, _name_of, after, ROWS_PER_TURN, lambda rows: rows.topic.is_hidden)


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


def _of_each[T](
    read: Callable[[str, str], Iterator[T]], prefixes: Prefixes
) -> Callable[[str], Iterator[T]]:
    """Turns `read(prefix, after)` into a function of `after` that covers all the prefixes."""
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

"""Paginates listings of the catalog, with a bounded amount of work for each page.

A page token normally holds the key of the last item returned. If few of very many shared topics
match, a page ends early, and its token must also say where the scan stopped. The caller may have no
right to know that topic's name, so the token has a *bookmark*: its number and a checksum of its
name.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable

from node.base.rpc.paging import after_of, page_size, token_of
from node.base.work.pace import pause_if_due
from node.store.metadata.listing import Scan
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

SCANNED_NAMES_MAX = 50_000  # for one page
NAMES_PER_ROW = 10  # Decoding the rows of a topic costs as much as scanning this many names.
_CHECK_BITS = 13
_BOOKMARK = "\1"  # separates the last key from the bookmark in a token


def bookmark(topic: Topic) -> int:
    """Returns a positive number that stands for the topic's name without revealing it."""
    checksum = zlib.crc32(topic.name.encode()) % (1 << _CHECK_BITS)
    return (topic.number << _CHECK_BITS) | checksum


def bookmarked_number(mark: int) -> int:
    return mark >> _CHECK_BITS


def before_bookmark(catalog: TopicTables, mark: int) -> str:
    """Returns a key just below the bookmarked topic's name, or "" if it was deleted or renamed."""
    topic = catalog.topic(bookmarked_number(mark))
    if topic is None or bookmark(topic) != mark:
        return ""
    return topic.name[:-1] + chr(ord(topic.name[-1]) - 1) + "\x7f"


class Page[R]:
    """Collects the items of one page. The constructor raises RequestRefused BAD_REQUEST.

    `after` is the key of the last item of the earlier pages. The caller passes `fill` a scan that
    begins after `start`, and then takes the `result`.
    """

    def __init__(self, catalog: TopicTables, size: int, token: str) -> None:
        self.size = page_size(size)
        self.after, _, mark = (after_of(token) or "").partition(_BOOKMARK)
        marked = before_bookmark(catalog, int(mark)) if mark.isdecimal() and mark.isascii() else ""
        self.start = max(self.after, marked)
        self._catalog = catalog
        self._items: list[tuple[str, R]] = []  # each with its key
        self._scanned_names = 0
        self._stopped_at: Topic | None = None  # the first unscanned topic, if the page ended early

    def add(self, items: Iterable[tuple[str, R]]) -> None:
        """Adds (key, item) pairs in any order, except those that belong to earlier pages."""
        self._items += ((key, item) for key, item in items if key > self.after)

    def count_row(self) -> None:
        """Notes that the rows of a topic were decoded."""
        self._scanned_names += NAMES_PER_ROW

    async def fill[T](self, scan: Scan[T], select: Callable[[T], Iterable[tuple[str, R]]]) -> None:
        """Adds what `select` returns for each scanned item, until the page is complete."""
        is_bounded = not is_surveyed(self._catalog)
        async for item in scan:
            if is_bounded and self._scanned_names >= SCANNED_NAMES_MAX:
                self._stopped_at = self._catalog.topic_by_name(scan.after)
                if self._stopped_at is not None:
                    return
            self._scanned_names += 1
            self.add(select(item))  # `select` may call `count_row`.
            await pause_if_due()
            if len(self._items) > self.size:
                return

    def result(self) -> tuple[list[R], str]:
        """Returns the items in the order of their keys, and the token of the next page."""
        stop = self._stopped_at
        items = [(key, item) for key, item in self._items if stop is None or key < stop.name]
        items.sort(key=lambda item: item[0])
        chosen = items[: self.size]
        token = ""
        last_key = chosen[-1][0] if chosen else self.after
        if len(items) > self.size:
            token = token_of(last_key)
        elif stop is not None:
            token = token_of(f"{last_key}{_BOOKMARK}{bookmark(stop)}")
        return [item for _, item in chosen], token

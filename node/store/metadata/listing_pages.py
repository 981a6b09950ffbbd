"""Cuts a scan of the catalog into pages, each of which takes a bounded amount of work."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from node.base.rpc.paging import after_of, page_size, token_of
from node.base.work.runners import WorkPace
from node.store.metadata.listing import Scan
from node.store.metadata.survey import is_surveyed
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import unescape
from node.store.metadata.topics.tables import TopicTables

T = TypeVar("T")
R = TypeVar("R")

SCANNED_NAMES_MAX = 50_000
NAMES_PER_ROW = 10  # Decoding the rows of a topic costs as much as passing so many names.
_NAME_US = 8
_CHECK_BITS = 13
_BOOKMARK = "\1"


def bookmark(topic: Topic) -> int:
    """Returns a positive number that stands for the topic's name without revealing it."""
    return topic.number << _CHECK_BITS | zlib.crc32(topic.name.encode()) % (1 << _CHECK_BITS)


def bookmarked_number(mark: int) -> int:
    return mark >> _CHECK_BITS


def before_bookmark(catalog: TopicTables, mark: int) -> str:
    """Returns the `after` of a scan that begins with the topic, or "" if that is gone."""
    topic = catalog.topic(bookmarked_number(mark))
    if topic is None or bookmark(topic) != mark:
        return ""
    return topic.name[:-1] + chr(ord(topic.name[-1]) - 1) + "\x7f"


def searched_name(full_name: str) -> str:
    """Returns the text that `name_contains` searches: the name as the console shows it."""
    namespace, _, name = full_name.partition("/")
    name = (name.endswith(".esc") and unescape(name)) or name
    return (name if namespace == "default" else f"{namespace}/{name}").lower()


class Page(Generic[R]):
    """Collects the items of one page. The constructor raises RequestRefused BAD_REQUEST.

    `after` is the key of the last item of the earlier pages, and the scan continues above `start`.
    Among many shared topics, a page ends early if few match. Its token then adds a bookmark,
    because the caller may have no right to know the name at which the scan has stopped.
    """

    def __init__(self, catalog: TopicTables, size: int, token: str) -> None:
        self.size = page_size(size)
        self.after, _, mark = (after_of(token) or "").partition(_BOOKMARK)
        marked = before_bookmark(catalog, int(mark)) if mark.isdecimal() and mark.isascii() else ""
        self.start = max(self.after, marked)
        self._catalog = catalog
        self._found: list[tuple[str, R]] = []
        self._spent = 0
        self._stopped_at: Topic | None = None

    def add(self, items: Iterable[tuple[str, R]]) -> None:
        """Takes items with their keys, in any order."""
        self._found += (item for item in items if item[0] > self.after)

    def count_row(self) -> None:
        """Notes that the rows of a topic were decoded."""
        self._spent += NAMES_PER_ROW

    async def fill(self, scan: Scan[T], select: Callable[[T], Iterable[tuple[str, R]]]) -> None:
        """Adds what `select` returns for each scanned item, until the page is complete."""
        is_bounded = not is_surveyed(self._catalog)
        pace = WorkPace()
        async for item in scan:
            if is_bounded and self._spent >= SCANNED_NAMES_MAX:
                self._stopped_at = self._catalog.topic_by_name(scan.after)
                if self._stopped_at is not None:
                    return
            spent, self._spent = self._spent, self._spent + 1
            self.add(select(item))
            await pace.spend((self._spent - spent) * _NAME_US)
            if len(self._found) > self.size:
                return

    def result(self) -> tuple[list[R], str]:
        """Returns the items in the order of their keys, and the token of the next page."""
        stop = self._stopped_at
        found = [one for one in self._found if stop is None or one[0] < stop.name]
        found.sort(key=lambda item: item[0])
        chosen = found[: self.size]
        token = ""
        last = chosen[-1][0] if chosen else self.after
        if len(found) > self.size:
            token = token_of(last)
        elif stop is not None:
            token = token_of(f"{last}{_BOOKMARK}{bookmark(stop)}")
        return [item for _, item in chosen], token

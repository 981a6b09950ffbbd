"""Finds the topics that match the regular expressions of consumers.

Each topic name gets a rising serial number when it first appears. An expression remembers the last
serial that it has tried, so after a change of the catalog it tries only the new names.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import takewhile

from node.base.work.pace import paced
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.holding_queues import held_for
from node.store.metadata.policies.patterns import NamePattern, check_new_pattern
from node.store.metadata.survey import surveyed_topics

REGEX_BYTES_MAX = 950
_PATTERNS_KEPT = 1_024
_NAMES_KEPT = 500_000  # for all expressions together, at 8 bytes each
# The engine has lookarounds and atomic groups, which Kafka's RE2/J refuses.
_NOT_IN_RE2 = re.compile(r"(?<!\\)\(\?(?:<?[=!]|>)")

# Returns the name by which clients know a topic, or None if they cannot name it.
Spelling = Callable[[str], str | None]


def compile_regex(text: str) -> NamePattern:
    """Returns a pattern that must match a whole name. Raises GroupRefused."""
    try:
        if len(text.encode()) > REGEX_BYTES_MAX:
            raise ValueError(f"is longer than {REGEX_BYTES_MAX} bytes")
        if found := _NOT_IN_RE2.search(text):
            raise ValueError(f"has {found[0]}, which is not RE2/J syntax")
        check_new_pattern(text)  # Unbalanced parentheses could escape the anchors below.
        return NamePattern(rf"\A(?:{text}\E)\z")
    except ValueError as error:
        why = f"the regular expression {error}"
        raise GroupRefused(GroupError.INVALID_REGULAR_EXPRESSION, why) from None


@dataclass(slots=True)
class _Matches:
    names: list[str] = field(default_factory=list)
    serial: int = 0  # of the last name that has been tried
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class TopicPatterns:
    """An LRU cache of the topics that match each expression, shared by all groups.

    It keeps no compiled expression, which can be far larger than its text.
    """

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._changes: tuple[int, int] | None = None
        self._serials: dict[str, int] = {}  # of the existing names, in the order of their arrival
        self._last_serial = 0
        self._listing = asyncio.Lock()
        self._matches: dict[str, _Matches] = {}  # the most recently used come last

    async def matching(self, regex: str, spelling: Spelling) -> list[str]:
        """Returns the full names of the matching topics. All calls must pass the same
        `spelling`."""
        matches = self._matches.pop(regex, None)
        if matches is None:
            compile_regex(regex)  # An invalid expression must not enter the cache.
            matches = _Matches()
        self._matches[regex] = matches
        await self._refresh_names()
        async with matches.lock:
            serials = self._serials
            last_serial = self._last_serial
            untried = list(
                takewhile(lambda name: serials[name] > matches.serial, reversed(serials))
            )
            added = await _matching(regex, untried, spelling) if untried else []
            # A name that has gone and returned has a new serial, and was tried again above.
            surviving = (
                name
                for name in matches.names
                if name in serials and serials[name] <= matches.serial
            )
            matches.names = [*surviving, *added]
            matches.serial = last_serial
            if added or len(self._matches) > _PATTERNS_KEPT:
                self._shrink()
            return matches.names

    def _shrink(self) -> None:
        matches = self._matches
        count = sum(len(one.names) for one in matches.values())
        while len(matches) > _PATTERNS_KEPT or (count > _NAMES_KEPT and len(matches) > 1):
            oldest = next(iter(matches))
            count -= len(matches.pop(oldest).names)

    async def _refresh_names(self) -> None:
        catalog = self._catalog
        async with self._listing:
            changes = (catalog.edits, catalog.shared.changes)
            if self._changes == changes:
                return
            topics = paced(await surveyed_topics(catalog))
            # Topics that hold delayed messages are left out, or a member would read those early,
            # and again when they are due.
            names = {topic.name async for topic in topics if held_for(catalog, topic.name) is None}
            serials = {name: serial for name, serial in self._serials.items() if name in names}
            for name in sorted(names.difference(serials)):
                self._last_serial += 1
                serials[name] = self._last_serial
            self._serials = serials
            self._changes = changes


async def _matching(regex: str, names: list[str], spelling: Spelling) -> list[str]:
    pattern = compile_regex(regex)
    return [
        name
        async for name in paced(names)
        if (spelled := spelling(name)) is not None and pattern.occurs_in(spelled)
    ]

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

from node.base.work.runners import PacedItems
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.holding_queues import held_for
from node.store.metadata.policies.patterns import NamePattern
from node.store.metadata.survey import surveyed_topics

REGEX_BYTES_MAX = 950
_PATTERNS_KEPT = 1_024
_NAMES_KEPT = 500_000  # for all expressions together, at 8 bytes each
_MATCHES_PER_TURN = 10
_NAMES_PER_TURN = 500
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
        NamePattern(text)  # Its brackets must not pair with those below.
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
    """Tries each name once per expression, however many members and groups have that.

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
        """Returns full names. All calls must have the same `spelling`."""
        if (known := self._matches.pop(regex, None)) is None:
            compile_regex(regex)
        self._matches[regex] = known = known or _Matches()
        await self._list()
        async with known.lock:
            serials = self._serials
            last_serial = self._last_serial
            new = list(takewhile(lambda name: serials[name] > known.serial, reversed(serials)))
            found = await _matching(regex, new, spelling) if new else []
            kept = (
                name for name in known.names if serials.get(name, last_serial + 1) <= known.serial
            )
            known.names = [*kept, *found]
            known.serial = last_serial
            if found or len(self._matches) > _PATTERNS_KEPT:
                self._shrink()
            return known.names

    def _shrink(self) -> None:
        matches = self._matches
        count = sum(len(one.names) for one in matches.values())
        while len(matches) > _PATTERNS_KEPT or (count > _NAMES_KEPT and len(matches) > 1):
            count -= len(matches.pop(next(iter(matches))).names)

    async def _list(self) -> None:
        catalog = self._catalog
        async with self._listing:
            if self._changes == (changes := (catalog.edits, catalog.shared.changes)):
                return
            topics = PacedItems(await surveyed_topics(catalog), _NAMES_PER_TURN)
            # A member would read delayed messages early, and again when they are due.
            names = {one.name async for one in topics if held_for(catalog, one.name) is None}
            serials = {name: serial for name, serial in self._serials.items() if name in names}
            for name in sorted(names.difference(serials)):
                serials[name] = self._last_serial = self._last_serial + 1
            self._serials = serials
            self._changes = changes


async def _matching(regex: str, names: list[str], spelling: Spelling) -> list[str]:
    pattern = compile_regex(regex)
    return [
        name
        async for name in PacedItems(names, _MATCHES_PER_TURN)
        if (spelled := spelling(name)) is not None and pattern.occurs_in(spelled)
    ]
